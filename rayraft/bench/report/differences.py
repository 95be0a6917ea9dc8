"""Find what differs between the setups of two saved runs.

Everything that a run records is compared unless it is excluded here, so a new field needs no change to this file.
"""

import math
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

NOT_RECORDED: Final = "not recorded"
RESULT_KEYS: Final = ("format", "figures", "repeats", "broken", "ended_early")
EXCLUDED_KEYS: Final = {
    # The title shows the commits, the settings cover the command, and `host_warnings` covers the load.
    # Equal setups may have different names.
    "surroundings": ("commit", "command", "load_average", "was_idle", "steal", "hostname", "machines_by_name"),
    "settings": ("given", "option_warnings", "repeat"),
}
SECTION_SETUP_KEYS: Final = ("versions", "properties", "handle")  # other systems, YCSB workloads, `Handle.options`
# These values vary a little between runs on the same machines.
MEMORY_TOLERANCE: Final = 0.01
RAY_MEMORY_TOLERANCE: Final = 0.25  # Ray takes a part of the memory that is free when it starts
ROUND_TRIP_TOLERANCE, ROUND_TRIP_TOLERANCE_MS = 0.25, 0.2
RAY_MEMORY: Final = re.compile(r"([\d.]+)(?= \w+ for Ray)")


def find_differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return one line for each difference between two results in their JSON form."""
    lines: list[str] = []
    for key in {**before, **after}:
        if key in EXCLUDED_KEYS:
            one, other = (
                {name: value for name, value in run[key].items() if name not in EXCLUDED_KEYS[key]}
                for run in (before, after)
            )
            lines += _compare("", one, other)
        elif key not in (*RESULT_KEYS, "groups"):
            lines += _compare(key, before.get(key, NOT_RECORDED), after.get(key, NOT_RECORDED))
    sections: dict[str, list[str]] = {}  # by difference
    one, other = _sections(before), _sections(after)
    for name in filter(other.__contains__, one):
        for line in dict.fromkeys(_compare("", one[name], other[name])):
            sections.setdefault(line, []).append(name)
    return [*lines, *(f"{line} (in {', '.join(names)})" for line, names in sections.items())]


def _sections(run: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return each section's groups and the rest of its setup."""
    return {
        name: {"group": run.get("groups", {}).get(name, NOT_RECORDED)}
        | {key: details.get(key, {}) for key in SECTION_SETUP_KEYS}
        for repeat in run.get("repeats", ())
        for name, details in repeat.items()
    }


def _compare(name: str, one: Any, other: Any) -> Iterator[str]:
    if isinstance(one, dict) and isinstance(other, dict):
        for key in {**one, **other}:
            # An older version lacks newer settings, which is no difference if they are off.
            if (key in one and key in other) or one.get(key) or other.get(key):
                path = f"{name}.{key}" if name else key
                yield from _compare(path, one.get(key, NOT_RECORDED), other.get(key, NOT_RECORDED))
    elif name == "group" and one != other:
        if isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
            for pair in zip(one, other, strict=True):
                yield from _compare(name, *pair)
        elif (one and one != NOT_RECORDED) or (other and other != NOT_RECORDED):
            counts = (f"{len(each)} described" if isinstance(each, list) else each for each in (one, other))
            yield f"groups: {' and '.join(counts)}"
    elif not _is_same(name, one, other):
        yield f"{name}: {_show(name, one)} and {_show(name, other)}"


def _is_same(name: str, one: Any, other: Any) -> bool:
    """Return whether two values of the setting ``name`` agree. Measured settings may differ within a tolerance."""
    if one == other:
        return True
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(_is_same(name, *pair) for pair in zip(one, other, strict=True))
    if isinstance(one, (int, float)) and isinstance(other, (int, float)):
        if name.startswith("round_trip_ms."):
            return math.isclose(one, other, rel_tol=ROUND_TRIP_TOLERANCE, abs_tol=ROUND_TRIP_TOLERANCE_MS)
        return name.endswith("memory_bytes") and math.isclose(one, other, rel_tol=MEMORY_TOLERANCE)
    if name == "machines" and isinstance(one, str) and isinstance(other, str):
        return _differ_only_in_ray_memory(one, other)
    return False


def _differ_only_in_ray_memory(one: str, other: str) -> bool:
    """Return whether two descriptions of machines are equal but for one similar amount of memory for Ray."""
    if len(RAY_MEMORY.findall(one)) != 1 or len(RAY_MEMORY.findall(other)) != 1:
        return False
    prefix, memory, suffix = RAY_MEMORY.split(one)
    other_prefix, other_memory, other_suffix = RAY_MEMORY.split(other)
    if prefix != other_prefix or suffix != other_suffix:
        return False
    return math.isclose(float(memory), float(other_memory), rel_tol=RAY_MEMORY_TOLERANCE)


def _show(name: str, value: Any) -> str:
    if not isinstance(value, list):
        return str(value)
    if name.endswith("machines"):
        each = (f"node {', '.join(machine)}" if isinstance(machine, list) else machine for machine in value)
        return f"{len(value)} ({'; '.join(each)})"
    return ", ".join(map(str, value)) or "none"
