"""How a handle looks to `help`, `inspect.signature` and `repr`.

Each look asks the nodes, so it follows upgrades, and a handle stores nothing for it.
"""

import inspect
import textwrap
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rayraft.client.durability import QUORUM
from rayraft.client.interception import workflow_scope
from rayraft.client.process.provider import ClientProvider
from rayraft.errors import ClientClosed, RayraftError
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.description import decode_method

LOOK_TIMEOUT_S = 2.0


class _Fetched:
    """An attribute that instances fetch. A class, or an instance whose nodes do not answer, has the ``default``."""

    def __init__(self, fetch: Callable[[Any], Any], default: Any) -> None:
        self._fetch = fetch
        self._default = default

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if instance is not None and not _is_replayed():
            with suppress(RayraftError, KeyError):  # an upgrade may have removed the method
                return self._fetch(instance)
        return self._default


def _is_replayed() -> bool:
    """Return whether the caller is a command or a workflow, which must see the same thing every time."""
    return APPLY_CONTEXT.is_in_command() or workflow_scope() is not None


class Documented:
    """Gives the instances of each subclass the docstring that their ``_help`` returns."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        cls.__doc__ = _Fetched(lambda instance: instance._help(), cls.__doc__)  # type: ignore[assignment]


class DocumentedMethod(Documented):
    """A method of a handle. Its ``_describe`` returns the result of `rayraft.machine.description.describe`."""

    __slots__ = ()
    _name: str
    _describe: Callable[[], Any]
    __signature__ = _Fetched(lambda method: method._signature(), None)

    def _signature(self) -> inspect.Signature:
        _, methods = self._describe()
        signature, _ = decode_method(methods[self._name])
        return signature

    def _help(self) -> str:
        _, methods = self._describe()
        return _method_help(self._name, methods[self._name])


def _method_help(name: str, described: Any) -> str:
    """Start with the signature, because `help` shows only the docstring of an object that is no function."""
    signature, doc = decode_method(described)
    return f"{name}{signature}\n{textwrap.indent(doc, '    ')}".rstrip()


def class_help(doc: str, methods: dict[str, Any]) -> str:
    parts = [doc, *(_method_help(name, described) for name, described in methods.items())]
    return "\n\n".join(parts).strip()


def summarize(access: ClientProvider, summary: Callable[[], str]) -> str:
    """Return what follows the name in a handle's repr. Never raise, and never wait for long."""
    access = access.with_durability(QUORUM)
    if access._is_client_shared or _is_replayed():  # an unpickled handle may be a part of a replicated state
        return ""
    answers = [": no node responds"]

    def ask() -> None:
        try:
            client, _ = access.client(LOOK_TIMEOUT_S)
            answers.append(": closed" if client.closed else f": {summary()}")  # Ray may have been shut down
        except ClientClosed:
            answers.append(": closed")
        except Exception:
            return

    thread = threading.Thread(target=ask, name="rayraft-repr", daemon=True)
    with suppress(RuntimeError):  # the interpreter is exiting
        thread.start()
        thread.join(LOOK_TIMEOUT_S)
    return answers[-1]
