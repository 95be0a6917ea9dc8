"""The comparison of group sizes: one row per size. The input is JSON, so stored results can be shown again."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from rayraft.bench.report.curve_plot import describe_size
from rayraft.bench.report.metrics import LOWER_BOUND_MARK, Metric, duration_metric, rate_metric
from rayraft.bench.report.results import Results, Row

TITLE: Final = "Latency and throughput by group size"
GIVEN_RATE_LIMIT: Final = "the given --rate"
LEGEND: Final = (
    "p50, p99: the time for one caller to commit one put (median and 99th percentile)",
    "peak: the most puts per second that the group committed, from processes that each pipeline --outstanding puts",
    "Callers that wait for each reply reach a fraction of the peak. To measure them, run `--only workers`.",
    "quorum round trip: network time from the leader to a majority and back; sync: one flush of the leader's log",
)


def sizes_results(sizes: Sequence[Mapping[str, Any]]) -> Results:
    """Return the table for the ``sizes`` in the details of the `curve` section."""
    return Results(TITLE, [*map(_row, sizes)], [*LEGEND, *_caveats(sizes)], "size")


def _row(size: Mapping[str, Any]) -> Row:
    cells: dict[str, Metric | str] = {
        "p50": _duration(size["p50"]),
        "p99": _duration(size["p99"]),
        "peak": rate_metric("", size["peak"], is_lower_bound=size["is_lower_bound"]),
        "limited by": size["limit"],
        "leader on": size["leader"],
        "quorum round trip": _duration(size["quorum_round_trip"]),
        "sync": _duration(size["sync"]),
    }
    return Row(describe_size(size["nodes"], size["machines"]), cells)


def _duration(seconds: float | None) -> Metric:
    return duration_metric("", math.nan if seconds is None else seconds)


def _caveats(sizes: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    beside = [str(size["nodes"]) for size in sizes if size["leader_is_with_client"]]
    if not beside:
        yield "The leader is on another machine than the caller, so each put also takes one round trip to reach it."
    elif len(beside) == len(sizes):
        yield "The leader is on the caller's machine, so a put does not cross a network to reach it."
    else:
        yield f"Sizes with the leader on the caller's machine, which saves a round trip: {', '.join(beside)}."
    if any(size["limit"] == GIVEN_RATE_LIMIT for size in sizes):
        yield f"{LOWER_BOUND_MARK}: a lower bound, because only this rate was sent. Remove --rate to find the peak."
    elif any(size["is_lower_bound"] for size in sizes):
        yield (
            f"{LOWER_BOUND_MARK}: a lower bound, because the callers could not send more or shared cores with the "
            "nodes. To find the group's own peak, run on a Ray cluster (--address) with spare cores or machines for "
            "the callers."
        )
    if any(size["p99"] is None for size in sizes):
        yield "A p99 needs 100 puts. Increase --seconds to measure it."
