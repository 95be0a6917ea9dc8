"""One node of a Raft group, independent of Ray, threads and the system clock.

Start with `replica.py`, which connects Raft to storage and the state machine. `parts.py` lists and builds all other
components. `proposing.py`, `admission.py` and `applying.py` are the write path, `queries/read_path.py` is the read
path, and `snapshots/compaction.py` takes snapshots.
"""

from typing import TYPE_CHECKING

from rayraft.replica.config import ReplicaConfig
from rayraft.util.lazy import add_lazy_attributes

if TYPE_CHECKING:
    from rayraft.replica.replica import Replica, Transport
    from rayraft.replica.status import Counters, ReplicaStatus

# A client needs only the configuration, and unpickles statuses without importing RocksDB.
add_lazy_attributes(
    __name__,
    dict.fromkeys(("Replica", "Transport"), f"{__name__}.replica")
    | dict.fromkeys(("Counters", "ReplicaStatus"), f"{__name__}.status"),
)

__all__ = ["Counters", "Replica", "ReplicaConfig", "ReplicaStatus", "Transport"]
