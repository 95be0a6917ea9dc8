"""Parses shell arguments into Python values and formats values for output."""

from __future__ import annotations

import dataclasses
import json
import math
from collections import deque
from collections.abc import Mapping, Set
from typing import Any, NoReturn

import msgspec


def parse_json(text: str | bytes) -> Any:
    """Parse strict JSON, which does not allow NaN or Infinity. Raises ValueError."""
    return json.loads(text, parse_constant=_reject_nan_and_infinity)


def _reject_nan_and_infinity(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


def parse_argument(text: str) -> Any:
    """Parse ``text`` as JSON if possible, and otherwise return it unchanged."""
    try:
        return parse_json(text)
    except ValueError:
        return text


def format_raw(value: Any) -> bytes:
    """Format a standalone value: strings and bytes verbatim, anything else as its `repr`."""
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    text = value if isinstance(value, str) else repr(value)
    try:
        return text.encode(errors="surrogateescape")  # restores the bytes of an argument that was not UTF-8
    except UnicodeEncodeError:
        return text.encode(errors="backslashreplace")


def format_cell(value: Any) -> str:
    """Format a key or a value without tabs or line breaks."""
    text = value if isinstance(value, str) else repr(value)
    return text if text.isprintable() else repr(text)


def format_json(value: Any) -> str:
    """Format any value as one line of valid JSON. Values that JSON cannot represent fall back to `repr`."""
    return json.dumps(_to_json_compatible(value, ()))


def _to_json_compatible(value: Any, parents: tuple[int, ...]) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return repr(float(value))
    if value is None or isinstance(value, str | int | float):
        return value
    if id(value) in parents or isinstance(value, type):
        return repr(value)
    parents = (*parents, id(value))
    if isinstance(value, Mapping):
        return {
            key if isinstance(key, str) else repr(key): _to_json_compatible(each, parents)
            for key, each in value.items()
        }
    if isinstance(value, list | tuple | Set | deque):
        return [_to_json_compatible(each, parents) for each in value]
    if dataclasses.is_dataclass(value):
        return {
            field.name: _to_json_compatible(getattr(value, field.name), parents) for field in dataclasses.fields(value)
        }
    for converter in ("tolist", "model_dump"):  # numpy, pydantic
        if callable(convert := getattr(value, converter, None)):
            return _to_json_compatible(convert(), parents)
    try:
        return _to_json_compatible(msgspec.to_builtins(value), parents)  # bytes as base64, times as ISO 8601
    except (TypeError, RecursionError):
        return repr(value)
