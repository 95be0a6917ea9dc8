"""Proposes the calls scheduled with `rayraft.after` and `rayraft.on_process_exit` when they fall due."""

from rayraft.machine.api.timers import Timers
from rayraft.machine.disk.rows import RowFault
from rayraft.machine.wire.requests import encode_timer_request, encode_trimmed_batch
from rayraft.raft.reads import FOREVER
from rayraft.replica.client_liveness import Liveness
from rayraft.replica.faults.replay_check import ReplayCheck
from rayraft.replica.log_time import LogTime
from rayraft.replica.shared import Shared

# While timers are pending or the leader's queries read it, a restart of all nodes sets log time back by at most
# this much.
LOG_TIME_CHECKPOINT_SECONDS = 10.0


class ScheduledCallProposer:
    """Proposes log entries on the leader for timers and process-exit callbacks when they are due.

    1. A call is made by a log entry, so it runs at the same index on every node, and never from a deposed leader's
       entry.
    2. At most one such entry is in flight.
    3. The command that schedules a call for a process's exit may arrive after the exit was reported.
    """

    def __init__(self, shared: Shared, log_time: LogTime, liveness: Liveness, replay_check: ReplayCheck) -> None:
        self._raft = shared.raft
        self._services = shared.machine.services
        self._sessions = shared.machine.sessions
        self._timer_calls = shared.machine.timer_calls
        self._clock = shared.turn_clock
        self._log_time = log_time
        self._liveness = liveness
        self._replay_check = replay_check
        self.timers = self._services.timers
        self._last_proposed_index = 0  # index of the last entry proposed here
        # `Timers.process_generation` and `Liveness.death_count` at the last check that found nothing due.
        self._last_exit_callback_check = (0, 0)
        self.next_proposal_at = FOREVER  # when to call `propose` again

    @property
    def awaited_processes(self) -> list[str]:
        """The processes that have an exit callback and are not known to be dead."""
        return [one for one in self.timers.awaited_processes if one not in self._liveness.dead_processes]

    def record_keepalive(self, process: str, *, polling: bool) -> None:
        """Record a keepalive from ``process``. ``polling`` is whether it came with a long poll."""
        self._liveness.tick(self._raft.term, self._clock.read())
        self._liveness.record_keepalive(process, awaited=process in self.timers.awaited_processes, polling=polling)

    def propose(self) -> None:
        """Propose the calls that are due, or set ``next_proposal_at``. Call this only on a leader that may propose.

        Raises a StorageError if timers on disk cannot be read.
        """
        try:
            self._propose()
        except RowFault:
            self._services.rows.raise_fault()

    def _propose(self) -> None:
        raft, now, timers = self._raft, self._clock.turn_start, self.timers
        if raft.log.applied < self._last_proposed_index <= raft.log.last:
            return
        if timers.awaited_processes:
            self._liveness.tick(raft.term, now)
        time = self._log_time.read(now)
        self._log_time.has_work = False
        checkpoint = self._sessions.time + int(LOG_TIME_CHECKPOINT_SECONDS * 1000)
        numbers = self._due_exit_callbacks(timers)
        if (next_due := timers.next_due_time) is not None:
            due = min(next_due, checkpoint)
            if time >= due:
                numbers += timers.due_timer_ids(time)
            elif not numbers:
                self.next_proposal_at = now + (due - time) / 1000
                return
        elif not numbers and self._log_time.last_query_time < checkpoint:
            return
        calls = list(map(self._timer_calls.encode, numbers))
        # Otherwise a call that only this node cannot read would be refused on all of them.
        self._services.rows.raise_fault()
        requests = [encode_timer_request(calls)] if calls else []
        batch = self._log_time.new_batch(now, requests, self._replay_check.take_record())
        self._last_proposed_index = raft.propose([encode_trimmed_batch(batch)])

    def _due_exit_callbacks(self, timers: Timers) -> list[int]:
        """Return the timers that wait for a dead process. Search only after a new such timer or a new death."""
        dead = self._liveness.dead_processes
        counts = timers.process_generation, self._liveness.death_count
        if not timers.awaited_processes or not dead or counts == self._last_exit_callback_check:
            return []
        due = timers.timer_ids_for_exited_processes(dead)
        if not due:
            self._last_exit_callback_check = counts
        return due
