"""Read histories in two Jepsen formats and in rayraft's native format.

The format is detected from the content. A Jepsen register log, separated by tabs or spaces::

    INFO  jepsen.util - PROCESS :invoke :cas [3 0]

One EDN map per line, for a store of strings::

    {:process 9, :type :invoke, :f :append, :key "0", :value "x"}

Both use the types ``:invoke``, ``:ok``, ``:fail`` (definitely did not happen) and ``:info`` (unknown outcome, like an
operation with no completion). A failed cas that repeats its arguments failed its comparison, and is checked as a
regular result. With any other value (``:timed-out``), it did not happen.

The native format is JSON Lines: a header that names the model, then one operation per line::

    {"rayraft_history":1,"model":"register"}
    {"client":1,"kind":"write","key":"x","input":5,"invoked":0.5,"returned":0.75}
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from json import detect_encoding
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from rayraft.errors import BadHistory
from rayraft.lab.history.models import MODELS, Model, Register, Text
from rayraft.lab.history.operations import History, Kind, Operation, Recording

VERSION: Final = 1


class ParsedHistory(NamedTuple):
    """A history and its model."""

    model: Model
    history: History


def read(path: Path) -> ParsedHistory:
    """Read a history file, accepting a byte-order mark and UTF-16. Raises BadHistory or OSError."""
    content = path.read_bytes()  # read only once, since it may be a pipe
    encoding = detect_encoding(content)  # works because every format starts with an ASCII character
    try:
        text = io.TextIOWrapper(io.BytesIO(content), encoding).read()
    except UnicodeDecodeError as error:
        raise BadHistory(f"{path.name} is not valid {encoding.upper()} ({error}): save it as UTF-8") from error
    return parse(text, path.name)


def parse(text: str, name: str = "history") -> ParsedHistory:
    """Parse a history from a string. Raises BadHistory, whose message refers to the input as ``name``."""
    text = text.removeprefix("\ufeff")  # the caller's decoder may have left a byte-order mark
    lines = [(number, line.strip()) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    if not lines:
        raise BadHistory(f"{name} is empty")
    number, first = lines[0]
    readers = {
        _JEPSEN_LOG_PREFIX: _read_jepsen_log,
        r"\{\s*:": _read_edn_maps,
        r'\{\s*"': _read_native,
    }  # keyed by first-line pattern

    def through() -> Iterator[str]:
        nonlocal number  # the current line, for error messages
        for at, line in lines:
            number = at
            yield line

    try:
        for begin, reader in readers.items():
            if re.match(begin, first):
                return reader(through())
        raise ValueError("unknown format. Use a Jepsen register log, EDN maps or rayraft's JSON format")
    except ValueError as error:  # includes msgspec errors
        raise BadHistory(f"{name}, line {number}: {error}", line=number) from error


# --- Jepsen -----------------------------------------------------------------------------------------------------------


class _EdnKeyword(str):
    """A ``:name``, without its colon."""


class _JepsenEvent(NamedTuple):
    """One line: an invocation or a completion."""

    process: Any
    type: Any
    function: Any
    key: str
    value: Any


_JEPSEN_LOG_PREFIX: Final = r"INFO\s+jepsen\.util\s+-\s+"
_EDN_TOKEN_PATTERN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]"]|[^\s,\[\]"]+')
_OPERATION_KIND_BY_NAME: Final = {kind.value: kind for kind in Kind} | {"get": Kind.READ, "put": Kind.WRITE}


def _read_jepsen_log(lines: Iterator[str]) -> ParsedHistory:
    def event(line: str) -> _JepsenEvent:
        if (begin := re.match(_JEPSEN_LOG_PREFIX, line)) is None:
            raise ValueError(f"not a Jepsen log line: {line!r}")
        values = _parse_edn(line[begin.end() :])
        if len(values) != 4:
            raise ValueError(f"expected a process, a type, a function and a value, not {line[begin.end() :]!r}")
        process, kind, function, value = values
        return _JepsenEvent(process, kind, function, "register", value)

    return ParsedHistory(Register(), _pair_events(map(event, lines), {Kind.READ, Kind.WRITE, Kind.CAS}, absent=None))


def _read_edn_maps(lines: Iterator[str]) -> ParsedHistory:
    def event(line: str) -> _JepsenEvent:
        if not (line.startswith("{") and line.endswith("}")):
            raise ValueError(f"not an EDN map: {line!r}")
        values = _parse_edn(line[1:-1])
        fields = dict(zip(values[::2], values[1::2], strict=False))
        if len(values) != 2 * len(fields) or not {"process", "type", "f", "key", "value"} <= fields.keys():
            raise ValueError(f"expected a map of :process, :type, :f, :key and :value, not {line!r}")
        return _JepsenEvent(fields["process"], fields["type"], fields["f"], str(fields["key"]), fields["value"])

    return ParsedHistory(Text(), _pair_events(map(event, lines), {Kind.READ, Kind.WRITE, Kind.APPEND}, absent=""))


def _parse_edn(text: str) -> list[Any]:
    """Parse the EDN values in ``text``. Apart from keywords, nil and optional commas, the syntax is JSON."""
    json = ""
    for token in _EDN_TOKEN_PATTERN.findall(text):
        json += "," if json and token != "]" and not json.endswith("[") else ""
        json += f'{{"":"{token[1:]}"}}' if token.startswith(":") else "null" if token == "nil" else token
    try:
        return [_from_json(value) for value in msgspec.json.decode(f"[{json}]")]
    except ValueError as error:
        raise ValueError(f"cannot parse {text!r}") from error


def _from_json(value: Any) -> Any:
    if isinstance(value, dict):
        return _EdnKeyword(value[""])
    return tuple(map(_from_json, value)) if isinstance(value, list) else value


def _pair_events(events: Iterator[_JepsenEvent], known: set[Kind], absent: Any) -> History:
    """Pair invocations with completions. Line order serves as time, and a read of nil becomes ``absent``."""
    recording = Recording()
    pending: dict[Any, tuple[int, _JepsenEvent]] = {}
    for event in events:
        if event.process == "nemesis":  # Jepsen's fault injector sends no requests to the store
            continue
        kind = _OPERATION_KIND_BY_NAME.get(event.function)
        if kind not in known or kind is None:
            raise ValueError(f"this format does not support the function {event.function!r}")
        if event.type == "invoke":
            if event.process in pending:
                raise ValueError(f"process {event.process} invokes an operation before its previous one has completed")
            ticket = recording.begin(event.process, kind, event.key, _operation_input(kind, event.value, type(absent)))
            pending[event.process] = ticket, event
            continue
        if event.process not in pending:
            raise ValueError(f"process {event.process} completes an operation that it never invoked")
        ticket, begun = pending[event.process]
        if (begun.function, begun.key) != (event.function, event.key):
            raise ValueError(f"process {event.process} completes a different operation from the one it invoked")
        _complete(recording, ticket, kind, begun, event, absent)
        if event.type != "info":  # a process is not reused after an unknown outcome
            del pending[event.process]
    return recording.history()


def _operation_input(kind: Kind, value: Any, value_type: type) -> Any:
    if kind is Kind.READ:
        return None
    if kind is Kind.CAS and not (isinstance(value, tuple) and len(value) == 2):
        raise ValueError(f"a cas takes [expected new], not {value!r}")
    if kind is not Kind.CAS and (
        isinstance(value, (_EdnKeyword, tuple)) or (value_type is str and not isinstance(value, str))
    ):
        raise ValueError(f"invalid value for {kind.value}: {value!r}")
    return value


def _complete(
    recording: Recording, ticket: int, kind: Kind, begun: _JepsenEvent, event: _JepsenEvent, absent: Any
) -> None:
    match event.type:
        case "ok":
            recording.end(ticket, _operation_output(kind, event.value, absent))
        case "fail" if kind is Kind.CAS and event.value == begun.value:  # the comparison failed
            recording.end(ticket, False)
        case "fail":
            recording.drop(ticket)
        case "info":  # the outcome stays unknown
            pass
        case _:
            raise ValueError(f"unknown type {event.type!r}: use invoke, ok, fail or info")


def _operation_output(kind: Kind, value: Any, absent: Any) -> Any:
    if kind is not Kind.READ:
        return True if kind is Kind.CAS else None
    if isinstance(value, (_EdnKeyword, tuple)):
        raise ValueError(f"invalid read result: {value!r}")
    return absent if value is None else value


# --- native format ----------------------------------------------------------------------------------------------------


class _NativeHeader(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    rayraft_history: int
    model: str


def _read_native(lines: Iterator[str]) -> ParsedHistory:
    header = msgspec.json.decode(next(lines), type=_NativeHeader)
    if header.rayraft_history != VERSION:
        raise ValueError(f"unsupported format version {header.rayraft_history}: only version {VERSION} is supported")
    if header.model not in MODELS:
        raise ValueError(f"unknown model {header.model!r}: use {', '.join(MODELS)}")
    decoder = msgspec.json.Decoder(Operation)
    return ParsedHistory(MODELS[header.model], History([with_hashable_values(decoder.decode(line)) for line in lines]))


def with_hashable_values(read: Operation) -> Operation:
    if isinstance(read.input, (list, dict)) or isinstance(read.output, (list, dict)):
        read = msgspec.structs.replace(read, input=_to_hashable(read.input), output=_to_hashable(read.output))
    read.check()
    return read


def _to_hashable(value: Any) -> Any:
    if isinstance(value, dict):
        raise ValueError("a value cannot be a map")
    return tuple(map(_to_hashable, value)) if isinstance(value, list) else value
