"""Exchange calls and results with a cluster that runs another minor version of Python.

Functions and classes that are pickled by value contain bytecode, which neither side can load from the other. They are
rejected before they are sent, and never unpickled when they arrive.
"""

import pickle
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NoReturn

from rayraft.errors import BadCall, CommandFailed, Unreadable
from rayraft.machine.calls import (
    ENVELOPES,
    REJECTED_CALL,
    Pickled,
    Raised,
    decode_msgpack_call,
    decode_results,
    encode_call,
    unwrap_result,
)
from rayraft.machine.pickling.portable import (
    THIS_PYTHON,
    PythonVersion,
    find_code,
    load_with_stubs,
    may_depend_on_version,
    pickle_without_stubs,
    with_public_names,
    without_code,
)
from rayraft.machine.pickling.unpickling import LOADS_OVERRIDE, loads_result
from rayraft.machine.sealed import Sealed
from rayraft.machine.sharding.routes import Route
from rayraft.machine.sharding.shard import BROADCAST_CALL
from rayraft.machine.wire.requests import pack_calls, unpack_calls

COMMAND_RESULT: Final = "the command took effect, but its result"
QUERY_RESULT: Final = "the query's result"


@dataclass(frozen=True, slots=True)
class OtherPython:
    """The Python version of a cluster, which differs from this process's. `Client.other_python` returns it."""

    version: PythonVersion

    def __str__(self) -> str:
        return "the cluster runs Python {}.{} and this process runs Python {}.{}".format(*self.version, *THIS_PYTHON)

    def _advice(self) -> str:
        return "Define it in a module that both sides can import, or use Python {}.{} here".format(*self.version)

    # --- sending ------------------------------------------------------------------------------------------------------

    def check_pickle(self, what: str, data: bytes) -> bytes:
        """Return a pickle that the cluster can load. Raise BadCall if it contains code."""
        if code := find_code(data):
            raise BadCall(
                f"{what} was not sent: it contains {code}, which would be shipped as bytecode, but {self}. "
                f"{self._advice()}"
            )
        return with_public_names(data)

    def check_call(self, call: bytes) -> bytes:
        """Return an encoded call that the cluster can load. Raise BadCall if it contains code."""
        if may_depend_on_version(call):
            for method, data in _pickles_in_call(call):
                if (portable := self.check_pickle(f"{method}()" if method else "the call", data)) is not data:
                    call = call.replace(data, portable)
        return call

    def adapt_packet(self, packet: bytes) -> bytes:
        """Apply `check_call` to a packet, and replace each call that fails by one that raises the error on the node.

        Callers check their calls too, but the cluster's version may change while these are pending.
        """
        calls = unpack_calls(packet)
        for number, call in enumerate(calls):
            try:
                calls[number] = self.check_call(call)
            except BadCall as error:
                calls[number] = encode_call(REJECTED_CALL, (str(error),), {})
        return pack_calls(calls)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def safe_pickle(self, what: str, data: bytes) -> bytes:
        """Return a pickle that this process can safely load. Raise Unreadable if the value needs the code in it."""
        try:
            return without_code(data)
        except Unreadable as error:
            raise Unreadable(
                f"{what} contains {error}, which was shipped as bytecode, but {self}. {self._advice()}"
            ) from error.__cause__

    def safe_result(self, what: str, result: Any) -> Any:
        """Return an item from `decode_results` that is safe to pass to `unwrap_result`."""
        if type(result) is Raised:
            result.pickled = Raised.of(_load_exception(result.pickled, result)).pickled
        elif type(result) is Pickled:
            try:
                result.data = self.safe_pickle(what, result.data)
            except Unreadable as error:
                return Raised(pickle.dumps(error))
        return result

    def load_error(self, data: bytes) -> BaseException:
        """Unpickle the error of a workflow run. Each error in its chain is a separate pickle."""
        before = LOADS_OVERRIDE.set(_load_exception)
        try:
            error: BaseException = loads_result(data)
        finally:
            LOADS_OVERRIDE.reset(before)
        return error


def other_python(version: PythonVersion) -> OtherPython | None:
    return None if version == THIS_PYTHON else OtherPython(version)


def decode_event(data: bytes, other: OtherPython | None, what: str) -> Any:
    """Decode a value of the change feed. Raise Unreadable, whose message starts with ``what`` if it is about code."""
    result = decode_results(data)[0]
    return unwrap_result(result if other is None else other.safe_result(what, result))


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


def _load_exception(data: bytes, raised: Raised | None = None) -> Any:
    """Unpickle an exception without code. CommandFailed replaces one whose class or content is unavailable here."""
    with suppress(Exception):
        if _is_complete(error := load_with_stubs(data)):
            return error
    return CommandFailed((raised or Raised(data)).describe())


def load_routes(data: bytes, version: PythonVersion) -> dict[str, Route]:
    """Unpickle the routes of a sharded object from a cluster with this Python version.

    A ``merge`` function that cannot be loaded here fails only the calls whose results it has to merge.
    """
    if (other := other_python(version)) is None:
        with suppress(ImportError, AttributeError):
            return pickle.loads(data)  # type: ignore[no-any-return]
    reason = "its module cannot be imported here" if other is None else f"it is not importable here, and {other}"
    routes: dict[str, Route] = load_with_stubs(data)
    return {
        name: route if _is_complete(route.merge) else replace(route, merge=partial(_cannot_merge, name, reason))
        for name, route in routes.items()
    }


def _is_complete(value: Any) -> bool:
    try:
        pickle_without_stubs(value)
    except Exception:
        return False
    return True


def _cannot_merge(method: str, reason: str, answers: list[Any]) -> NoReturn:
    raise Unreadable(
        f"{method}() ran on {len(answers)} shards, and any changes took effect, but its merge function cannot "
        f"combine the results: {reason}. Define it in a module that both sides can import"
    )
