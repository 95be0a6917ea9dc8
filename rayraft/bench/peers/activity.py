"""Count what a system does besides serving calls: elections, snapshots and compactions."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

# In etcd's Prometheus metrics. A compaction counts once it has begun.
ETCD_COUNTERS: Final = (
    "etcd_debugging_snap_save_total_duration_seconds_count",
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count",
    "etcd_debugging_mvcc_db_compaction_keys_total",
)


@dataclass(frozen=True, slots=True)
class Activity:
    """The counts of one node, or their largest increase on any node."""

    terms: int
    snapshots: int
    compactions: int | None = None  # of the key history; None if the system keeps none
    revisions: int | None = None  # removed by the compactions that have finished

    @classmethod
    def of_etcd(cls, term: int, metrics: str) -> Activity:
        """Return the counts in the text of a member's metrics endpoint."""
        values = dict(line.rpartition(" ")[::2] for line in metrics.splitlines())
        return cls(term, *(round(float(values[name])) for name in ETCD_COUNTERS))

    @classmethod
    def between(cls, before: Mapping[str, Activity], after: Mapping[str, Activity]) -> Activity:
        """Return the largest increase of each count, given the counts by node."""

        def increase(field: str) -> int | None:
            pairs = [(getattr(before[node], field), getattr(after[node], field)) for node in before if node in after]
            return max((new - old for old, new in pairs if old is not None), default=None)

        first, last = (max((one.terms for one in nodes.values()), default=0) for nodes in (before, after))
        return cls(last - first, increase("snapshots") or 0, increase("compactions"), increase("revisions"))
