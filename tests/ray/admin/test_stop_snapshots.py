"""The snapshots before a stop, with real replicas whose clock moves only while the operator polls."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

import rayraft
from rayraft.errors import LostDisk
from rayraft.machine.calls import warn_once
from rayraft.raft.types import Configuration, EntryKind, NodeId
from rayraft.ray.admin import stop_snapshots
from rayraft.ray.admin.deadlines import FOREVER
from rayraft.ray.admin.stop_snapshots import IDLE_SECONDS, STALL_SECONDS, StopSnapshots
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica.faults.health import HaltReason
from tests.replica.support import Caller, Group, corrupt, no_snapshots, write

LIMIT = 10.0


class Ticking(rayraft.KeyValue):
    @rayraft.command
    def tick(self) -> None:
        rayraft.after(0.01, self.tick)

    @rayraft.command
    def locate(self) -> None:
        self.put("address", id(self))


class Operated(Group):
    """Also stands for the group's `GroupActors`."""

    name, nodes = "g", (1, 2, 3)

    def __init__(self) -> None:
        super().__init__(Ticking, digest_entries=1000)
        self.caller = Caller(self, self.elect())
        self.limit = LIMIT
        self.errors: dict[NodeId, LostDisk] = {}
        self.membership = Configuration(voters=self.nodes)
        self.meanwhile: Callable[[], object] = lambda: None
        write(self, self.caller, 2)

    def actor(self, node: NodeId) -> Any:
        loop = SimpleNamespace(run=lambda work: work(self[node]))
        return SimpleNamespace(lifecycle=SimpleNamespace(running_loop=lambda: loop))

    def _call_nodes(self, *_: Any) -> dict[NodeId, NodeReport]:
        return {
            node: NodeReport(
                node, NodeState.RUNNING, self.errors.get(node), None, 0, f"n{node}", {}, "", 0, 0, replica.status()
            )
            for node, replica in self.replicas.items()
        }

    def configuration(self) -> Configuration:
        return self.membership

    def poll(self, timeout_s: float = FOREVER, pause: float = 0.05) -> Iterator[None]:
        end = self.now + min(timeout_s, self.limit)
        while self.now < end:
            yield
            self.meanwhile()
            self.step(pause)

    def take(self, nodes: list[NodeId] | None = None, hold_s: float = 1.0) -> float:
        """Return the simulated duration."""
        began = self.now
        self.is_taken = StopSnapshots(cast("Any", self), hold_s=hold_s).take(self.limit, nodes)
        return self.now - began

    def with_nothing_to_replay(self) -> set[NodeId]:
        log = self.elect().raft.log
        entries = log.entries(log.first_index(), 1 << 30, log.last + 1)
        last = max(entry.index for entry in entries if entry.kind is EntryKind.COMMAND)
        return {node for node, replica in self.replicas.items() if replica.recorded_snapshot.index >= last}


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Operated:
    group = Operated()
    monkeypatch.setattr(stop_snapshots, "call_node", lambda node, name, *args: getattr(NodeService, name)(node, *args))
    monkeypatch.setattr(stop_snapshots, "gather", dict)
    monkeypatch.setattr(stop_snapshots, "poll", group.poll)
    monkeypatch.setattr(stop_snapshots, "time", SimpleNamespace(monotonic=lambda: group.now))
    return group


def test_no_command_or_timer_follows_the_snapshots(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    group.caller.run(group.elect(), "tick")
    group.meanwhile = lambda: group.caller.submit(group.elect(), "put", "k", 1)
    assert group.take() < 0.3
    group.rest()
    assert group.with_nothing_to_replay() == {1, 2, 3}
    assert "skipped" not in caplog.text


@pytest.mark.parametrize("limit", [LIMIT, FOREVER])
def test_slow_snapshot_is_awaited_unless_there_is_a_timeout(group: Operated, limit: float) -> None:
    group.caller.run(group.elect(), "tick")
    group.limit, done_at = limit, group.now + 2 * IDLE_SECONDS
    snapshotter = group.followers()[0].snapshots.compaction._snapshotter
    finish = snapshotter.poll
    snapshotter.poll = lambda: finish() if group.now > done_at else None  # type: ignore[method-assign]
    group.take()
    assert group.is_taken == (limit == FOREVER)
    if group.is_taken:  # the hold has lasted too
        assert group.with_nothing_to_replay() == {1, 2, 3}
        assert all(replica.snapshots.planned.is_awaited for replica in group.replicas.values())
        write(group, group.caller, 1)


def test_wait_without_a_timeout_ends_if_nothing_happens(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    group.limit, group.followers()[0].snapshots.compaction.request_snapshot = FOREVER, lambda: None  # type: ignore[method-assign]
    assert group.take() < IDLE_SECONDS + 1
    assert not group.is_taken
    assert "it makes no progress" in caplog.text


def test_stop_reports_a_warning_that_no_reply_has_carried(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    warn_once.cache_clear()
    group.elect().machine.observer.mark_nondeterministic("locate", is_certain=True)
    group.take()
    assert caplog.text.count("Ticking.locate is not deterministic") == 1


def test_stop_warns_of_replicas_that_differ(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    group.caller.run(group.elect(), "locate")
    group.take()
    assert "differs from what callers were told" in caplog.text
    assert "No data is lost" not in caplog.text


@pytest.mark.parametrize(("stopping", "is_taken"), [(None, False), ([2], False), ([1], True)])
def test_stop_warns_of_a_deleted_directory(
    group: Operated, stopping: list[NodeId] | None, is_taken: bool, caplog: pytest.LogCaptureFixture
) -> None:
    group.errors[2] = LostDisk("deleted")
    group.take(stopping)
    assert group.is_taken == is_taken
    assert ("node 2: n2 is missing" in caplog.text) != is_taken


def test_stop_warns_if_all_nodes_have_restarted_without_data(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    blank = NodeReport(1, NodeState.BLANK, None, None, 0, "n1", {}, "", 0, 0, None)
    group._call_nodes = lambda *_: {1: blank}  # type: ignore[method-assign]
    group.take()
    assert "has nodes without their data (node 1: n1 " in caplog.text
    assert "No data is lost" not in caplog.text


def test_new_leader_holds_commands_too(group: Operated) -> None:
    group.caller.run(old := group.elect(), "tick")
    group.meanwhile = lambda: old.raft.is_leader and old.raft.transfer_to_best_follower()
    group.take()
    group.rest()
    assert group.elect() is not old
    assert group.with_nothing_to_replay() == {1, 2, 3}


def test_group_resumes_if_the_stop_never_comes(group: Operated) -> None:
    group.take()
    write(group, group.caller, 1)


def test_one_follower_records_a_snapshot_under_load(group: Operated) -> None:
    node, answers = group.followers()[0].raft.id, []
    group.meanwhile = lambda: answers.append(group.caller.submit(group.elect(), "put", "k", 1))
    group.take([node], hold_s=0.0)
    assert [each for each in group.nodes if group[each].recorded_snapshot.index] == [node]
    assert all(answers)


def test_stop_without_a_quorum_does_not_wait(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    for follower in group.followers():
        group.kill(follower.raft.id)
    assert group.take() == 0
    assert "skipped (too many of its nodes are down or halted)" in caplog.text


@pytest.mark.parametrize("fault", ["down", "halted", "partitioned", "corrupt", "failing save"])
def test_faulty_node_is_skipped_by_name(group: Operated, fault: str, caplog: pytest.LogCaptureFixture) -> None:
    node, group.lose = group.followers()[0].raft.id, no_snapshots
    group.rest()
    if fault == "down":
        group.kill(node)
    elif fault == "halted":
        group[node].halt(HaltReason.DIVERGED, group[node].raft.log.applied)
    elif fault == "partitioned":
        group.cut = {node}
        write(group, group.caller, 1)
    elif fault == "corrupt":
        corrupt(group, node)
    else:
        group.snapshots[node].save = lambda *_: 1 / 0  # type: ignore[method-assign,assignment]
    assert group.take() < 0.5 + STALL_SECONDS * (fault == "partitioned")
    assert group.with_nothing_to_replay() == {1, 2, 3} - {node}
    assert f"skipped (node {node}" in caplog.text


def test_node_that_is_removed_meanwhile_causes_no_warning(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    node = group.followers()[0].raft.id
    group.kill(node)
    group.membership = Configuration(voters=tuple({*group.nodes} - {node}))
    group.take([node])
    assert group.is_taken
    assert "skipped" not in caplog.text


def test_states_without_a_majority_are_not_recorded(group: Operated, caplog: pytest.LogCaptureFixture) -> None:
    group.rest()
    for node in group.nodes:
        corrupt(group, node, value=node)
    assert group.take() < 0.5
    assert not group.with_nothing_to_replay()
    assert "no majority has confirmed" in caplog.text
