"""The leader's view of each follower: its replication progress, its part in the lease, idling and its round trip.

The design of the progress tracking (the probe, replicate and snapshot states, and the window of messages in flight)
comes from etcd-io/raft.
"""

import enum
from collections import deque
from dataclasses import dataclass, field

from rayraft.raft.lease import NEVER
from rayraft.raft.reads import MAX_PIPELINE_DEPTH
from rayraft.raft.types import NO_INDEX, NodeId


class ProgressState(enum.Enum):
    PROBE = "probe"  # the match point is unknown, so one message is sent at a time
    REPLICATE = "replicate"  # the logs match, so entries are pipelined
    SNAPSHOT = "snapshot"  # the next entry has been compacted, so a snapshot is being sent


# Per sample, the round trip estimate grows by at most this factor plus this time, so a stall barely affects it.
MAX_ROUND_TRIP_GROWTH = 1.05
MIN_ROUND_TRIP_GROWTH_SECONDS = 0.00002
PROBE, REPLICATE, SNAPSHOT = ProgressState  # an enum member lookup is slower than a global's
NOT_STALLED = -1  # differs from every match index, including 0


class Inflights:
    """A sliding window of unacknowledged messages, bounded by count and by bytes.

    1. At most ``max_messages`` are in flight, and a new one is allowed only while they total less than ``max_bytes``.
    2. Last indexes increase, so acknowledging an index frees every message up to it, and a lost response leaks nothing.
    """

    __slots__ = ("_bytes", "_max_bytes", "_max_messages", "_messages", "full")

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._messages: deque[tuple[int, int]] = deque()  # the last index and the size of each, oldest first
        self._bytes = 0
        self.full = False  # stored instead of computed, because it is read for every message

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, last_index: int, size: int) -> None:
        """Record a message of ``size`` bytes whose entries end at ``last_index``."""
        self._messages.append((last_index, size))
        self._bytes += size
        self.full = len(self._messages) >= self._max_messages or self._bytes >= self._max_bytes

    def release_acknowledged(self, index: int) -> None:
        """Free every message up to the acknowledged ``index``."""
        messages = self._messages
        while messages:
            last_index, size = messages[0]
            if last_index > index:
                break
            messages.popleft()
            self._bytes -= size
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
        """Verify the class invariants."""
        indexes = [index for index, _ in self._messages]
        assert indexes == sorted(indexes), "2: ascending"
        assert self._bytes == sum(size for _, size in self._messages), "1: bytes are counted"
        assert len(self._messages) <= self._max_messages, "1: the message count is bounded"


@dataclass(slots=True, eq=False)
class FollowerLease:
    """What a follower has confirmed of this leadership. The lease and ReadIndex rounds need it from a quorum."""

    # When the newest acknowledged heartbeat was sent, on the leader's clock. The lease counts from the sending, because
    # the follower's promise not to vote began at an unknown time after that.
    acked_heartbeat_sent_at: float = NEVER
    acked_read_round: int = 0  # the newest read round that the follower has confirmed
    # The follower's clock in its newest response. Heartbeats echo it, so that the follower can bound their age without
    # comparing clocks.
    last_follower_timestamp: float = 0.0


@dataclass(slots=True, eq=False)
class FollowerIdling:
    """A follower's consent to the leader's silence, without which it would start an election."""

    # The stamp of the newest heartbeat on which the follower agreed to quiesce. A flag would not do: a delayed response
    # to an earlier request must not count for the current one.
    agreed_stamp: float = 0.0


@dataclass(slots=True, eq=False)
class RoundTrip:
    """The network round trip to a follower, as heartbeats measure it. It sizes the window and ranks the followers."""

    seconds: float = 0.0  # the estimate; 0 until the first sample
    has_sample: bool = False  # a sample can be 0 too, so ``seconds`` does not tell
    next_sample_at: float = NEVER  # limits the sampling, because reads make heartbeats far more frequent than needed
    # The most messages that may be added to the window to cover the round trip. A rejection resets it to 0, because
    # every reordered message would otherwise cause a deep window to be resent.
    max_extra_depth: int = MAX_PIPELINE_DEPTH
    # Until then the follower counts as distant, because a more distant one was faster. Its disk may be slow.
    overtaken_until: float = NEVER

    def record_sample(self, seconds: float) -> None:
        """Follow a shorter round trip at once and a longer one slowly, because samples include waits for a disk."""
        if self.has_sample:
            limit = self.seconds * MAX_ROUND_TRIP_GROWTH + MIN_ROUND_TRIP_GROWTH_SECONDS
            seconds = min(seconds, limit)
        self.seconds = seconds
        self.has_sample = True


@dataclass(slots=True, eq=False)
class FollowerProgress:
    """How far the log is replicated to one follower. ``lease``, ``idling`` and ``round_trip`` hold the other concerns.

    1. ``match < next``, and ``match`` never decreases within a term.
    2. PROBE sends at most one message until the follower responds to it or to a heartbeat.
    3. REPLICATE advances ``next`` on every send. A rejection or a lost message returns to PROBE, just after ``match``.
    4. SNAPSHOT sends no entries. It ends when the follower acknowledges the snapshot or the transfer fails.
    """

    node: NodeId
    next: int  # the first entry not yet sent
    inflights: Inflights
    # When the follower last responded. It lies in the future while the group is quiesced, so that the agreed silence
    # does not fail the leader's quorum check.
    last_response: float
    witness: bool = False  # copied from the configuration, so that a removed witness still receives no data
    match: int = NO_INDEX  # the highest index known to be replicated and durable on the follower
    state: ProgressState = PROBE
    probe_sent: bool = False  # whether the one message that PROBE allows is unanswered
    snapshot_index: int = NO_INDEX  # index of the snapshot being sent
    sent_commit_index: int = NO_INDEX  # the highest commit index sent; a higher one is worth a heartbeat of its own
    # The value of `match`, and the time, when a heartbeat response first found unacknowledged entries. If the last
    # messages are lost, no later one provokes a rejection, so only this reveals the loss.
    stalled_match_index: int = NOT_STALLED
    stalled_since: float = 0.0
    rules: int | None = None  # the follower's `Raft.rules`, once it has answered a heartbeat

    lease: FollowerLease = field(default_factory=FollowerLease)
    idling: FollowerIdling = field(default_factory=FollowerIdling)
    round_trip: RoundTrip = field(default_factory=RoundTrip)

    @property
    def paused(self) -> bool:
        """Return whether sending entries must wait: for a probe's response, room in the window, or a snapshot."""
        if self.state is PROBE:
            return self.probe_sent
        if self.state is REPLICATE:
            return self.inflights.full
        return True

    def become_probe(self) -> None:
        """Stop pipelining, and continue after the last entry that the follower is known to have."""
        last_held = self.match
        if self.state is SNAPSHOT:  # the follower now has the entries that the snapshot covers
            last_held = max(last_held, self.snapshot_index)
        self.next = last_held + 1
        self._enter_state(PROBE)

    def become_replicate(self) -> None:
        """Start pipelining the entries after ``match``."""
        self.next = self.match + 1
        self._enter_state(REPLICATE)

    def become_snapshot(self, index: int) -> None:
        """Send no entries while the snapshot at ``index`` is transferred."""
        self._enter_state(SNAPSHOT)
        self.snapshot_index = index

    def _enter_state(self, state: ProgressState) -> None:
        """Switch to ``state``, and stop waiting for whatever the previous state has sent."""
        self.state = state
        self.probe_sent = False
        self.snapshot_index = NO_INDEX
        self.inflights.clear()

    def record_sent(self, last_index: int, count: int, size: int) -> None:
        """Record that ``count`` entries up to ``last_index`` were sent."""
        if self.state is PROBE:  # `next` stays, because the follower may reject the probe
            self.probe_sent = True
        elif count > 0:
            self.next = last_index + 1
            self.inflights.add(last_index, size)

    def acknowledge(self, index: int) -> bool:
        """Record that the follower has every entry up to ``index``. Return whether ``match`` advanced."""
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        return True

    def on_heartbeat_response(self, now: float, timeout: float) -> None:
        """Stop waiting for a lost probe, or for entries with no acknowledgment ``timeout`` seconds after it was due.

        The follower is alive, so those messages must have been lost. A single response is not enough evidence, because
        entries may have been sent after its heartbeat, and reads make heartbeats frequent. So the first response notes
        ``match`` and the time, and a later one returns to PROBE if ``match`` has not moved.
        """
        self.probe_sent = False
        has_unacknowledged_entries = self.state is REPLICATE and self.next != self.match + 1
        if not has_unacknowledged_entries:
            self.stalled_match_index = NOT_STALLED
        elif self.stalled_match_index != self.match:  # the wait has just begun, or `match` has advanced since
            self.stalled_match_index = self.match
            self.stalled_since = now
        elif now - self.stalled_since >= timeout + self.round_trip.seconds:
            self.become_probe()

    def on_rejection(self, rejected: int, next_index: int) -> bool:
        """Move ``next`` back, because the follower rejected the entries after the index ``rejected``.

        ``next_index`` is where its hint suggests to continue. Return False, and change nothing, if the rejection is
        stale.
        """
        if self.state is SNAPSHOT:
            return False
        if self.state is REPLICATE:
            if rejected <= self.match:  # the follower has acknowledged that entry since
                return False
            self.next = self.match + 1  # the logs are known to match up to here, so the hint is not needed
            return True
        answers_current_probe = rejected == self.next - 1
        if not answers_current_probe:
            return False
        # Go back by at least one entry, but never to one that is acknowledged.
        earlier_index = min(rejected, next_index)
        self.next = max(earlier_index, self.match + 1)
        self.probe_sent = False
        return True

    def check(self) -> None:
        """Verify invariant 1 and those of the window."""
        assert self.match < self.next, "1: match < next"
        self.inflights.check()
