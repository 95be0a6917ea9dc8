"""Read histories from files in two formats of others and in rayraft's own.

The content shows which format it is. A register log of Jepsen, separated by tabs or blanks::

    INFO  jepsen.util - PROCESS :invoke :cas [3 0]

One EDN map a line, from a store of strings::

    {:process 9, :type :invoke, :f :append, :key "0", :value "x"}

In both the types are ``:invoke``, ``:ok``, ``:fail`` (certainly did not happen) and ``:info`` (unknown, as is an
operation without a completion). A cas that fails and repeats its arguments was refused by the comparison: that is an
answer, and is checked like one. With any other value (``:timed-out``) it did not happen.

rayraft's own format is JSON, one operation a line after a header that names the model::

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


class Recorded(NamedTuple):
    """A history, and the model that it belongs to."""

    model: Model
    history: History


def read(path: Path) -> Recorded:
    """Read a file, also one saved by Windows (with a byte-order mark, or in UTF-16). Raises BadHistory or OSError."""
    content = path.read_bytes()  # once: it may be a pipe
    encoding = detect_encoding(content)  # it needs only that every format begins with an ASCII character
    try:
        text = io.TextIOWrapper(io.BytesIO(content), encoding).read()
    except UnicodeDecodeError as error:
        raise BadHistory(f"{path.name} is not text in {encoding.upper()} ({error}): save it as UTF-8") from error
    return parse(text, path.name)


def parse(text: str, name: str = "history") -> Recorded:
    """Read a history from text. Raises BadHistory, in whose message the text is called ``name``."""
    text = text.removeprefix("\ufeff")  # the caller's decoder may have left a mark
    lines = [(number, line.strip()) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    if not lines:
        raise BadHistory(f"{name} is empty")
    number, first = lines[0]
    readers = {_LOG: _read_log, r"\{\s*:": _read_maps, r'\{\s*"': _read_own}  # by how the first line begins

    def through() -> Iterator[str]:
        nonlocal number  # of the line that the reader has come to
        for at, line in lines:
            number = at
            yield line

    try:
        for begin, reader in readers.items():
            if re.match(begin, first):
                return reader(through())
        raise ValueError("unknown format. Use a register log of Jepsen, EDN maps or rayraft's own JSON")
    except ValueError as error:  # the errors of msgspec are such errors too
        raise BadHistory(f"{name}, line {number}: {error}", line=number) from error


# --- Jepsen -----------------------------------------------------------------------------------------------------------


class _Keyword(str):
    """A ``:name``, without its colon."""


class _Event(NamedTuple):
    """One line: what a process begins, or how that ended."""

    process: Any
    type: Any
    function: Any
    key: str
    value: Any


_LOG: Final = r"INFO\s+jepsen\.util\s+-\s+"
_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]"]|[^\s,\[\]"]+')
_KINDS: Final = {kind.value: kind for kind in Kind} | {"get": Kind.READ, "put": Kind.WRITE}


def _read_log(lines: Iterator[str]) -> Recorded:
    def event(line: str) -> _Event:
        if (begin := re.match(_LOG, line)) is None:
            raise ValueError(f"this is not a line of Jepsen's log: {line!r}")
        values = _edn(line[begin.end() :])
        if len(values) != 4:
            raise ValueError(f"a process, a type, a function and a value are expected, not {line[begin.end() :]!r}")
        process, kind, function, value = values
        return _Event(process, kind, function, "register", value)

    return Recorded(Register(), _pair(map(event, lines), {Kind.READ, Kind.WRITE, Kind.CAS}, absent=None))


def _read_maps(lines: Iterator[str]) -> Recorded:
    def event(line: str) -> _Event:
        if not (line.startswith("{") and line.endswith("}")):
            raise ValueError(f"this is not an EDN map: {line!r}")
        values = _edn(line[1:-1])
        fields = dict(zip(values[::2], values[1::2], strict=False))
        if len(values) != 2 * len(fields) or not {"process", "type", "f", "key", "value"} <= fields.keys():
            raise ValueError(f"a map of :process, :type, :f, :key and :value is expected, not {line!r}")
        return _Event(fields["process"], fields["type"], fields["f"], str(fields["key"]), fields["value"])

    return Recorded(Text(), _pair(map(event, lines), {Kind.READ, Kind.WRITE, Kind.APPEND}, absent=""))


def _edn(text: str) -> list[Any]:
    """Return the values in ``text``. But for keywords, nil and missing commas it is JSON."""
    json = ""
    for token in _TOKEN.findall(text):
        json += "," if json and token != "]" and not json.endswith("[") else ""
        json += f'{{"":"{token[1:]}"}}' if token.startswith(":") else "null" if token == "nil" else token
    try:
        return [_plain(value) for value in msgspec.json.decode(f"[{json}]")]
    except ValueError as error:
        raise ValueError(f"this cannot be read: {text!r}") from error


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return _Keyword(value[""])
    return tuple(map(_plain, value)) if isinstance(value, list) else value


def _pair(events: Iterator[_Event], known: set[Kind], absent: Any) -> History:
    """Join each invocation to its completion. The order of the lines is the time; a read nil becomes ``absent``."""
    recording = Recording()
    under_way: dict[Any, tuple[int, _Event]] = {}
    for event in events:
        if event.process == "nemesis":  # it makes trouble, but asks the store for nothing
            continue
        kind = _KINDS.get(event.function)
        if kind not in known or kind is None:
            raise ValueError(f"this format has no function {event.function!r}")
        if event.type == "invoke":
            if event.process in under_way:
                raise ValueError(f"process {event.process} begins an operation before its last one has ended")
            ticket = recording.begin(event.process, kind, event.key, _input(kind, event.value, type(absent)))
            under_way[event.process] = ticket, event
            continue
        if event.process not in under_way:
            raise ValueError(f"process {event.process} ends an operation, but has begun none")
        ticket, begun = under_way[event.process]
        if (begun.function, begun.key) != (event.function, event.key):
            raise ValueError(f"process {event.process} ends another operation than it has begun")
        _complete(recording, ticket, kind, begun, event, absent)
        if event.type != "info":  # a process of unknown fate is not used again
            del under_way[event.process]
    return recording.history()


def _input(kind: Kind, value: Any, of: type) -> Any:
    if kind is Kind.READ:
        return None
    if kind is Kind.CAS and not (isinstance(value, tuple) and len(value) == 2):
        raise ValueError(f"a cas takes [expected new], not {value!r}")
    if kind is not Kind.CAS and (isinstance(value, (_Keyword, tuple)) or (of is str and not isinstance(value, str))):
        raise ValueError(f"this is not a value to {kind.value}: {value!r}")
    return value


def _complete(recording: Recording, ticket: int, kind: Kind, begun: _Event, event: _Event, absent: Any) -> None:
    match event.type:
        case "ok":
            recording.end(ticket, _output(kind, event.value, absent))
        case "fail" if kind is Kind.CAS and event.value == begun.value:  # refused by the comparison
            recording.end(ticket, False)
        case "fail":
            recording.drop(ticket)
        case "info":  # it stays open
            pass
        case _:
            raise ValueError(f"unknown type {event.type!r}: use invoke, ok, fail or info")


def _output(kind: Kind, value: Any, absent: Any) -> Any:
    if kind is not Kind.READ:
        return True if kind is Kind.CAS else None
    if isinstance(value, (_Keyword, tuple)):
        raise ValueError(f"this is not a value that can be read: {value!r}")
    return absent if value is None else value


# --- our own ----------------------------------------------------------------------------------------------------------


class _Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    rayraft_history: int
    model: str


def _read_own(lines: Iterator[str]) -> Recorded:
    header = msgspec.json.decode(next(lines), type=_Header)
    if header.rayraft_history != VERSION:
        raise ValueError(f"version {header.rayraft_history} of the format is not known, only {VERSION}")
    if header.model not in MODELS:
        raise ValueError(f"unknown model {header.model!r}: use {', '.join(MODELS)}")
    decoder = msgspec.json.Decoder(Operation)
    return Recorded(MODELS[header.model], History([hashable(decoder.decode(line)) for line in lines]))


def hashable(read: Operation) -> Operation:
    if isinstance(read.input, (list, dict)) or isinstance(read.output, (list, dict)):
        read = msgspec.structs.replace(read, input=_frozen(read.input), output=_frozen(read.output))
    read.check()
    return read


def _frozen(value: Any) -> Any:
    if isinstance(value, dict):
        raise ValueError("a value cannot be a map")
    return tuple(map(_frozen, value)) if isinstance(value, list) else value
