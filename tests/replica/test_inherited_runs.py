"""A coordinator on copied disks pauses its workflow runs once, before anything else is logged."""

from typing import Any

import pytest

import rayraft
from rayraft.machine.archive_state import ArchiveState, Attach, RecordCopy
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.paused_runs import PAUSE_RUNS, RESUME_RUNS, count_paused_runs
from rayraft.raft.types import NodeId
from tests.replica.support import Caller, Group, result_of


class Copyable(Group):
    copy_id = ""

    def start(self, node: NodeId, **more: Any) -> None:
        super().start(node, **more)
        self[node].writes.proposer.copy_id = self.copy_id

    def restart(self, copy_id: str) -> None:
        self.copy_id = copy_id
        for node in self.logs:
            self.kill(node)
            self.start(node)

    def paused_runs(self) -> int:
        leader = self.elect()
        self.rest()
        return count_paused_runs(leader.machine.services.owner)


def group_with_a_run(**settings: Any) -> tuple[Copyable, Caller]:
    group = Copyable(rayraft.Coordinator, **settings)
    caller = Caller(group, group.elect())
    caller.run(group.elect(), "begin_run", "order", b"code", 0.0)
    return group, caller


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
@pytest.mark.parametrize(("copy_id", "taken"), [("", "order"), ("copy", None)])
def test_worker_that_waits_for_the_first_leader_gets_no_run_from_a_copy(
    voters: tuple[NodeId, ...], copy_id: str, taken: str | None
) -> None:
    group, caller = group_with_a_run(voters=voters)
    group.restart(copy_id)
    group.lose = lambda message: bool(getattr(message, "entries", ()))  # the leader cannot commit its no-op yet
    group.until(lambda: any(each.raft.is_leader for each in group.replicas.values()))
    leader = next(each for each in group.replicas.values() if each.raft.is_leader)
    answers = caller.submit(leader, "join_run", RUNS, "m/1/a#1", "", 0.0)
    group.lose = lambda message: False
    group.until(lambda: answers)
    assert (result_of(answers) or [None])[0] == taken


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_each_copy_pauses_its_runs_once(from_snapshot: bool) -> None:
    group, caller = group_with_a_run()
    group.restart("copy")
    assert group.paused_runs() == 1
    assert caller.run(group.elect(), RESUME_RUNS, "", False, 0.0) == 1
    if from_snapshot:
        last = group.elect().raft.log.last
        group.rest()
        for replica in group.replicas.values():
            replica.snapshots.compaction.request_snapshot()
        group.until(lambda: all(each.recorded_snapshot.index >= last for each in group.replicas.values()))
    group.isolate_leader()
    assert group.paused_runs() == 0
    group.cut = set()
    group.restart("copy")
    assert group.paused_runs() == 0
    group.restart("copy of the copy")
    assert group.paused_runs() == 1


def test_next_leader_pauses_the_runs_if_the_first_pause_was_not_committed() -> None:
    group, _ = group_with_a_run()
    group.restart("copy")
    group.lose = lambda message: any(PAUSE_RUNS.encode() in entry.data for entry in getattr(message, "entries", ()))
    first = group.isolate_leader()
    group.until(lambda: first.raft.log.last > first.raft.log.commit)
    group.lose = lambda message: False
    assert group.paused_runs() == 1


def test_copy_of_another_class_logs_nothing() -> None:
    group = Copyable()
    group.restart("copy")
    leader = group.elect()
    group.rest()
    assert leader.raft.log.last == leader.raft.leading.noop_index


def test_record_of_a_copy_outlasts_a_change_of_archive() -> None:
    state = ArchiveState()
    state.apply(RecordCopy("copy"))
    state.apply(Attach(None))
    assert state.copy_id == "copy"
