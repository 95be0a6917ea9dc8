"""A leader whose disk or object stalls hands over, although it still sends heartbeats.

If it stops entirely, the others elect.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from rayraft.lab.simulation.effects import SideEffect, SideEffectTracker
from rayraft.lab.simulation.plan import Plan, random_plan
from rayraft.lab.simulation.run import Simulation
from rayraft.machine.wire.requests import Status
from rayraft.raft.leader import LeaderRole
from rayraft.raft.types import AnyMessage, Entry, Heartbeat, NodeId, RequestVote, TimeoutNow
from rayraft.replica.faults import watchdog as watchdog_module
from rayraft.replica.faults.watchdog import SlowLeaderWatchdog, StallMonitor
from rayraft.replica.replica import Replica
from rayraft.storage.memory import MemoryLogStore
from tests.replica.support import STEP, Caller, Group, status_of

TIMEOUT = 1.0  # the election timeout of the groups below
SLOW = 0.4 * TIMEOUT  # longer than a turn should take, but much shorter than the election timeout
WINDOW = 10 * TIMEOUT

# --- the count --------------------------------------------------------------------------------------------------------


def dog(*slow_turns: float) -> SlowLeaderWatchdog:
    watchdog = SlowLeaderWatchdog(slow=0.3, window=10.0)
    for ended in slow_turns:
        watchdog.record_turn(ended, 0.31)
    return watchdog


def check_threeslow_turns_within_the_window_make_unfit() -> None:
    assert not dog(1.0).is_unfit_to_lead(1.0)
    assert not dog(1.0, 2.0).is_unfit_to_lead(2.0)
    assert dog(1.0, 2.0, 3.0).is_unfit_to_lead(3.0)
    assert dog(1.0, 2.0, 11.0).is_unfit_to_lead(11.0), "just within the window"
    assert not dog(1.0, 2.0, 11.5).is_unfit_to_lead(11.5), "the first is too long ago"


def test_three_slow_event_loop_iterations_in_a_short_time_mark_the_leader_as_too_slow() -> None:
    check_threeslow_turns_within_the_window_make_unfit()


def test_watchdog_counts_only_slow_event_loop_iterations_within_its_sliding_time_window() -> None:
    watchdog = dog(1.0, 5.0)
    watchdog.record_turn(12.0, 0.5)
    assert not watchdog.is_unfit_to_lead(12.0)
    watchdog.record_turn(13.0, 0.5)
    assert watchdog.is_unfit_to_lead(13.0), "5, 12 and 13"


def test_iteration_exactly_at_the_threshold_does_not_count_as_slow() -> None:
    watchdog = dog(1.0, 2.0)
    watchdog.record_turn(3.0, 0.3)
    assert not watchdog.is_unfit_to_lead(3.0)


def test_watchdog_stops_reporting_a_node_as_too_slow_once_it_has_transferred_leadership() -> None:
    watchdog = dog(1.0, 2.0, 3.0)
    watchdog.on_leadership_transfer(3.0)
    assert not watchdog.is_unfit_to_lead(3.0)


def test_after_a_slow_leader_transfers_leadership_both_nodes_wait_before_another_transfer() -> None:
    old, new = dog(1.0, 2.0, 3.0), dog(1.0, 2.0, 3.0)
    old.on_leadership_transfer(3.0)
    new.on_became_leader(3.0, handed_over=True)
    for watchdog in (old, new):
        for second in range(4, 60):
            watchdog.record_turn(float(second), 0.5)
            assert watchdog.is_unfit_to_lead(float(second)) == (second >= 53)


def test_watchdog_ignores_slow_event_loop_iterations_from_before_the_node_became_leader() -> None:
    watchdog = dog(1.0, 2.0, 3.0)
    watchdog.on_became_leader(3.0, handed_over=False)
    assert not watchdog.is_unfit_to_lead(3.0)


# --- a group with one slow node ---------------------------------------------------------------------------------------


class SlowGroup(Group):
    """A group in which disks and objects can take time, which then passes for all nodes. It keeps all messages."""

    def __init__(self, **settings: Any) -> None:
        self.said: list[AnyMessage] = []
        super().__init__(election_timeout=TIMEOUT, **settings)

    def send(self, messages: list[AnyMessage]) -> None:
        self.said += messages
        super().send(messages)

    def heard(self, kind: type, src: NodeId) -> int:
        return sum(isinstance(message, kind) and message.src == src for message in self.said)


Stall = Callable[[SlowGroup, NodeId, float], None]


def stall_the_disk(group: SlowGroup, node: NodeId, seconds: float) -> None:
    """Let the next sync of this node take this long."""
    store: MemoryLogStore = group.logs[node]

    def sync(then: Callable[[], None] | None = None) -> None:
        del vars(store)["sync"]
        store.sync(then)
        group.now += seconds

    vars(store)["sync"] = sync


def stall_the_machine(group: SlowGroup, node: NodeId, seconds: float) -> None:
    """Let the next entry that this node applies take this long."""
    replica = group[node]
    apply = replica._apply

    def slowly(entries: list[Entry]) -> None:
        if entries:
            del vars(replica)["_apply"]
            group.now += seconds
        apply(entries)

    vars(replica)["_apply"] = slowly


STALLS = pytest.mark.parametrize("stall", [stall_the_disk, stall_the_machine])


class Slowness:
    """A group with a leader, and commands that take long on one node."""

    def __init__(self, stall: Stall, *, follower: bool = False) -> None:
        self.group = SlowGroup()
        self.leader = self.group.elect()
        self.caller = Caller(self.group, self.leader)
        self.term = self.leader.raft.term
        self.group.said.clear()
        slow = self.group.followers()[0] if follower else self.leader
        self._stall = partial(stall, self.group, slow.raft.id)

    def strike(self, count: int = 1, seconds: float = SLOW) -> None:
        """Run this many commands that take this long on the slow node, and let some time pass afterwards."""
        for _ in range(count):
            self._stall(seconds)
            answers = self.caller.submit(self.leader, "put", "x", self.caller.number)
            self.group.until(partial(len, answers))
        self.wait(20 * STEP)

    def wait(self, seconds: float) -> None:
        over = self.group.now + seconds
        self.group.until(lambda: self.group.now >= over)

    def assert_nobody_else_leads(self) -> None:
        assert self.leader.status().serves
        assert self.leader.raft.term == self.term
        assert [replica.counters.handed_over for replica in self.group.replicas.values()] == [0, 0, 0]


def check_threeslow_turns_hand_over(stall: Stall) -> None:
    scenario = Slowness(stall)
    group, old = scenario.group, scenario.leader
    scenario.strike(2)
    scenario.assert_nobody_else_leads()
    scenario.strike()
    new = group.elect()
    assert new is not old
    assert old.counters.handed_over == 1
    assert group.heard(Heartbeat, old.raft.id) >= 6, "its heartbeats went on"
    assert group.heard(TimeoutNow, old.raft.id), "leadership was transferred,"
    assert new.raft.term == scenario.term + 1, "in one election,"
    assert not any(isinstance(said, RequestVote) and said.pre_vote for said in group.said), "which no timer began"
    group.until(group.all_equal)
    assert len({replica.machine.digest() for replica in group.replicas.values()}) == 1
    assert Caller(group, new).run(new, "put", "y", 1) is None


@STALLS
def test_leader_transfers_leadership_after_three_slow_iterations(stall: Stall) -> None:
    check_threeslow_turns_hand_over(stall)


@STALLS
def test_leader_keeps_leadership_after_one_or_two_slow_iterations(stall: Stall) -> None:
    scenario = Slowness(stall)
    scenario.strike()
    scenario.assert_nobody_else_leads()
    scenario.strike()
    scenario.assert_nobody_else_leads()


@STALLS
def test_leader_keeps_leadership_when_iterations_are_below_the_threshold(stall: Stall) -> None:
    scenario = Slowness(stall)
    scenario.strike(10, seconds=0.29 * TIMEOUT)
    scenario.assert_nobody_else_leads()


@STALLS
def test_leader_keeps_leadership_when_slow_iterations_are_far_apart(stall: Stall) -> None:
    checkslow_turns_far_apart_change_nothing(stall)


def checkslow_turns_far_apart_change_nothing(stall: Stall) -> None:
    scenario = Slowness(stall)
    for _ in range(5):
        scenario.strike()
        scenario.wait(0.55 * WINDOW)  # never three within one window
        scenario.assert_nobody_else_leads()


@STALLS
def test_slow_follower_triggers_no_leadership_transfer(stall: Stall) -> None:
    scenario = Slowness(stall, follower=True)
    scenario.strike(6)
    scenario.assert_nobody_else_leads()
    assert scenario.group.heard(TimeoutNow, scenario.leader.raft.id) == 0


def test_isolated_slow_leader_steps_down_without_a_leadership_transfer() -> None:
    """No other node answers. The watchdog has no successor to name, and the leader steps down without a quorum."""
    scenario = Slowness(stall_the_disk)
    group, leader = scenario.group, scenario.leader
    scenario.strike(2)
    group.cut = {leader.raft.id}
    over = group.now + 1.2 * TIMEOUT
    group.until(lambda: group.now >= over or not leader.raft.is_leader)
    stall_the_disk(group, leader.raft.id, SLOW)
    answers = scenario.caller.submit(leader, "put", "x", 0)
    group.until(lambda: answers)
    assert status_of(answers) is Status.NOT_LEADER
    assert leader.counters.handed_over == 0


# --- a turn that does not end -----------------------------------------------------------------------------------------

STANDSTILL = 30.0


def calm(seed: int, **changes: Any) -> Plan:
    """Return a plan without faults."""
    return replace(
        random_plan(seed, 3, 60.0),
        faults=(),
        admin_operations=(),
        election_timeout=1.0,
        heartbeat_interval=0.1,
        message_loss_probability=0.0,
        message_duplicate_probability=0.0,
        median_message_delay=0.001,
        message_delay_sigma=0.2,
        sync_latency=0.001,
        max_clock_drift=None,
        **changes,
    )


def standstill(kind: SideEffect, patch: pytest.MonkeyPatch) -> None:
    """Run a whole simulation in which one effect of this kind takes the leader half a minute."""
    simulation = Simulation(calm(1, snapshot_entries=50))
    nodes, invariants, scheduler = simulation.world.nodes, simulation.world.invariants, simulation.scheduler
    scheduler.run_until(5.0)
    (old,) = [node for node in nodes.values() if node.is_leader]
    assert old.raft is not None
    term, committed = old.raft.term, invariants.highest_commit_index
    point, stalled = SideEffectTracker.fault_point, False

    def stall(self: SideEffectTracker, effect: SideEffect) -> None:
        nonlocal stalled
        point(self, effect)
        if self is old.effects and effect is kind and not stalled:
            stalled = True
            self.iteration_seconds += STANDSTILL

    patch.setattr(SideEffectTracker, "fault_point", stall)
    scheduler.run_until(15.0)
    assert stalled
    (new,) = [node for node in nodes.values() if node.is_leader and node is not old]
    assert new.raft is not None
    assert new.raft.term > term, "the others have elected one of them,"
    assert invariants.highest_commit_index > committed + 5, "and serve,"
    assert old.raft.is_leader, "while the one who sleeps takes itself for the leader"
    scheduler.run_until(5.0 + STANDSTILL + 2.0)
    assert not old.raft.is_leader, "it steps down as it wakes"
    assert old.raft.leader == new.id
    assert new.is_leader, "and disturbs nobody"
    simulation.run()  # to the end: all have applied the same, and the clients' history is linearizable


@pytest.mark.long
@pytest.mark.parametrize("kind", [SideEffect.LOG_SYNC, SideEffect.APPLY_ENTRY])
def test_hung_leader_is_replaced_and_steps_down_when_it_resumes(
    kind: SideEffect, monkeypatch: pytest.MonkeyPatch
) -> None:
    standstill(kind, monkeypatch)


# --- a busy machine, where all nodes are slow -------------------------------------------------------------------------


def check_leadership_is_not_passed_on_and_on() -> None:
    """The leader is killed while every disk takes 0.2 s, and each turn needs one or two syncs."""
    leaders = 0
    for seed in (1, 4):
        busy = replace(
            calm(seed, snapshot_entries=100_000, clients=5, max_requests_in_flight=6, think_time=0.01), sync_latency=0.2
        )
        simulation = Simulation(busy)
        nodes, scheduler = simulation.world.nodes, simulation.scheduler
        scheduler.run_until(5.0)
        old = next(node for node in nodes.values() if node.is_leader)
        before = len(simulation.world.invariants.leader_by_term)
        old.kill("an operator's kill")
        for node in nodes.values():
            scheduler.after(0.01, partial(node.report_peer_down, old.id))
        scheduler.run_until(35.0)
        leaders += len(simulation.world.invariants.leader_by_term) - before
    assert leaders <= 4


@pytest.mark.long
def test_leadership_does_not_flap_when_all_nodes_are_slow() -> None:
    check_leadership_is_not_passed_on_and_on()


# --- the same checks were seen to fail --------------------------------------------------------------------------------


@STALLS
def test_planted_disabled_watchdog_is_caught(stall: Stall, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StallMonitor, "end_turn", lambda self, was_leader: None)
    with pytest.raises(AssertionError):
        check_threeslow_turns_hand_over(stall)


def test_planted_watchdog_without_backoff_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog_module, "LEADERSHIP_TRANSFER_BACKOFF_WINDOWS", 0)
    with pytest.raises(AssertionError):
        check_leadership_is_not_passed_on_and_on()


def test_planted_bug_timing_an_event_loop_iteration_before_its_work_is_done_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Every turn looks fast before the disk and the object have done their work."""
    turn = Replica.turn

    def mutant(self: Replica, now: float) -> None:
        self._turn_clock.turn_start = max(self._turn_clock.turn_start, now)
        self.writes.stall_monitor.end_turn(was_leader=self._was_leader)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(StallMonitor, "end_turn", lambda self, was_leader: None)
            turn(self, now)

    monkeypatch.setattr(Replica, "turn", mutant)
    with pytest.raises(AssertionError):
        check_threeslow_turns_hand_over(stall_the_disk)


def test_planted_watchdog_that_never_expires_slow_iterations_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        SlowLeaderWatchdog, "is_unfit_to_lead", lambda self, now: len(self.slow_turns) >= self._max_slow_turns
    )
    with pytest.raises(AssertionError):
        check_threeslow_turns_within_the_window_make_unfit()
    with pytest.raises(AssertionError):
        checkslow_turns_far_apart_change_nothing(stall_the_disk)


def test_planted_step_down_without_a_leadership_transfer_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader steps down without a successor, so the others wait for their election timers."""

    def step_down(self: StallMonitor, *, was_leader: bool) -> None:
        now = self._turn_clock.read()
        self._watchdog.record_turn(now, now - self._turn_clock.turn_start)
        if self._raft.is_leader and self._watchdog.is_unfit_to_lead(now):
            self._watchdog.on_leadership_transfer(now)
            self._counters.handed_over += 1
            self._raft.become_follower(self._raft.term, 0)

    monkeypatch.setattr(StallMonitor, "end_turn", step_down)
    with pytest.raises(AssertionError):
        check_threeslow_turns_hand_over(stall_the_disk)


def test_planted_deposed_leader_that_never_steps_down_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """When it wakes, it goes on with its old term. It ignores the others, and that nobody answers it."""
    step = Replica.receive
    awake: set[NodeId] = set()

    def deaf(self: Replica, message: AnyMessage) -> None:
        if self.raft.is_leader and message.term > self.raft.term:
            awake.add(self.raft.id)
            return
        step(self, message)

    monkeypatch.setattr(Replica, "receive", deaf)
    monkeypatch.setattr(LeaderRole, "_quorum_active", lambda self: True)
    with pytest.raises(AssertionError):
        standstill(SideEffect.LOG_SYNC, monkeypatch)
    assert awake
