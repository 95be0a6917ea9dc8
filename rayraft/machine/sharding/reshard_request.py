"""The operator's latest target for the number of shards, with its driver and progress. The first shard stores it."""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

RUNNING: Final = "running"
DONE: Final = "done"
REFUSED: Final = "refused"  # by an error that a retry would meet again, or before any key had moved
INTERRUPTED: Final = "interrupted"  # its driver was the caller, who gave up
ENDINGS: Final = {DONE: "finished", REFUSED: "was refused", INTERRUPTED: "was interrupted"}
LEASE_MS: Final = 10_000  # in log time


class ReshardRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Logs, snapshots and status reports hold it encoded, so every new field needs a default.

    1. A new target replaces the request, whatever its state, and has no driver yet.
    2. A running request has at most one driver. Only that one changes the request or the routing table.
    3. Once it has ended, it does not change.
    """

    id: str
    cluster_id: str  # a restored group ignores the request of its source
    shards: int
    previous: int  # the number of shards when the keys were last balanced
    state: str = RUNNING
    driver: str = ""  # describes a process, and is unique to one attempt
    lease_until: int = 0
    phase: str = ""
    slots_left: int = 0
    slots_total: int = 0
    reported_at: float = 0.0  # the driver's Unix time, for people
    error: str = ""  # the type and text of the last one
    warnings: tuple[str, ...] = ()  # for the caller

    @property
    def is_running(self) -> bool:
        return self.state == RUNNING

    @property
    def title(self) -> str:
        return f"the reshard to {self.shards} shard{'s' * (self.shards != 1)}"

    @property
    def percent_moved(self) -> int | None:
        """The share of the slots to move, and so roughly of their keys, that has moved. None until they are counted."""
        return 100 * (self.slots_total - self.slots_left) // self.slots_total if self.slots_total else None

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def after_submission(self, new: ReshardRequest) -> ReshardRequest:
        """Return the request to store. A caller who repeats a running one joins it."""
        return self if self.is_running and (self.cluster_id, self.shards) == (new.cluster_id, new.shards) else new

    def after_report(self, id: str, driver: str, takes_over: bool, changes: dict[str, Any], now: int) -> ReshardRequest:
        """Return the request to store after ``driver`` has asked for the lease, or renewed it."""
        if id == self.id and self.is_running and (takes_over or driver == self.driver or now >= self.lease_until):
            return replace(self, **{"driver": driver, "lease_until": now + LEASE_MS, **changes})
        return self


def decode_request(data: bytes, cluster_id: str | None = None) -> ReshardRequest | None:
    """Return None for empty data, or for the request of another group than ``cluster_id``."""
    request = msgspec.msgpack.decode(data, type=ReshardRequest) if data else None
    return request if request is not None and cluster_id in (None, request.cluster_id) else None
