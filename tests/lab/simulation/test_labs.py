"""The labs of MIT's course on distributed systems, on the simulator, which checks all invariants meanwhile.

Elections, agreement, restarts and snapshots with chosen faults; then what they cost, with the labs' limits.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import msgspec
import pytest

from rayraft.lab.simulation.clients import add_client
from rayraft.lab.simulation.network import links_between
from rayraft.lab.simulation.plan import random_plan
from rayraft.lab.simulation.run import Simulation
from rayraft.machine.wire.requests import Consistency
from rayraft.raft.log import RaftLog
from rayraft.raft.progress import FollowerProgress, ProgressState
from rayraft.raft.types import AppendEntries, AppendResponse, Heartbeat, RequestVote, SnapshotMeta
from rayraft.ray.settings import Settings
from rayraft.storage.memory import MemoryLogStore

HEARTBEAT = Settings().heartbeat_interval
REQUESTS = (RequestVote, AppendEntries, Heartbeat)
Plant = Callable[[pytest.MonkeyPatch], None]


class Calm(Simulation):
    """A group with the usual settings and one client, which counts the messages between the nodes."""

    def __init__(self, nodes: int = 3, seed: int = 1, *, snapshot_entries: int = 1 << 30) -> None:
        plan = replace(
            random_plan(seed, nodes, 1e9),
            election_timeout=Settings().election_timeout,
            heartbeat_interval=HEARTBEAT,
            message_loss_probability=0.0,
            message_duplicate_probability=0.0,
            median_message_delay=0.001,
            message_delay_sigma=0.1,
            wake_latency=0.0,
            sync_latency=0.001,
            snapshot_entries=snapshot_entries,
            snapshot_trailing=0,
            clients=0,
            max_append_bytes=1 << 20,
            standby_delay=0.0,
            digest_entries=0,
            faults=(),
            admin_operations=(),
            max_clock_drift=None,
            clock_rates=(1.0, 1.0),
            witnesses=0,
            consistencies=(Consistency.LINEARIZABLE,),
            idle_after=None,
            features=frozenset(),
            session_ttl_ms=0,
            session_end_probability=0.0,
            snapshot_delay=0.0,
            commit_notice_delay=0.02,
        )
        self.sent: Counter[type] = Counter()
        self.bytes = self.refused = 0
        super().__init__(plan)
        send = self.world.network.send

        def counting(link: tuple[int, int], at: float, deliver: object, item: object) -> None:
            if min(link) > 0:
                self.sent[type(item)] += 1
                self.bytes += len(msgspec.msgpack.encode(item))
                self.refused += isinstance(item, AppendResponse) and not item.success
            send(link, at, deliver, item)  # type: ignore[arg-type]

        self.world.network.send = counting  # type: ignore[method-assign]
        self.client = add_client(self.world)
        self.client.stopped = True
        self.wait(lambda: self.leader is not None and self.client.idle)

    @property
    def requests(self) -> int:
        return sum(self.sent[kind] for kind in REQUESTS)

    @property
    def leader(self) -> int | None:
        return max(self.world.leaders, key=lambda raft: raft.term).id if self.world.leaders else None

    def rest(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def wait(self, condition: Callable[[], bool], seconds: float = 30.0) -> None:
        end = self.scheduler.now + seconds
        while not condition():
            assert self.scheduler.now < end, "it takes too long"
            self.rest(0.01)

    def work(self, requests: int) -> None:
        for _ in range(requests):
            self.client.send_command()
            self.wait(lambda: self.client.idle)

    def cut_off(self, *nodes: int) -> Callable[[], None]:
        """Cut nodes off from the others, and return what connects them again."""
        return self.world.network.cut(links_between(nodes, [node for node in self.world.nodes if node not in nodes]))

    def kill(self, *nodes: int) -> None:
        """End these processes. They start again on what their disks have kept."""
        for node in nodes:
            self.world.nodes[node].kill("crash")

    def wait_for_another(self, *old: int) -> int:
        self.wait(lambda: self.leader not in (None, *old))
        assert self.leader is not None
        return self.leader

    def agree(self) -> None:
        """Have a command answered, and applied by all nodes."""
        self.work(1)
        self.wait(self.world.converged)
        self.world.check_final_state()


# --- chosen faults ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_partitioned_leader_is_replaced_and_rejoins_without_disruption(seed: int) -> None:
    group = Calm(seed=seed)
    first = group.wait_for_another()
    connect = group.cut_off(first)
    second = group.wait_for_another(first)
    group.work(3)
    connect()
    group.agree()
    assert group.leader == second


@pytest.mark.parametrize("seed", range(3))
def test_without_a_quorum_nothing_is_committed(seed: int) -> None:
    group = Calm(5, seed)
    leader = group.wait_for_another()
    connect = group.cut_off(*[node for node in group.world.nodes if node != leader][:3])
    group.work(1)  # the three elect another one
    connect()
    group.agree()
    connects = [group.cut_off(node) for node in (1, 2, 3)]
    group.rest(2.0)
    before = group.world.invariants.highest_commit_index
    group.client.send_command()
    group.rest(3.0)
    assert not group.client.idle
    assert group.world.invariants.highest_commit_index == before
    for connect in connects:
        connect()
    group.wait(lambda: group.client.idle)
    group.agree()


@pytest.mark.parametrize("seed", range(3))
def test_acknowledged_commands_survive_repeated_crashes_and_restarts(seed: int) -> None:
    group = Calm(5, seed, snapshot_entries=10)
    for step in range(12):
        group.work(3)
        leader = group.wait_for_another()
        group.kill(*(group.world.nodes if step % 3 == 0 else [leader, leader % 5 + 1][: step % 3]))
    group.agree()


def test_follower_partitioned_for_long_catches_up_from_a_snapshot() -> None:
    group = Calm(snapshot_entries=10)
    away = group.wait_for_another() % 3 + 1
    connect = group.cut_off(away)
    group.work(40)
    connect()
    group.agree()
    assert group.world.nodes[away].snapshots_installed


# --- what it costs ----------------------------------------------------------------------------------------------------


def test_election_replication_and_idling_stay_within_their_message_budgets() -> None:
    """At most 30 requests between nodes for an election, 14 for each node for ten commands, 60 in an idle second."""
    group = Calm()
    assert 1 <= group.requests <= 30
    before = group.requests
    group.work(10)
    assert group.requests - before <= (10 + 1 + 3) * 3
    before = group.requests
    group.rest(1.0)
    assert group.requests - before <= 60


def test_each_entry_is_sent_to_each_follower_only_once() -> None:
    group = Calm()
    before = group.bytes
    group.work(50)
    leader = group.world.nodes[group.leader or 0]
    log = leader.store.entries(1, leader.store.last_index() + 1, 0)
    assert group.bytes - before < 2 * len(msgspec.msgpack.encode(log)) + 50 * 300, "with answers and heartbeats"


def test_divergent_logs_converge_after_few_rejected_appends() -> None:
    """A leader that was cut off has many entries that nobody else has. A refusal skips a whole term (§5.3)."""
    group = Calm(5)
    old = group.wait_for_another()
    group.work(5)
    connect = group.cut_off(old)
    raft, log = group.world.nodes[old].raft, group.world.nodes[old].store
    assert raft is not None
    [last] = log.entries(log.last_index(), log.last_index() + 1, 0)
    for _ in range(50):
        raft.propose([last.data])
    second = group.wait_for_another(old)
    group.work(30)
    group.kill(second)  # the next leader begins to compare where its own log ends
    group.wait_for_another(old, second)
    connect()
    group.agree()
    assert group.refused <= 20


def test_snapshots_keep_the_log_short() -> None:
    group = Calm(snapshot_entries=10)
    group.work(60)
    group.rest(1.0)
    assert max(node.store.last_index() - node.store.first_index() for node in group.world.nodes.values()) <= 20


# --- planted bugs -----------------------------------------------------------------------------------------------------


def one_step_back_at_a_time(patch: pytest.MonkeyPatch) -> None:
    """A refusal does not name the conflicting term, so the leader tries every index."""
    patch.setattr(RaftLog, "conflict_hint", lambda self, index: (0, index))


def everything_is_sent_again(patch: pytest.MonkeyPatch) -> None:
    """A leader does not remember which entries it has already sent."""
    sent = FollowerProgress.record_sent

    def mutant(self: FollowerProgress, last_index: int, count: int, size: int) -> None:
        before = self.next
        sent(self, last_index, count, size)
        if self.state is ProgressState.REPLICATE:
            self.next = before

    patch.setattr(FollowerProgress, "record_sent", mutant)


def five_times_the_heartbeats(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("tests.lab.simulation.test_labs.HEARTBEAT", HEARTBEAT / 5)


def the_log_is_never_cut(patch: pytest.MonkeyPatch) -> None:
    """A node saves snapshots, but never deletes the entries that they contain."""
    compact = MemoryLogStore.compact

    def mutant(self: MemoryLogStore, snapshot: SnapshotMeta, first_index: int) -> None:
        compact(self, snapshot, self.first_index())

    patch.setattr(MemoryLogStore, "compact", mutant)


@pytest.mark.parametrize(
    ("plant", "test"),
    [
        (one_step_back_at_a_time, test_divergent_logs_converge_after_few_rejected_appends),
        (everything_is_sent_again, test_each_entry_is_sent_to_each_follower_only_once),
        (five_times_the_heartbeats, test_election_replication_and_idling_stay_within_their_message_budgets),
        (the_log_is_never_cut, test_snapshots_keep_the_log_short),
    ],
)
def test_message_and_log_size_budget_tests_catch_each_planted_inefficiency(
    plant: Plant, test: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        test()
