"""Phrases that the benchmark's tables and progress messages share."""

from __future__ import annotations

from typing import Final

from rayraft.bench.aliases import section_label, split_size
from rayraft.client.trace import SPAN_LABELS

# The standard terms for the parts of metric names that only the JSON and CSV files keep.
METRIC_TERMS: Final = {
    "pipe": "replicated_write",
    "of_pipe": "of_replicated_write",
    "packed": "batched",
    "single": "pipelined",
    "1000_singly": "pipelined_1000",
    "best_singly": "best_pipelined",
    "without_service": "downtime",
    "again": "resume",
    "of_answers": "of_calls",
    "rayraft,_by_commands": "rayraft_by_command",
    **{f"ours{end}": f"rayraft_ratio{end}" for end in ("", "_p50", "_p99", "_max")},
}
BREAKDOWN_TERMS: Final = {"alone": "sequential"} | {span: text.replace(" ", "_") for span, text in SPAN_LABELS.items()}


def metric_label(name: str) -> str:
    """Return a metric's display name, such as ``failover.downtime.p50`` for ``kills.without_service.p50``."""
    section, *parts = name.split(".")
    terms = BREAKDOWN_TERMS if split_size(section)[0] == "anatomy" else METRIC_TERMS
    return ".".join([section_label(section), *(terms.get(part, part) for part in parts)])


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, such as "1 node" or "4 client processes"."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s"
    return f"{count:,} {noun if count == 1 else plural}"
