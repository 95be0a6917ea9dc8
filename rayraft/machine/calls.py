"""Encode calls and results as bytes.

A call is one MessagePack value: ``[method, *args]`` when every argument is plain, sealed or a flat container of such
values, else the pickled call as bytes. The calls of a packet follow one another and are decoded in one go, most of them
without any pickle.
"""

from __future__ import annotations

import io
import pickle
from collections import ChainMap, deque
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import cloudpickle
import msgspec

from rayraft import errors
from rayraft.errors import BadCall, CommandFailed, RayraftError
from rayraft.machine.arguments import PLAIN, PROTOCOL, cannot_travel, is_flat, pickled, seal
from rayraft.machine.code.border import loads_call, loads_result
from rayraft.machine.code.former import Name
from rayraft.machine.sealed import Sealed
from rayraft.machine.yielding import stream_of

_SENT = PLAIN | {Sealed}
FENCED = "__rayraft_fenced__"  # no user's command begins with an underscore
_MAX_FRAMES = 20
_MAX_WHERE = 4096
_PICKLE_BEGINS = 0x80
PICKLED = b"\x80\x05\x95"  # begins each pickle that is sent
_SEALED = 1  # the MessagePack extension that is a `Sealed`


def _encode_sealed(value: Any) -> msgspec.msgpack.Ext:
    if type(value) is Sealed:
        return msgspec.msgpack.Ext(_SEALED, value.data)
    raise TypeError(f"{type(value).__name__} is not plain")


def _decode_sealed(code: int, data: memoryview) -> Any:
    return Sealed(bytes(data)) if code == _SEALED else msgspec.msgpack.Ext(code, bytes(data))


_encode = msgspec.msgpack.Encoder(enc_hook=_encode_sealed).encode
# Returns the calls of a packet (`requests.pack`), each as ``[method, *args]`` or as its pickle in bytes.
decode_calls = msgspec.msgpack.Decoder(list[Any], ext_hook=_decode_sealed).decode
decode_item = msgspec.msgpack.Decoder(ext_hook=_decode_sealed).decode  # one call, for `open_call`


class Call(NamedTuple):
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class Raised:
    """A result that is an exception. It is pickled on its own, so that a strange one cannot spoil the other results.

    ``where`` it was raised is not pickled with it: see `encode_tracebacks`.
    """

    __slots__ = ("pickled", "where")

    def __init__(self, pickled: bytes) -> None:
        self.pickled = pickled
        self.where = ""

    @classmethod
    def of(cls, error: BaseException) -> Raised:
        try:
            pickled = cloudpickle.dumps(error.with_traceback(None), PROTOCOL)
            # An exception may pickle and yet fail to load at the caller, or load as something else.
            travels = isinstance(pickle.loads(pickled), BaseException)
        except BaseException:  # pickling runs methods of the error, and they may raise anything
            travels = False
        if not travels:
            pickled = pickle.dumps(CommandFailed(f"{type(error).__name__}: {_text(error)}"), PROTOCOL)
        return cls(pickled)

    def __reduce__(self) -> tuple[type[Raised], tuple[bytes]]:
        return Raised, (self.pickled,)

    def error(self) -> BaseException:
        error: BaseException = loads_result(self.pickled)
        if self.where and hasattr(error, "add_note"):  # from Python 3.11 on
            error.add_note(f"It was raised on a node of the group (most recent call last):\n{self.where}")
        return error


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except BaseException:
        return "(its message cannot be shown)"


def where_raised(error: BaseException) -> str:
    """Return the innermost calls that led to ``error``, without the one that caught it.

    This is a traceback without the source lines: reading the files takes ten times as long, and nodes may not have
    them.
    """
    lines: deque[str] = deque(maxlen=_MAX_FRAMES)
    trace = error.__traceback__.tb_next if error.__traceback__ is not None else None
    while trace is not None:
        code = trace.tb_frame.f_code
        lines.append(f'  File "{code.co_filename}", line {trace.tb_lineno}, in {code.co_name}')
        trace = trace.tb_next
    return "\n".join(lines)[-_MAX_WHERE:]


class Pickled:
    """A result, pickled when its command returned, because later commands may change the object it came from."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __reduce__(self) -> tuple[type[Pickled], tuple[bytes]]:
        return Pickled, (self.data,)


def _travels_plain(argument: Any) -> bool:
    return type(argument) in _SENT or is_flat(argument, _SENT)


def encode_call(
    method: str, args: tuple[Any, ...], kwargs: dict[str, Any], sealed: Mapping[int | str, bool] = {}
) -> bytes:
    """Encode a call. Raise BadCall when an argument cannot be serialised. ``sealed``: of `SealedArguments`."""
    is_plain = not kwargs
    for each in args:
        is_plain = is_plain and (type(each) in PLAIN or is_flat(each))
    if sealed and not is_plain:
        args = tuple(seal(method, position, argument, sealed) for position, argument in enumerate(args))
        kwargs = {name: seal(method, name, argument, sealed) for name, argument in kwargs.items()}
    if is_plain or (not kwargs and all(map(_travels_plain, args))):
        try:
            return _encode((method, *args))
        except (OverflowError, UnicodeEncodeError):  # pickle takes an int above 64 bits and half a surrogate pair
            return _encode(pickle.dumps((method, args, kwargs), PROTOCOL))
        except msgspec.EncodeError as error:
            raise BadCall(
                f"an argument of {method}() is too large to be sent ({error}): split it into several calls"
            ) from error
    try:
        data = pickled((method, args, kwargs))
    except Exception as error:
        raise cannot_travel(method, [*enumerate(args, 1), *kwargs.items()], error) from error
    return _encode(data)


def encode_fenced(fence: str, token: int, call: bytes) -> bytes:
    """Encode a call that is made only if nobody with a newer token of this fence has come before."""
    return _encode((FENCED, fence, token, call))


def open_call(item: Any, names: Mapping[Name, type] = {}) -> Call:
    """Return the call in an item of `decode_calls`, which may be open already.

    Its arguments are of the classes in ``names`` where these fit.

    Raise BadCall, or whatever unpickling raises.
    """
    if type(item) is Call:
        return item
    if type(item) is bytes:
        return Call._make(loads_call(item, names))
    if type(item) is list and item and type(item[0]) is str:
        return Call(item[0], tuple(item[1:]), {})
    raise BadCall("this is not a call: expected [method, *args] or a pickled call")


def decode_call(data: bytes) -> Call:
    """Decode what `encode_call` returned, with any class that came by value: to look at the call, not to apply it."""
    item = decode_item(data)
    return Call._make(pickle.loads(item)) if type(item) is bytes else open_call(item)


def freeze(result: Any) -> Any:
    """Return the result as it is now, safe from later changes. Plain values are immutable already."""
    if type(result) in PLAIN or type(result) is Raised:
        return result
    if is_flat(result):
        return result.copy()
    if type(result) is Sealed:
        return Pickled(result.data)
    stream = io.BytesIO()
    ResultPickler(stream, PROTOCOL).dump(result)
    return Pickled(stream.getvalue())


class ResultPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Lets the caller's unpickler open what is sealed."""

    dispatch_table: ClassVar = ChainMap[type, Any](
        {Sealed: lambda sealed: (pickle.loads, (sealed.data,))}, *cloudpickle.Pickler.dispatch_table.maps
    )


def encode_results(results: list[Any]) -> bytes:
    """Encode results that are frozen (`freeze`) or `Raised`.

    MessagePack is much quicker and serves when all of them are plain or flat; else pickle, which the first byte shows.
    """
    try:
        return _encode(results)
    except (TypeError, OverflowError, UnicodeEncodeError, msgspec.EncodeError):  # `Pickled`, `Raised`, more than 4 GiB
        return pickle.dumps(results, PROTOCOL)


def encode_tracebacks(tracebacks: Mapping[int, str]) -> bytes:
    """Encode where the results of these numbers were raised (`where_raised`), to be sent behind encoded results.

    This is never stored, because the code may be in different places on different nodes.
    """
    return pickle.dumps(dict(tracebacks), PROTOCOL) if tracebacks else b""


def decode_results(data: bytes) -> list[Any]:
    """Return one item for each command: a plain value, a flat container, a `Pickled` or a `Raised`. See `unwrap`."""
    if data[0] != _PICKLE_BEGINS:  # a MessagePack list never begins with it
        return decode_calls(data)
    stream = stream_of(data)
    results: list[Any] = pickle.load(stream)
    if stream.tell() < len(data):
        for number, where in pickle.load(stream).items():
            results[number].where = where
    return results


def unwrap(result: Any) -> Any:
    """Return the value for the caller, who may change it. Raise what the command raised."""
    if type(result) is Pickled:
        return loads_result(result.data)
    if type(result) is Raised:
        raise result.error()
    return result.copy() if type(result) in (dict, list) else result


def encode_refusal(error: BaseException) -> bytes:
    """Encode why a node does not serve, as the body of a FAILED reply. People can read it too."""
    return f"{type(error).__name__}: {_text(error)}".encode(errors="replace")


def decode_refusal(body: bytes) -> tuple[str, RayraftError | None]:
    """Return the node's message, and the error if it is one of rayraft's own."""
    text = body.decode(errors="replace")
    name, _, message = text.partition(": ")
    kind = getattr(errors, name, None)
    if isinstance(kind, type) and issubclass(kind, RayraftError):
        return message, kind(message)
    return text, None
