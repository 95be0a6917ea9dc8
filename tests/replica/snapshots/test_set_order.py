"""A lone replica iterates over its sets as its replay will, although a snapshot changes their order."""

import io
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import rayraft
from rayraft.machine.archive_state import ArchiveSettings, Attach, Attachment, encode_control
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.types import SnapshotMeta
from rayraft.replica import Replica
from rayraft.replica.snapshots.set_order import SetSearch, holds_set
from rayraft.replica.snapshots.snapshotter import ForkSnapshotter
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.replica.support import no_pause, result_of
from tests.replica.test_agreement import Agreeing
from tests.support import until

KEPT = range(0, 1000, 37)


class Frontier:
    def __init__(self) -> None:
        self.todo: Any = []
        self.taken: list[int] = []

    @rayraft.command
    def fill(self) -> None:
        """Leave a few items in a large table. A loaded copy has a small one, and so another order."""
        self.todo = set(range(1000))
        for number in set(range(1000)).difference(KEPT):
            self.todo.remove(number)

    @rayraft.command
    def take(self) -> int:
        self.taken.append(next(iter(self.todo)))
        self.todo.remove(self.taken[-1])
        return self.taken[-1]

    @rayraft.command
    def pop(self) -> int:
        self.taken.append(self.todo.pop())
        return self.taken[-1]

    @rayraft.command
    def note(self) -> None:
        self.taken.append(0)

    @rayraft.command
    def note_later(self) -> None:
        rayraft.after(5, self.note)

    @rayraft.query
    def state(self) -> tuple[list[int], list[int]]:
        return self.taken, list(self.todo)


def take_snapshot(group: Agreeing) -> None:
    replica = group.elect()
    index = replica.raft.log.applied
    replica.snapshots.compaction.request_snapshot()
    group.until(lambda: replica.recorded_snapshot.index >= index)


def object_of(replica: Replica) -> Any:
    return replica.machine.instance.roots()[0]


def check_replay(group: Agreeing) -> None:
    taken = [group.call(method) for method in ("take", "pop", "take", "pop", "take")]
    before = group.state()
    assert before[0][-5:] == taken
    assert group.elect().recorded_snapshot.index < group.elect().machine.observer.results.latest.entry
    group.restart_all()
    assert group.state() == before
    assert not group.warnings


@pytest.mark.parametrize("members", [{"voters": (1,)}, {"voters": (1, 2), "witnesses": (2,)}], ids=["one", "witness"])
def test_replay_after_removals_and_snapshots_takes_the_same_items(members: dict[str, Any]) -> None:
    group = Agreeing(Frontier, **members)
    for _ in range(2):
        group.call("fill")
        take_snapshot(group)
    check_replay(group)


def test_commands_during_a_save_wait_once_the_set_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Agreeing(Frontier, voters=(1,))
    group.call("fill")
    replica = group.elect()
    snapshotter = group.snapshotters[1]
    poll = snapshotter.poll
    endings: list[Any] = []
    monkeypatch.setattr(snapshotter, "poll", lambda: endings.pop()() if endings else None)
    replica.snapshots.compaction.request_snapshot()
    group.until(lambda: snapshotter.busy)
    assert group.call("take") == KEPT[0]

    endings.append(poll)
    group.rest()
    assert replica.recorded_snapshot.index == 0, "a replay from that snapshot would take another item"
    answers = group.caller.submit(replica, "take")
    group.rest()
    assert not answers
    assert replica.snapshots.planned.is_awaited

    endings.append(poll)
    group.until(lambda: answers)
    assert result_of(answers) != KEPT[1]
    check_replay(group)


def test_group_that_shrinks_to_one_node_continues_from_a_new_snapshot() -> None:
    group = Agreeing(Frontier)
    group.call("fill")
    take_snapshot(group)
    leader = group.elect()
    leader.raft.propose_membership_changes([MembershipChange(ChangeKind.REMOVE, f.raft.id) for f in group.followers()])
    group.rest(1)
    check_replay(group)


def test_node_that_is_left_alone_offers_its_archive_a_snapshot_with_its_seed() -> None:
    group = Agreeing(Frontier)
    leader = group.elect()
    archiving = leader.writes.archiving
    archiving.seed_number = 7
    attachment = Attachment(ArchiveSettings("memory://", 60.0, 1 << 20, 1.0), cluster_id="", epoch=1)
    leader.submit(encode_control(Attach(attachment), 1), bool)
    group.call("note")
    position = archiving.position()
    assert position is not None
    assert position.seed_number == 1

    noted = leader.raft.log.applied
    leader.raft.propose_membership_changes([MembershipChange(ChangeKind.REMOVE, f.raft.id) for f in group.followers()])
    group.rest(2)
    position = archiving.position()
    assert position is not None
    assert position.seed_number == 7
    assert position.snapshot.index > noted
    assert leader.counters.snapshots == 1


def test_pop_takes_no_more_snapshots_once_the_group_has_shrunk_to_one_node() -> None:
    group = Agreeing(Frontier)
    group.call("fill")
    group.call("pop")
    assert group.warnings
    leader = group.elect()
    leader.raft.propose_membership_changes([MembershipChange(ChangeKind.REMOVE, f.raft.id) for f in group.followers()])
    group.rest(1)
    group.call("pop")
    check_replay(group)


def test_pop_is_stored_as_soon_as_the_group_has_grown() -> None:
    group = Agreeing(Frontier, voters=(1, 2))
    leader = group.elect()
    [follower] = group.followers()
    leader.raft.propose_membership_changes([MembershipChange(ChangeKind.ADD_LEARNER, follower.raft.id)])
    group.rest()
    group.call("fill")
    for _ in range(5):
        group.call("pop")
    assert not group.warnings
    leader.raft.propose_membership_changes([MembershipChange(ChangeKind.ADD_VOTER, follower.raft.id)])
    group.rest()
    group.call("pop")
    assert leader.recorded_snapshot.index >= leader.machine.observer.results.latest.entry


def test_pause_for_a_set_is_not_blamed_on_memory() -> None:
    group = Agreeing(Frontier, voters=(1,))
    for _ in range(2):
        group.call("fill")
        take_snapshot(group)
    assert group.elect().apply_pause.pause_count
    assert not group.elect().apply_pause.has_paused_for_memory


def test_timer_fires_once_after_a_reload() -> None:
    group = Agreeing(Frontier, voters=(1,))
    group.elect().timing.log_time.start()
    group.call("fill")
    group.call("note_later")
    take_snapshot(group)
    group.rest(6)
    assert group.state()[0] == [0]


@pytest.mark.parametrize(("voters", "method"), [((1,), "note"), ((1, 2, 3), "fill")], ids=["no set", "peers"])
def test_other_snapshots_neither_pause_nor_reload(voters: tuple[int, ...], method: str) -> None:
    group = Agreeing(Frontier, voters=voters)
    replica = group.elect()
    before = object_of(replica)
    for _ in range(2):
        group.call(method)
        take_snapshot(group)
    assert object_of(replica) is before
    assert replica.apply_pause.pause_count == 0


class Slotted:
    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value

    def __getstate__(self) -> list[Any]:
        return sorted(self.value)


@pytest.mark.parametrize("value", [set(), {"key": [(frozenset("ab"),)]}, Slotted({1}), defaultdict(set, key={1})])
def test_set_is_found_wherever_it_is(value: Any) -> None:
    assert holds_set([[value]])


@pytest.mark.parametrize(
    "hold",
    [
        lambda item: (np.array([item, None], object),),
        lambda item: np.array([(1, item)], [("number", "i8"), ("item", "O")]),
        lambda item: np.array([item, None], object).view(np.recarray),
        pytest.param(
            lambda item: pytest.importorskip("pandas").DataFrame({"tags": [item], "number": [1]}),
            marks=pytest.mark.long,
        ),
    ],
    ids=["array", "fields", "subclass", "frame"],
)
@pytest.mark.parametrize("item", [{"tag"}, {"tag": 1}], ids=["set", "dict"])
def test_set_is_found_in_an_array_of_objects(hold: Any, item: Any) -> None:
    assert holds_set([hold(item)]) is (type(item) is set)


def test_search_leaves_out_code_and_ends_in_a_cycle() -> None:
    cycle: list[Any] = [defaultdict(set), Slotted([]), io, holds_set, rayraft.DiskDict({"key": 1})]
    cycle.append(cycle)
    assert not holds_set([cycle])


def test_node_learns_what_its_forked_child_has_found(tmp_path: Path) -> None:
    machine = ReplicatedMachine(ObjectMachine(Frontier))
    machine.instance.construct()
    search = SetSearch(machine.instance.roots, machine.save)
    snapshotter = ForkSnapshotter(FileSnapshotStore(tmp_path))
    for index, todo in enumerate([{1}, [1]], 1):
        machine.instance.roots()[0].todo = todo
        snapshotter.begin(SnapshotMeta(index, 1), search.search_and_save, no_pause)
        until(snapshotter.poll)
        assert search.has_found_set is (type(todo) is set)
