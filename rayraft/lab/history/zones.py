"""Decide a register's linearizability without searching, provided that all written values are distinct.

This is the algorithm of Gibbons and Korach (1997). Each read identifies the write that it saw. A *cluster* is a write
and its reads, and its zone spans the earliest return and the latest invocation among them. If the return comes first,
the register held the value throughout the zone: a *forward zone*. Otherwise the whole cluster may have happened at one
instant within it: a *backward zone*. The history is linearizable if and only if:

1. No read returned before its write was invoked, or saw a value that was never written.
2. No two forward zones overlap.
3. No backward zone lies inside a forward zone.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from rayraft.lab.history.models import State
from rayraft.lab.history.operations import Kind, Operation


@dataclass(slots=True)
class _Cluster:
    write_invoked_at: float  # when the write was invoked
    earliest_return: float  # the earliest return
    latest_invocation: float  # the latest invocation


def check_zones(operations: Sequence[Operation], initial: State) -> bool | None:
    """Return whether the operations are linearizable, or None if a value repeats or a cas or the like occurs."""
    reads, clusters = list[Operation](), {initial: _Cluster(-float("inf"), -float("inf"), -float("inf"))}
    for one in operations:
        if one.kind is Kind.READ:
            if not one.is_open:
                reads.append(one)
        elif one.kind is not Kind.WRITE or one.output is not None or one.input in clusters:
            return None
        else:
            clusters[one.input] = _Cluster(one.invoked, _return_time(one), one.invoked)
    for one in reads:
        cluster = clusters.get(one.output)
        if cluster is None or _return_time(one) < cluster.write_invoked_at:
            return False
        cluster.earliest_return = min(cluster.earliest_return, _return_time(one))
        cluster.latest_invocation = max(cluster.latest_invocation, one.invoked)
    # An unacknowledged write that no read saw has an unbounded backward zone, which lies inside no other zone.
    return _zones_are_consistent(list(clusters.values()))


def _zones_are_consistent(clusters: list[_Cluster]) -> bool:
    forward = sorted(
        (each.earliest_return, each.latest_invocation)
        for each in clusters
        if each.earliest_return < each.latest_invocation
    )
    if any(end > begin for (_, end), (begin, _) in pairwise(forward)):
        return False
    begins = [begin for begin, _ in forward]
    for each in clusters:
        if each.earliest_return >= each.latest_invocation:
            # The last forward zone that starts earlier. All previous ones end before it starts.
            before = bisect_left(begins, each.latest_invocation) - 1
            if before >= 0 and each.earliest_return < forward[before][1]:
                return False
    return True


def _return_time(operation: Operation) -> float:
    return float("inf") if operation.returned is None else operation.returned
