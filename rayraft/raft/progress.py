"""The leader's view of each follower: what it holds, and how much may be sent to it now."""

from __future__ import annotations

import enum
from collections import deque
from dataclasses import dataclass

from rayraft.raft.lease import NEVER
from rayraft.raft.types import NodeId


class ProgressState(enum.Enum):
    PROBE = "probe"  # the follower's log is not known to match: one message at a time
    REPLICATE = "replicate"  # it matches: entries are pipelined, several messages in flight
    SNAPSHOT = "snapshot"  # its next entry is compacted away: a snapshot is under way


PROBE, REPLICATE, SNAPSHOT = ProgressState  # looking up a member of an enum class costs a call in Python 3.11


class Inflights:
    """The messages that were sent and are not confirmed yet, in order; their number and bytes are bounded.

    1. At most ``max_messages`` are open, and a new one is allowed only while fewer than ``max_bytes`` are open.
    2. Last indexes ascend, so an answer for an index frees every message up to it, and a lost answer leaks nothing.
    """

    __slots__ = ("_bytes", "_max_bytes", "_max_messages", "_open", "full")

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._open: deque[tuple[int, int]] = deque()
        self._bytes = 0
        self.full = False  # whether no new one is allowed

    def __len__(self) -> int:
        return len(self._open)

    def add(self, last_index: int, size: int) -> None:
        self._open.append((last_index, size))
        self._bytes += size
        self.full = len(self._open) >= self._max_messages or self._bytes >= self._max_bytes

    def free_to(self, index: int) -> None:
        """Free every message up to ``index``, because an answer confirmed them."""
        opened = self._open
        while opened and opened[0][0] <= index:
            self._bytes -= opened.popleft()[1]
        self.full = len(opened) >= self._max_messages or self._bytes >= self._max_bytes

    def clear(self) -> None:
        self._open.clear()
        self._bytes = 0
        self.full = False

    def check(self) -> None:
        indexes = [index for index, _ in self._open]
        assert indexes == sorted(indexes), "2: ascending"
        assert self._bytes == sum(size for _, size in self._open), "1: bytes are counted"
        assert len(self._open) <= self._max_messages, "1: bounded in messages"


@dataclass(slots=True, eq=False)
class FollowerProgress:
    """The leader's view of one follower.

    1. ``match < next``; ``match`` never goes back within a term.
    2. PROBE sends at most one message until the follower answers it, or a heartbeat.
    3. REPLICATE advances ``next`` when it sends. A refusal or a lost message leads back to PROBE, after ``match``.
    4. SNAPSHOT sends no entries; it ends when the follower acknowledges the snapshot, or when sending it failed.
    """

    node: NodeId
    next: int  # the first entry that was not sent yet
    inflights: Inflights
    last_response: float  # in the future while it may be silent, because there is nothing to do
    witness: bool = False  # it stays one, also after its removal
    match: int = 0  # up to here its log is known to be the leader's, and durable
    state: ProgressState = PROBE
    probe_sent: bool = False
    snapshot_index: int = 0  # of the snapshot that is under way
    commit_sent: int = 0  # the highest commit index that it was told
    acked_read: int = 0  # the newest read round this follower has confirmed
    confirmed_at: float = NEVER  # when the newest heartbeat it has answered was sent (leader's clock)
    stamp: float = 0.0  # the follower's clock in its newest answer
    quiesced_since: float = 0.0  # stamp of the newest heartbeat after which it has agreed to a longer silence
    # `match` when a heartbeat answer first found sent entries that are not confirmed (-1: there were none), and when
    stalled_at: int = -1
    stalled_since: float = 0.0

    @property
    def paused(self) -> bool:
        """Return whether no entries may be sent now."""
        if self.state is PROBE:
            return self.probe_sent
        if self.state is REPLICATE:
            return self.inflights.full
        return True

    def become_probe(self) -> None:
        # After a snapshot the follower holds at least what the snapshot held.
        after_snapshot = self.snapshot_index + 1 if self.state is SNAPSHOT else 0
        self.next = max(self.match + 1, after_snapshot)
        self._enter(PROBE)

    def become_replicate(self) -> None:
        self.next = self.match + 1
        self._enter(REPLICATE)

    def become_snapshot(self, index: int) -> None:
        self._enter(SNAPSHOT)
        self.snapshot_index = index

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.snapshot_index = 0
        self.inflights.clear()

    def sent(self, last_index: int, count: int, size: int) -> None:
        """Note that ``count`` entries up to ``last_index`` were sent."""
        if self.state is PROBE:
            self.probe_sent = True
        elif count:
            self.next = last_index + 1
            self.inflights.add(last_index, size)

    def acknowledge(self, index: int) -> bool:
        """Note that the follower holds everything up to ``index``; return whether that is news."""
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        return True

    def heartbeat_answered(self, now: float, patience: float) -> None:
        """Stop waiting for a lost probe, or for entries of which none was confirmed for ``patience`` seconds.

        The follower is alive, so they were lost. One answer alone says nothing about entries that were sent after its
        heartbeat, and reads make answers frequent.
        """
        self.probe_sent = False
        if self.state is not REPLICATE or self.next == self.match + 1:
            self.stalled_at = -1
        elif self.stalled_at != self.match:
            self.stalled_at, self.stalled_since = self.match, now
        elif now - self.stalled_since >= patience:
            self.become_probe()

    def refuse(self, rejected: int, next_index: int) -> bool:
        """Note that the follower refused entries after ``rejected``; return False if the refusal is out of date."""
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
