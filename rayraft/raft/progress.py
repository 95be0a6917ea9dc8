"""The leader's view of each follower: its replication progress and its flow-control window."""

from __future__ import annotations

import enum
from collections import deque
from dataclasses import dataclass

from rayraft.raft.lease import NEVER
from rayraft.raft.reads import MAX_PIPELINE_DEPTH
from rayraft.raft.types import NodeId


class ProgressState(enum.Enum):
    PROBE = "probe"  # the match point is unknown, so one message is sent at a time
    REPLICATE = "replicate"  # the logs match, so entries are pipelined
    SNAPSHOT = "snapshot"  # the next entry has been compacted, so a snapshot is being sent


# Per sample, the round trip estimate grows by at most this factor plus this time, so a stall barely affects it.
MAX_ROUND_TRIP_GROWTH, MIN_ROUND_TRIP_GROWTH_SECONDS = 1.05, 0.00002
PROBE, REPLICATE, SNAPSHOT = ProgressState  # an enum member lookup costs a function call in Python 3.11


class Inflights:
    """A sliding window of unacknowledged messages, bounded by count and by bytes.

    1. At most ``max_messages`` are in flight, and a new one is allowed only while they total less than ``max_bytes``.
    2. Last indexes increase, so acknowledging an index frees every message up to it, and a lost response leaks nothing.
    """

    __slots__ = ("_bytes", "_max_bytes", "_max_messages", "_messages", "full")

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._messages: deque[tuple[int, int]] = deque()
        self._bytes = 0
        self.full = False  # whether the window is full

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, last_index: int, size: int) -> None:
        self._messages.append((last_index, size))
        self._bytes += size
        self.full = len(self._messages) >= self._max_messages or self._bytes >= self._max_bytes

    def release_acknowledged(self, index: int) -> None:
        """Free every message up to the acknowledged ``index``."""
        messages = self._messages
        while messages and messages[0][0] <= index:
            self._bytes -= messages.popleft()[1]
        self.full = len(messages) >= self._max_messages or self._bytes >= self._max_bytes

    def set_max_messages(self, max_messages: int) -> None:
        """Resize the window. It never shrinks below the messages that are in flight."""
        self._max_messages = max(max_messages, len(self._messages))
        self.full = len(self._messages) >= self._max_messages or self._bytes >= self._max_bytes

    def clear(self) -> None:
        self._messages.clear()
        self._bytes = 0
        self.full = False

    def check(self) -> None:
        indexes = [index for index, _ in self._messages]
        assert indexes == sorted(indexes), "2: ascending"
        assert self._bytes == sum(size for _, size in self._messages), "1: bytes are counted"
        assert len(self._messages) <= self._max_messages, "1: the message count is bounded"


@dataclass(slots=True, eq=False)
class FollowerProgress:
    """The leader's view of one follower.

    1. ``match < next``, and ``match`` never decreases within a term.
    2. PROBE sends at most one message until the follower responds to it or to a heartbeat.
    3. REPLICATE advances ``next`` on every send. A rejection or a lost message returns to PROBE, just after ``match``.
    4. SNAPSHOT sends no entries. It ends when the follower acknowledges the snapshot or the transfer fails.
    """

    node: NodeId
    next: int  # the first entry not yet sent
    inflights: Inflights
    last_response: float  # lies in the future while the group is quiesced
    witness: bool = False  # stays set after the node is removed
    match: int = 0  # the highest index known to be replicated and durable on the follower
    state: ProgressState = PROBE
    probe_sent: bool = False
    snapshot_index: int = 0  # index of the snapshot being sent
    sent_commit_index: int = 0  # the highest commit index sent to the follower
    acked_read_round: int = 0  # the newest read round this follower has confirmed
    acked_heartbeat_sent_at: float = NEVER  # send time of the newest acknowledged heartbeat, on the leader's clock
    last_follower_timestamp: float = 0.0  # the follower's clock in its newest response
    rules: int | None = None  # the follower's `Raft.rules`, once it has answered a heartbeat
    quiesced_since: float = 0.0  # stamp of the newest heartbeat on which the follower agreed to quiesce
    round_trip: float = 0.0  # the network round trip in seconds, measured by heartbeats; 0 until the first one
    # The most messages that may be added to the window to cover the round trip. A rejection resets it to 0, because
    # every reordered message would otherwise cause a deep window to be resent.
    max_extra_depth: int = MAX_PIPELINE_DEPTH
    has_round_trip: bool = False
    next_round_trip_sample_at: float = NEVER
    overtaken_until: float = NEVER  # a more distant follower was faster, so this one's proximity does not count
    # The value of `match`, and the time, when a heartbeat response first found unacknowledged entries (-1 if none).
    stalled_match_index: int = -1
    stalled_since: float = 0.0

    @property
    def paused(self) -> bool:
        """Return whether sending entries is paused."""
        if self.state is PROBE:
            return self.probe_sent
        if self.state is REPLICATE:
            return self.inflights.full
        return True

    def become_probe(self) -> None:
        # After a snapshot, the follower has at least the entries that the snapshot covers.
        after_snapshot = self.snapshot_index + 1 if self.state is SNAPSHOT else 0
        self.next = max(self.match + 1, after_snapshot)
        self._enter_state(PROBE)

    def become_replicate(self) -> None:
        self.next = self.match + 1
        self._enter_state(REPLICATE)

    def become_snapshot(self, index: int) -> None:
        self._enter_state(SNAPSHOT)
        self.snapshot_index = index

    def _enter_state(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.snapshot_index = 0
        self.inflights.clear()

    def record_sent(self, last_index: int, count: int, size: int) -> None:
        """Record that ``count`` entries up to ``last_index`` were sent."""
        if self.state is PROBE:
            self.probe_sent = True
        elif count:
            self.next = last_index + 1
            self.inflights.add(last_index, size)

    def acknowledge(self, index: int) -> bool:
        """Record that the follower has every entry up to ``index``. Return whether ``match`` advanced."""
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        return True

    def record_round_trip(self, seconds: float) -> None:
        """Follow a shorter round trip at once and a longer one slowly, because samples include waits for a disk."""
        limit = self.round_trip * MAX_ROUND_TRIP_GROWTH + MIN_ROUND_TRIP_GROWTH_SECONDS
        self.round_trip, self.has_round_trip = min(seconds, limit if self.has_round_trip else seconds), True

    def on_heartbeat_response(self, now: float, timeout: float) -> None:
        """Stop waiting for a lost probe, or for entries with no acknowledgment ``timeout`` seconds after it was due.

        The follower is alive, so those messages must have been lost. A single response is not enough evidence, because
        entries may have been sent after its heartbeat, and reads make heartbeats frequent.
        """
        self.probe_sent = False
        if self.state is not REPLICATE or self.next == self.match + 1:
            self.stalled_match_index = -1
        elif self.stalled_match_index != self.match:
            self.stalled_match_index, self.stalled_since = self.match, now
        elif now - self.stalled_since >= timeout + self.round_trip:
            self.become_probe()

    def on_rejection(self, rejected: int, next_index: int) -> bool:
        """Record that the follower rejected the entries after ``rejected``. Return False if that is stale."""
        if self.state is REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            return True
        if self.state is SNAPSHOT or self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, next_index), self.match + 1)
        self.probe_sent = False
        return True

    def check(self) -> None:
        assert self.match < self.next, "1: match < next"
        self.inflights.check()
