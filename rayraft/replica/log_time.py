"""Log time: the timestamp that a leader writes into entries, which drives sessions, TTLs and timers."""

from __future__ import annotations

import os
from collections.abc import Callable

from rayraft.machine.protocol import StateMachine
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.raft.raft import Raft
from rayraft.raft.types import EntryKind
from rayraft.replica.faults.health import StateHealth

SEED_BYTES = 16


class LogTime:
    """The log time: the timestamp in milliseconds that the leader writes into entries to drive TTLs and timers.

    1. It starts at the wall-clock time at which the group was bootstrapped. After that, a wrong or jumping wall clock
       has no effect.
    2. A leader advances it by its own clock and sends it in heartbeats. The next leader continues from the last value
       it received, so a leader change loses only that heartbeat's transit time.
    3. If this node has had no heartbeat from the leader that wrote the newest time in the log, as after a restart of
       all nodes, it continues from that time. Expiry is then delayed. Nothing ever expires earlier than it should by
       the clocks that advanced log time.
    4. A halted leader, whose state lacks part of the log, does not know the log time and sends none.
    5. A query sees this node's estimate, which is never earlier than the last applied entry.
    """

    def __init__(
        self,
        raft: Raft,
        machine: StateMachine,
        health: StateHealth,
        clock: Callable[[], float],
        time_of_day: Callable[[], float],
        founded: int,
    ) -> None:
        self._raft, self._machine, self._health, self._clock = raft, machine, health, clock
        # The bootstrap time (see `cluster_creation_time`), stored next to the time in each entry.
        self.bootstrap_time = founded
        self._wall_clock = time_of_day
        self._term = 0  # the term in which the log time was ``_base_log_time``
        self._base_log_time = 0
        self._base_local_time = 0.0  # the local clock reading that corresponds to ``_base_log_time``
        self.last_query_time = 0
        self._recheck_rules_at = 0.0
        self.has_work = False  # `ScheduledCallProposer.propose` must run even without timers
        machine.queries.query_clock = self._read_for_query

    def start(self) -> None:
        """Announce the latest rules, and let time run even on a leader that has no follower to send heartbeats to."""
        self._raft.rules, self.has_work = LATEST_RULES, True

    def _read_for_query(self) -> int:
        """Return the current log time on any node. This may run off the node thread."""
        elapsed = int((self._clock() - self._base_local_time) * 1000)
        estimate = self._base_log_time and self._base_log_time + elapsed
        self.last_query_time = time = max(estimate, self._machine.time) or int(self._wall_clock() * 1000)
        self.has_work = True
        return time

    def read(self, now: float) -> int:
        """Return the timestamp for an entry proposed at local time ``now``, or 0 if this leader is halted.

        Call this only on a leader that has applied all entries of earlier terms.
        """
        if self._raft.term != self._term:
            if self._health.halted is not None:
                return 0
            self._begin_term(now)
        return self._base_log_time + int((now - self._base_local_time) * 1000)

    def batch_fields(self, now: float) -> tuple[object, ...]:
        """Return the fields that follow the requests in a `CommandBatch` for local time ``now``, without defaults."""
        # Built-in classes behave the same under all rules, which are logged only to inform the next leader.
        rules, is_user_class = self._machine.sessions.rules, self._machine.queries.guard is not None
        if rules != self._raft.rules or now >= self._recheck_rules_at or is_user_class:
            rules, self._recheck_rules_at = self.shared_rules(), now + self._raft.config.heartbeat_interval
        wall_time = 0
        if (is_archived := self._machine.archive.attachment is not None) or is_user_class:
            wall_time = int((self._wall_clock() - (self._clock() - now)) * 1000)
        triggers = self._machine.reload_triggers() if self._machine.services.shard.is_resharding else None
        if is_user_class:
            seed = os.urandom(SEED_BYTES)
            return self.bootstrap_time, True, not self._machine.is_in_memory, wall_time, rules, None, triggers, seed
        if triggers is not None:
            return self.bootstrap_time, True, not self._machine.is_in_memory, wall_time, rules, None, triggers
        if rules:
            return self.bootstrap_time, True, not self._machine.is_in_memory, wall_time, rules
        if is_archived:
            return self.bootstrap_time, True, not self._machine.is_in_memory, wall_time
        return (self.bootstrap_time, True) if self._machine.is_in_memory else (self.bootstrap_time, True, True)

    def shared_rules(self) -> int:
        """Return the newest rules that every member supports. One that has not answered supports those in the log."""
        rules, logged = self._raft.rules, self._machine.sessions.rules
        for node, progress in self._raft.progress.items():
            if node != self._raft.id:
                rules = min(rules, logged if progress.rules is None else progress.rules)
        return rules

    def are_rules_unknown(self) -> bool:
        """Return whether `shared_rules` may rise once the silent members answer."""
        others = (progress for node, progress in self._raft.progress.items() if node != self._raft.id)
        return any(progress.rules is None for progress in others)

    def _begin_term(self, now: float) -> None:
        continued = (
            self._base_log_time + int((now - self._base_local_time) * 1000)
            if self._base_log_time and self._has_latest_leader_time()
            else 0
        )
        self._term = self._raft.term
        if continued < self._machine.time or not continued:  # otherwise keep the base, to avoid rounding again
            self._base_log_time, self._base_local_time = self._machine.time or int(self._wall_clock() * 1000), now

    def _has_latest_leader_time(self) -> bool:
        """Return whether this log has no time from a leader later than the one whose heartbeat was last received.

        A later leader may have started from an earlier time, so timers set in its term would expire too early.
        """
        log = self._raft.log
        index = log.last_index()
        while (term := log.term(index)) is not None and term > self._term:
            if index < log.first_index() or log.entries(index, 0, index + 1)[0].kind is EntryKind.COMMAND:
                return False
            index -= 1
        return term == self._term

    def on_heartbeat(self, time: int) -> None:
        """Adopt the time from the leader's heartbeat, if this log is known to be a prefix of the leader's."""
        if self._raft.log.last_term() == self._raft.term:
            self._term, self._base_log_time, self._base_local_time = self._raft.term, time, self._clock()
