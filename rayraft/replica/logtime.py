"""The time that a leader writes into the log: sessions, times to live and later calls go by it."""

from __future__ import annotations

from collections.abc import Callable

from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.raft import Raft
from rayraft.raft.types import EntryKind
from rayraft.replica.health import StateHealth


class LogTime:
    """The log's time, in ms.

    1. It begins with the time of day at which the group was founded. A time of day that is wrong or jumps changes
       nothing.
    2. A leader carries it on by its own clock, and its heartbeats tell it. The next leader goes on from the last one
       that it heard, by its own clock. So a change of leader loses only what that heartbeat took to arrive.
    3. It goes on from the newest time in the log if this node has not heard who wrote that, as after a restart of all
       nodes. Then what ends by the log's time lives longer. It never lives shorter than by the clocks that carried it.
    4. A halted leader, whose state lacks a part of the log, does not know that time, and tells none.
    """

    def __init__(
        self,
        raft: Raft,
        machine: ReplicatedMachine,
        health: StateHealth,
        clock: Callable[[], float],
        time_of_day: Callable[[], float],
        founded: int,
    ) -> None:
        self._raft, self._machine, self._health, self._clock = raft, machine, health, clock
        self.founded = founded  # see `founded_at`; it stands beside the time in each entry
        self._time_of_day = time_of_day
        self._term = 0  # the leadership, of this node or another one, in which the time was ``_time`` ...
        self._time = 0
        self._at = 0.0  # ... at this moment of the node's clock

    def read(self, now: float) -> int:
        """Return the time at ``now`` of this node's clock, or 0 (4). Call this only on a leader that serves."""
        if self._raft.term != self._term:
            if self._health.halted is not None:
                return 0
            self._begin(now)
        return self._time + int((now - self._at) * 1000)

    def _begin(self, now: float) -> None:
        going_on = self._time + int((now - self._at) * 1000) if self._time and self._knows_the_newest() else 0
        self._term = self._raft.term
        if going_on < self._machine.time or not going_on:  # else it goes on, without being rounded once more
            self._time, self._at = self._machine.time or int(self._time_of_day() * 1000), now

    def _knows_the_newest(self) -> bool:
        """Return whether no later leader than the one that was heard last has written a time into this log.

        A later one may have begun with an earlier time, so that what was ordered in its term would end too early.
        """
        log = self._raft.log
        index = log.last_index()
        while (term := log.term(index)) is not None and term > self._term:
            if index < log.first_index() or log.entries(index, 0, index + 1)[0].kind is EntryKind.COMMAND:
                return False
            index -= 1
        return term == self._term

    def on_heartbeat(self, time: int) -> None:
        """Note the time that the leader's heartbeat tells, if this log is known to be a part of the leader's."""
        if self._raft.log.last_term() == self._raft.term:
            self._term, self._time, self._at = self._raft.term, time, self._clock()
