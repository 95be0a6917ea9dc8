"""Decide without a search whether a register is linearizable, if each write has a value of its own.

This is the algorithm of Gibbons and Korach (1997). Each read names the write that it saw. A *cluster* is a write and
its reads. It stretches from the first return to the last invocation among them. If the return comes first, the register
held this value all the time between the two: a *forward zone*. If the last invocation comes first, all of the cluster
may have happened at one moment between the two: a *backward zone*. The history is linearizable if and only if

1. no read returned before its write was invoked, and none saw a value that nobody wrote,
2. no two forward zones overlap,
3. no backward zone lies inside a forward one.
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
    written: float  # when the write was invoked
    returned: float  # the first return
    invoked: float  # the last invocation


def decide(operations: Sequence[Operation], initial: State) -> bool | None:
    """Return whether the operations are linearizable; None if a value was written twice or there is a cas, say."""
    reads, clusters = list[Operation](), {initial: _Cluster(-float("inf"), -float("inf"), -float("inf"))}
    for one in operations:
        if one.kind is Kind.READ:
            if not one.is_open:
                reads.append(one)
        elif one.kind is not Kind.WRITE or one.output is not None or one.input in clusters:
            return None
        else:
            clusters[one.input] = _Cluster(one.invoked, _end(one), one.invoked)
    for one in reads:
        cluster = clusters.get(one.output)
        if cluster is None or _end(one) < cluster.written:
            return False
        cluster.returned, cluster.invoked = min(cluster.returned, _end(one)), max(cluster.invoked, one.invoked)
    # A write without an answer that nobody saw has a backward zone without an end, which lies inside no other.
    return _fit(list(clusters.values()))


def _fit(clusters: list[_Cluster]) -> bool:
    forward = sorted((each.returned, each.invoked) for each in clusters if each.returned < each.invoked)
    if any(end > begin for (_, end), (begin, _) in pairwise(forward)):
        return False
    begins = [begin for begin, _ in forward]
    for each in clusters:
        if each.returned >= each.invoked:
            before = bisect_left(begins, each.invoked) - 1  # the last one that began earlier; the others end before it
            if before >= 0 and each.returned < forward[before][1]:
                return False
    return True


def _end(operation: Operation) -> float:
    return float("inf") if operation.returned is None else operation.returned
