"""Read a history file: a Jepsen log, Jepsen EDN, or rayraft's native format. The content determines the format.

The native format is JSON Lines: a header that names the model, then one operation per line::

    {"rayraft_history":1,"model":"register"}
    {"client":1,"kind":"write","key":"x","input":5,"invoked":0.5,"returned":0.75}
"""

import re
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from rayraft.errors import BadConfiguration, BadHistory
from rayraft.lab.history import jepsen
from rayraft.lab.history.models import MODELS, Model
from rayraft.lab.history.operations import History, Kind, Operation
from rayraft.util.text import decode_text

VERSION: Final = 1


class ParsedHistory(NamedTuple):
    """A history and its model."""

    model: Model
    history: History


def read(path: Path) -> ParsedHistory:
    """Read a history file. Raises BadHistory or OSError."""
    try:
        text = decode_text(path.read_bytes(), path.name)
    except BadConfiguration as error:
        raise BadHistory(str(error)) from None
    return parse(text, path.name)


def parse(text: str, name: str = "history") -> ParsedHistory:
    """Parse a history from a string. Raises BadHistory, whose message refers to the input as ``name``."""
    text = text.removeprefix("\ufeff")  # the caller's decoder may have left a byte-order mark
    lines = [(number, line.strip()) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    if not lines:
        raise BadHistory(f"{name} is empty")
    number, first = lines[0]
    try:
        if re.match(r'\{\s*"', first):
            return _read_native(lines)
        if re.match(r'\s*(?![\[{\s]+")[;#\[({]', text):  # a string at the start of a collection indicates JSON
            return ParsedHistory(*jepsen.read_edn(text))
        if jepsen.is_log(lines):
            return ParsedHistory(*jepsen.read_log(lines))
        raise BadHistory(
            "unknown format. Use a Jepsen register log, Jepsen EDN, or JSON Lines with one object per line and the "
            'header {"rayraft_history":1,"model":"register"}',
            line=number,
        )
    except BadHistory as error:
        raise BadHistory(f"{name}, line {error.line}: {error}", line=error.line) from error


class _NativeHeader(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    rayraft_history: int
    model: str


def _read_native(lines: list[tuple[int, str]]) -> ParsedHistory:
    number, line = lines[0]
    decoder = msgspec.json.Decoder(Operation)
    operations = []
    try:
        model = _read_native_header(line)
        for number, line in lines[1:]:  # noqa: B007 (the error handler uses it)
            operations.append(with_hashable_values(decoder.decode(line)))
            if operations[-1].is_open and operations[-1].output is not None:
                _reject_misspelled_return_time(line)
    except (ValueError, msgspec.DecodeError) as error:
        hint = f": use {', '.join(kind.value for kind in Kind)}" if str(error).endswith("`$.kind`") else ""
        raise BadHistory(f"{error}{hint}", line=number) from error
    return ParsedHistory(model, History(operations))


def _reject_misspelled_return_time(line: str) -> None:
    """Raise ValueError rather than ignore an output, which could hide a violation."""
    fields = msgspec.json.decode(line).keys()
    if "returned" not in fields and (unknown := sorted(fields - Operation.__struct_fields__)):
        raise ValueError(
            f'the operation has an output and the unknown field "{unknown[0]}", but no "returned": add its return '
            "time, or null if the outcome is unknown"
        )


def _read_native_header(line: str) -> Model:
    try:
        header = msgspec.json.decode(line, type=_NativeHeader)
    except msgspec.DecodeError as error:
        raise ValueError(
            f'{error}. The first line must be a header, such as {{"rayraft_history":1,"model":"register"}}'
        ) from error
    if header.rayraft_history != VERSION:
        raise ValueError(f"unsupported format version {header.rayraft_history}: only version {VERSION} is supported")
    if header.model not in MODELS:
        raise ValueError(f"unknown model {header.model!r}: use {', '.join(MODELS)}")
    return MODELS[header.model]


def with_hashable_values(read: Operation) -> Operation:
    if isinstance(read.input, (list, dict)) or isinstance(read.output, (list, dict)):
        read = msgspec.structs.replace(read, input=_to_hashable(read.input), output=_to_hashable(read.output))
    read.check()
    return read


def _to_hashable(value: Any) -> Any:
    if isinstance(value, dict):
        raise ValueError("a value cannot be a map")
    return tuple(map(_to_hashable, value)) if isinstance(value, list) else value
