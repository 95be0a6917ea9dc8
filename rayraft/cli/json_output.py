"""Convert Python values for --json, by the same rules in every command."""

import dataclasses
import json
import math
from collections import deque
from collections.abc import Mapping, Set
from typing import Any

import msgspec


def format_json(value: Any, indent: int | None = None) -> str:
    """Format any value as valid JSON. Values that JSON cannot represent fall back to `repr`."""
    return json.dumps(_to_json_compatible(value, ()), indent=indent)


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
    except TypeError, RecursionError:
        return repr(value)
