"""One node of a Raft group, independent of Ray, threads and the system clock. See `Replica`."""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.status import Counters, ReplicaStatus

if TYPE_CHECKING:
    from rayraft.replica.replica import Replica, Transport
else:  # a client unpickles statuses without importing RocksDB
    __getattr__, __dir__ = lazy_attributes(__name__, dict.fromkeys(("Replica", "Transport"), f"{__name__}.replica"))

__all__ = ["Counters", "Replica", "ReplicaConfig", "ReplicaStatus", "Transport"]
