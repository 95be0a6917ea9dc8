"""Has a leader log the calls that are due: those that commands have ordered with `rayraft.after` and `after_end`."""

from __future__ import annotations

from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import CommandBatch, encode_batch, encode_due
from rayraft.machine.timers import Timers
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.replica.liveness import Liveness
from rayraft.replica.logtime import LogTime

KEPT_SECONDS = 10.0  # a restart of all nodes sets the log's time back by no more than this while calls are to come


class DueCalls:
    """The leader's part in calls that are made later.

    1. A call is made by an entry of the log, so on every node at the same place, and by no entry of a deposed leader.
    2. One such entry is under way at a time.
    3. The command that orders a call at the end of a process may come after the news of that end.
    """

    __slots__ = (
        "_entry",
        "_founded",
        "_liveness",
        "_log_time",
        "_machine",
        "_nothing_at",
        "_raft",
        "next_look",
        "timers",
    )

    def __init__(
        self, raft: Raft, machine: ReplicatedMachine, log_time: LogTime, founded: int, living: Liveness
    ) -> None:
        self._raft = raft
        self._machine = machine
        self.timers = None if machine.services is None else machine.services.timers
        self._log_time = log_time
        self._founded = founded
        self._entry = 0  # the last one of this kind
        self._liveness = living
        self._nothing_at = (0, 0)  # `Timers.orders` and `Liveness.news` when nothing was due
        self.next_look = FOREVER

    @property
    def awaited(self) -> list[str]:
        """The processes at whose end a call is to be made, as far as these are not known to be over."""
        return [] if self.timers is None else [one for one in self.timers.ends if one not in self._liveness.over]

    def awaits(self, process: str) -> bool:
        """Return whether a call is to be made at the end of this process."""
        return self.timers is not None and process in self.timers.ends

    def propose_due(self, now: float, *, may_propose: bool) -> None:
        """Log what is due at ``now``, and note when to look again."""
        self.next_look = FOREVER  # a leader has a turn at each heartbeat anyway
        timers = self.timers
        if not may_propose or timers is None or not timers.waiting:
            return
        if self._raft.log.applied < self._entry <= self._raft.log.last_index():
            return
        if timers.ends:
            self._liveness.tick(self._raft.term, now)
        newest = self._machine.time
        time = self._log_time.read(now)
        numbers = self._of_ended(timers)
        if (next_due := timers.next_due) is not None:
            due = min(next_due, newest + int(KEPT_SECONDS * 1000))
            if time >= due:
                numbers += timers.due(time)
            elif not numbers:
                self.next_look = now + (due - time) / 1000
                return
        elif not numbers:
            return
        calls = list(map(self._machine.call_due, numbers))
        batch = CommandBatch(time, [encode_due(calls)] if calls else [], self._founded, opened=True)
        self._entry = self._raft.propose([encode_batch(batch)])

    def _of_ended(self, timers: Timers) -> list[int]:
        over = self._liveness.over
        present = timers.orders, self._liveness.news
        if not timers.ends or not over or present == self._nothing_at:
            return []
        found = timers.due_at_end(over)
        if not found:
            self._nothing_at = present
        return found
