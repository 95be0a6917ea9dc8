"""An object whose hash changes when it is loaded is no divergence, and does not make a replay fail."""

import io
from itertools import count
from typing import Any

import pytest

import rayraft
from rayraft.machine.hashing.tags import OMITTED, RELOADED
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from tests.machine.support import run, saved
from tests.replica.faults.test_replayed_digests import (
    OUTSIDE,
    SHAPES,
    Notes,
    full_nodes,
    outside,  # noqa: F401  # a fixture
    restart_and_await_refusal,
    with_logged_digest,
)
from tests.replica.support import compare
from tests.replica.test_agreement import object_of, refusals

ADDRESSES = count(1)


class Index:
    """Like a tree of scikit-learn or a quantity of Pint, it is loaded in another form than it was built in."""

    def __init__(self) -> None:
        self.form: Any = "built"

    def __getstate__(self) -> Any:
        return [self.form]

    def __setstate__(self, state: Any) -> None:
        self.form = "loaded"


class AddressedIndex(Index):
    """Like a tree of SciPy, it is loaded in another form each time."""

    def __setstate__(self, state: Any) -> None:
        self.form = next(ADDRESSES)


class StableIndex(Index):
    def __setstate__(self, state: Any) -> None:
        [self.form] = state


class Indexed(Notes):
    index_class = Index

    @rayraft.command
    def note(self) -> None:
        super().note()
        self.index = getattr(self, "index", None) or self.index_class()


class AddressedIndexed(Indexed):
    index_class = AddressedIndex


class StableIndexed(Indexed):
    index_class = StableIndex


class DiskIndexed(Indexed):
    def __init__(self) -> None:
        super().__init__()
        self.rows = rayraft.DiskDict()

    @rayraft.command
    def note(self) -> None:
        super().note()
        self.rows[str(len(self.notes))] = 1


class StableDiskIndexed(DiskIndexed):
    index_class = StableIndex


@SHAPES
@pytest.mark.parametrize("cls", [Indexed, AddressedIndexed, DiskIndexed])
def test_group_restarts_again_and_again(cls: type, shape: dict[str, Any]) -> None:
    group = with_logged_digest(cls, **shape)
    for notes in range(2, 5):
        group.restart_all()
        assert group.state() == ["first"] * notes
        group.call("note")
        compare(group)
        group.rest()
    assert not refusals(group)
    assert not any(group[node].counters.rebuilt for node in full_nodes(group))


@pytest.mark.parametrize(("cls", "mark"), [(Indexed, RELOADED), (AddressedIndexed, OMITTED)])
def test_restarted_follower_is_not_rebuilt_and_still_records_snapshots(cls: type, mark: str) -> None:
    group = with_logged_digest(cls)
    node = group.followers()[0].raft.id
    group.kill(node)
    group.start(node)
    recorded = group[node].recorded_snapshot.index
    for _ in range(3):
        group.call("note")
        compare(group)
    group[node].snapshots.compaction.request_snapshot()
    group.rest(1.0)
    compare(group)
    group.rest(1.0)
    assert mark in group[node].machine.digests.comparison_tag
    assert not group[node].counters.rebuilt
    assert object_of(group[node]).notes == ["first"] * 5
    assert group[node].recorded_snapshot.index > recorded
    divergences = [replica.checks.divergence_check.divergence for replica in group.replicas.values()]
    assert all(each is None or each.over for each in divergences)


@SHAPES
@pytest.mark.parametrize("cls", [StableIndexed, StableDiskIndexed])
def test_other_state_is_still_refused_if_loading_keeps_the_hash(cls: type, shape: dict[str, Any]) -> None:
    group = with_logged_digest(cls, **shape)
    OUTSIDE["value"] = "second"
    assert "leaves another state" in restart_and_await_refusal(group)


@pytest.mark.parametrize(("cls", "has_hash"), [(Notes, False), (Indexed, True)])
def test_only_a_state_with_pickling_hooks_is_hashed_for_its_snapshot(cls: type, has_hash: bool) -> None:
    machine = ReplicatedMachine(ObjectMachine(cls))
    run(machine.machine, "note")
    stream = io.BytesIO(saved(machine))
    ReplicatedMachine(ObjectMachine(cls)).restore(stream)
    assert bool(stream.read()) is has_hash
