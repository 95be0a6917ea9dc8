"""Read benchmark results of format 2 or earlier, whose stored names differ from those in reports.

A word has no meaning outside its place: ``callers`` is a section, a scenario of ``peers`` and an option, and a user
may have given any of the names to a method or a YCSB workload. So the table says where each name is replaced.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

LAST_CONVERTED_FORMAT: Final = 2
type Renames = Mapping[str, str]  # from the stored name to the current one


@dataclass(frozen=True, slots=True)
class Conversion:
    """The current names of one section."""

    section: str
    metrics: Renames = field(default_factory=dict)  # for the parts of its metrics' names
    # For its raw measurements, by the path of a dictionary with such keys or of a string. ``*`` matches every item.
    raw: Mapping[str, Renames] = field(default_factory=dict)


_BASELINE: Final = {"pipe": "replicated_write", "of_pipe": "of_replicated_write"}
_STYLES: Final = {"packed": "batched", "single": "pipelined"}
_DOWNTIME: Final = {"without_service": "downtime"}
_ONE_CALLER: Final = {"alone": "sequential"}
_SPANS: Final = {
    "encoding": "encode",
    "queue": "client_queue",
    "link": "network",
    "turn": "event_loop",
    "write": "log_write",
    "sync": "fsync",
    "followers": "quorum_wait",
    "answer": "decode",
}
_PEER_METRICS: Final = {
    "1000_singly": "pipelined_1000",
    "best_singly": "best_pipelined",
    "rayraft,_by_commands": "rayraft_by_command",
    "ours": "rayraft_ratio",
    "ours_p50": "rayraft_ratio_p50",
    "ours_p99": "rayraft_ratio_p99",
    "ours_p999": "rayraft_ratio_p999",
    "ours_max": "rayraft_ratio_max",
}
_PEER_ROUNDS: Final = {
    "entrants/*/contest": {"1000 singly": "pipelined 1000", "best singly": "best pipelined"},
    "entrants/*/system": {"rayraft, by commands": "rayraft by command"},
}
_ONE_LOAD: Final = {"": _BASELINE, "style": _STYLES}
_LOAD_PER_ROW: Final = {"rows/*": _BASELINE, "rows/*/style": _STYLES}
_TRACES: Final = {"": _ONE_CALLER, "*/*/steps": _SPANS, "*/*/follower": _SPANS}

CONVERSIONS: Final = {  # by the stored name of the section
    "anatomy": Conversion("breakdown", _ONE_CALLER | _SPANS, _TRACES),
    "callers": Conversion("threads", _BASELINE, _ONE_LOAD),
    "coordination": Conversion("coordination", {"again": "resume"}),
    "coroutines": Conversion("coroutines", _BASELINE, _ONE_LOAD),
    "kills": Conversion("failover", _DOWNTIME, {"": _DOWNTIME}),
    "large_calls": Conversion("large-calls"),
    "nodes": Conversion("group-size", _BASELINE, _LOAD_PER_ROW),
    "offered": Conversion("open-loop"),
    "packed": Conversion("batched", _BASELINE, _ONE_LOAD),
    "peers": Conversion("peers", _PEER_METRICS, _PEER_ROUNDS),
    "reads": Conversion("reads", _STYLES | {"of_answers": "of_calls"}, {"kinds/*": _STYLES}),
    "sequential": Conversion("sequential", _BASELINE, {"": _BASELINE}),
    "shards": Conversion("sharding"),
    "single": Conversion("pipelined", _BASELINE, _ONE_LOAD),
    "sizes": Conversion("value-size", _BASELINE, _LOAD_PER_ROW),
    "slow_disk": Conversion("slow-disk"),
    "steady_state": Conversion("steady-state"),
    "workload": Conversion("ycsb", raw=_LOAD_PER_ROW),
    "writes": Conversion("write-amplification", _STYLES, {"rows/*/shape": _STYLES}),
}


class _StoredRun(msgspec.Struct):
    """The parts of a result file that a conversion reads."""

    settings: dict[str, Any]
    figures: dict[str, Any]
    format: int = 1
    repeats: list[dict[str, dict[str, Any]]] = []
    groups: dict[str, Any] = {}
    broken: list[str] = []


def with_current_names(content: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a result file under the current names. Raises msgspec.ValidationError for other JSON."""
    run = msgspec.convert(content, _StoredRun)
    if run.format > LAST_CONVERTED_FORMAT:
        return content
    conversions = _conversions_for(run)
    settings = dict(run.settings)
    if settings.get("peers_alone") is True:  # every later run measures the peers this way
        del settings["peers_alone"]
    return {
        **content,
        "format": LAST_CONVERTED_FORMAT + 1,
        "settings": settings,
        "broken": [conversions[key].section for key in run.broken],
        "groups": {conversions[key].section: groups for key, groups in run.groups.items()},
        "figures": {_convert_metric(name, conversions): series for name, series in run.figures.items()},
        "repeats": [_convert_repeat(repeat, conversions) for repeat in run.repeats],
    }


def _conversions_for(run: _StoredRun) -> dict[str, Conversion]:
    """Return the conversion for each key of the run: a section, a section at one group size, or a user's method."""
    measured = {key: raw for repeat in run.repeats for key, raw in repeat.items()}
    methods = {key for key, raw in measured.items() if "method" in raw}
    in_metrics = [name.partition(".")[0] for name in run.figures]
    keys = dict.fromkeys([*measured, *in_metrics, *run.groups, *run.broken])
    conversions = {key: _section_conversion(key) for key in keys if key not in methods}
    sections = {conversion.section for conversion in conversions.values()}
    for position, key in enumerate(keys, start=1):
        if key in methods:
            # A run numbers a method that has the name of one of its sections.
            conversions[key] = Conversion(f"{key} {position}" if key in sections else key)
    return conversions


def _section_conversion(key: str) -> Conversion:
    section, separator, nodes = key.partition("@")
    conversion = CONVERSIONS.get(section, Conversion(section))
    return Conversion(conversion.section + separator + nodes, conversion.metrics, conversion.raw)


def _convert_metric(name: str, conversions: Mapping[str, Conversion]) -> str:
    key, *parts = name.split(".")
    conversion = conversions[key]
    renamed = [conversion.metrics.get(part, part) for part in parts]
    return ".".join([conversion.section, *renamed])


def _convert_repeat(repeat: Mapping[str, Any], conversions: Mapping[str, Conversion]) -> dict[str, Any]:
    converted = {}
    for key, raw in repeat.items():
        conversion = conversions[key]
        for path, renames in conversion.raw.items():
            steps = path.split("/") if path else []
            raw = _rename_at(raw, steps, renames)
        converted[conversion.section] = raw
    return converted


def _rename_at(value: Any, path: Sequence[str], renames: Renames) -> Any:
    """Return a copy of ``value`` with the names at ``path`` replaced. A path that leads nowhere changes nothing."""
    if not path:
        return _rename(value, renames)
    step, *rest = path
    if isinstance(value, list) and step == "*":
        return [_rename_at(item, rest, renames) for item in value]
    if isinstance(value, dict):
        return {key: _rename_at(item, rest, renames) if step in ("*", key) else item for key, item in value.items()}
    return value


def _rename(value: Any, renames: Renames) -> Any:
    if isinstance(value, str):
        return renames.get(value, value)
    if isinstance(value, dict):
        return {renames.get(key, key): item for key, item in value.items()}
    return value
