"""Send calls to a cluster that runs another minor version of Python.

A call with a function or class by value is rejected before it is sent. The cluster's Python may be unable to compile
it, which would stop every node. Results need no check, because `GuardedUnpickler` loads them.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NoReturn

from rayraft.errors import BadCall, Unreadable
from rayraft.machine.calls import (
    BROADCAST_CALL,
    ENVELOPES,
    REJECTED_CALL,
    decode_msgpack_call,
    encode_call,
)
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.machine.pickling.portable import (
    THIS_PYTHON,
    PythonVersion,
    find_code,
    load_with_stubs,
    may_depend_on_version,
    pickle_without_stubs,
)
from rayraft.machine.sealed import Sealed
from rayraft.machine.sharding.routes import Route
from rayraft.machine.wire.requests import pack_calls, unpack_calls


@dataclass(frozen=True, slots=True)
class OtherPython:
    """The Python version of a cluster, which differs from this process's. `Client.other_python` returns it."""

    version: PythonVersion

    def __str__(self) -> str:
        return "the cluster runs Python {}.{} and this process runs Python {}.{}".format(*self.version, *THIS_PYTHON)

    def check_pickle(self, what: str, data: bytes) -> bytes:
        """Return ``data``, or raise BadCall if it contains code."""
        if code := find_code(data):
            raise BadCall(
                f"{what} was not sent: it contains {code}, which would be shipped as bytecode, but {self}. "
                + "Define it in a module that both sides can import, or use Python {}.{} here".format(*self.version)
            )
        return data

    def check_call(self, call: bytes) -> None:
        """Raise BadCall if an encoded call contains code."""
        if may_depend_on_version(call):
            for method, data in _pickles_in_call(call):
                self.check_pickle(f"{method}()" if method else "the call", data)

    def adapt_packet(self, packet: bytes) -> bytes:
        """Apply `check_call` to a packet, and replace each call that fails by one that raises the error on the node.

        Callers check their calls too, but the cluster's version may change while these are pending.
        """
        calls = unpack_calls(packet)
        for number, call in enumerate(calls):
            try:
                self.check_call(call)
            except BadCall as error:
                calls[number] = encode_call(REJECTED_CALL, (str(error),), {})
        return pack_calls(calls)


def other_python(version: PythonVersion) -> OtherPython | None:
    return None if version == THIS_PYTHON else OtherPython(version)


def _pickles_in_call(call: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the pickles that `encode_call` has made, each with the method's name unless that is in the pickle."""
    item = decode_msgpack_call(call)
    if type(item) is bytes:
        yield "", item
    elif item[0] in (*ENVELOPES, BROADCAST_CALL):
        yield from _pickles_in_call(item[-1])
    else:
        for argument in item[1:]:
            if type(argument) is dict:
                values = list(argument.values())
            else:
                values = argument if type(argument) is list else [argument]
            yield from ((item[0], value.data) for value in values if type(value) is Sealed)


def load_routes(data: bytes) -> dict[str, Route]:
    """Unpickle the routes of a sharded object.

    A ``merge`` function that cannot be loaded here fails only the calls whose results it has to merge.
    """
    with suppress(ImportError, AttributeError):
        return guarded_loads(data)  # type: ignore[no-any-return]
    routes: dict[str, Route] = load_with_stubs(data)
    return {
        name: route if _is_complete(route.merge) else replace(route, merge=partial(_cannot_merge, name))
        for name, route in routes.items()
    }


def _is_complete(value: Any) -> bool:
    try:
        pickle_without_stubs(value)
    except Exception:
        return False
    return True


def _cannot_merge(method: str, answers: list[Any]) -> NoReturn:
    raise Unreadable(
        f"{method}() ran on {len(answers)} shards, and any changes took effect, but its merge function cannot "
        f"combine the results: its module cannot be imported here. Install or import that module"
    )
