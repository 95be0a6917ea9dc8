"""Scheduling full garbage collections, which pause a node for seconds if its state is large."""

import math
from collections.abc import Callable

import rayraft.replica.memory.heap as heap
from rayraft.machine.user_code import is_user_code_running
from rayraft.raft.types import Extension, NodeId
from rayraft.replica.memory.forked import ChildFailed, survives_fork
from rayraft.replica.memory.headroom import headroom
from rayraft.replica.memory.state_reader import StateReader
from rayraft.replica.replica import Replica

TICK_SECONDS = 1.0
TRIAL_INTERVAL_SECONDS = 600.0  # for a state that changes without growing
SHORT_PAUSE_SECONDS = 0.25  # disturbs clients little more than a leadership transfer
MAX_WAIT_SECONDS = 30.0  # for a grant; multiplied by the node's rank, so that nodes still take turns
BLIND_GROWTH_FACTOR = 4.0  # without a trial, each search is a pause, and most growth is live data
REQUEST, GRANT = "gc-request", "gc-grant"


class CycleCollector:
    """Frees the cycles among frozen objects (`rayraft.replica.memory.heap`).

    1. A collection is due only after a trial in a forked child has found garbage, or if the heap has grown and no trial
       is possible. It must then have grown much more, unless there is no room for the copies that a snapshot makes.
    2. A long collection needs a grant from the leader, which gives one at a time, while every voter responds. A leader
       goes last, and transfers leadership first.
    3. Memory stays bounded: a node does without a grant if it is alone, is out of memory or has waited too long.
    """

    def __init__(self, replica: Replica, record_event: Callable[[str], None]) -> None:
        self._replica, self._raft, self._record_event = replica, replica.raft, record_event
        self._trial = StateReader()
        self._deadline: float | None = None  # set while a collection is due
        self._has_grown = False  # whether growth prompted the last trial
        self._transfers = 0  # of leadership, for the collection that is due
        self._next_grant_at = self._requested_at = 0.0
        self._reset_baseline()
        replica.handlers.update({REQUEST: self._on_request, GRANT: self._on_grant})

    def _reset_baseline(self) -> None:
        self._baseline, self._baseline_index = heap.HeapSize.measure(), self._raft.log.applied
        self._next_trial_at = self._replica.clock() + TRIAL_INTERVAL_SECONDS

    def _is_periodic_trial_due(self) -> bool:
        return self._raft.log.applied != self._baseline_index and self._replica.clock() >= self._next_trial_at

    @property
    def has_work(self) -> bool:
        """Whether even an idle node needs a `tick`. Safe to read from any thread."""
        return self._trial.busy or self._deadline is not None or self._is_periodic_trial_due()

    def tick(self) -> None:
        """Call this between turns, about every `TICK_SECONDS`."""
        if is_user_code_running():
            return
        heap.collect_young()
        if self._trial.busy:
            self._poll_trial()
        elif self._deadline is None:
            self._start_trial_if_due()
        if self._deadline is not None:
            self._seek_turn(is_overdue=self._replica.clock() >= self._deadline or headroom() < 0)

    def _seek_turn(self, *, is_overdue: bool) -> None:
        raft = self._raft
        if raft.is_leader:
            is_last = self._replica.clock() > self._requested_at + 2 * TICK_SECONDS
            # One transfer now and one at the deadline, so that leadership does not bounce while no grant arrives.
            may_transfer = self._transfers < 1 + is_overdue
            if may_transfer and (is_overdue or (is_last and self._replica.is_settled and self._take_turn())):
                self._transfers += 1
                raft.transfer_to_best_follower()
        elif raft.leader and not is_overdue:
            self._send(raft.leader, REQUEST)
        if is_overdue and not raft.transferring:
            self._collect()

    def _start_trial_if_due(self) -> None:
        size, earlier = heap.HeapSize.measure(), self._baseline
        may_wait = not survives_fork() and 2 * size.resident < headroom()
        self._has_grown = size.has_outgrown(earlier, BLIND_GROWTH_FACTOR if may_wait else heap.GROWTH_FACTOR)
        if self._has_grown or self._is_periodic_trial_due():
            self._reset_baseline()
            self._trial.skips_next_fork = False  # a trial cannot run in a thread instead
            if not self._trial.try_fork(heap.trial_collection):
                self._baseline = earlier  # nothing was searched, so slow growth must add up
                if self._has_grown:
                    self._schedule(math.inf)

    def _poll_trial(self) -> None:
        try:
            if seconds := self._trial.poll():
                self._schedule(float(seconds))
        except ChildFailed:
            if self._has_grown:
                self._schedule(math.inf)

    def _schedule(self, pause: float) -> None:
        raft = self._raft
        is_short = pause <= min(SHORT_PAUSE_SECONDS, raft.config.election_timeout / 2)
        if is_short or set(raft.configuration.voters) == {raft.id}:
            self._collect()
        else:
            rank = sum(node <= raft.id for node in raft.configuration.members())
            self._requested_at = self._replica.clock()  # the followers are probably about to ask
            self._deadline, self._transfers = self._requested_at + rank * MAX_WAIT_SECONDS, 0

    def _take_turn(self) -> bool:
        raft, now = self._raft, self._replica.clock()
        raft.wake()  # an idle leader does not know who responds
        is_complete = {raft.id, *raft.responsive_peers}.issuperset(raft.configuration.voters)
        if now < self._next_grant_at or raft.transferring or not is_complete:
            return False
        self._next_grant_at = now + 2 * raft.config.election_timeout  # by then, a paused node counts as unresponsive
        return True

    def _on_request(self, message: Extension) -> None:
        self._requested_at, self._transfers = self._replica.clock(), 0
        if self._raft.is_leader and self._take_turn():
            self._send(message.src, GRANT)

    def _on_grant(self, message: Extension) -> None:
        if self._deadline is not None and (message.term, message.src) == (self._raft.term, self._raft.leader):
            self._collect()

    def _send(self, node: NodeId, kind: str) -> None:
        self._replica.transport.send([Extension(self._raft.term, self._raft.id, node, kind)])

    def _collect(self) -> None:
        began = self._replica.clock()
        heap.collect_all()
        self._deadline = None
        self._reset_baseline()
        if (seconds := self._replica.clock() - began) > SHORT_PAUSE_SECONDS:
            self._record_event(f"paused for {seconds:.1f} s to search for reference cycles")

    def check(self) -> None:
        assert self._deadline is None or not self._trial.busy, "1: a collection follows its trial"
        assert self._deadline != math.inf, "3: the wait is bounded"

    def close(self) -> None:
        self._trial.cancel()
