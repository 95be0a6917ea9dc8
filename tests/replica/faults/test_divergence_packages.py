"""States are compared across package versions, unless they hold objects of a package that differs."""

from typing import Any

import numpy as np
import pytest

import rayraft
from rayraft.machine.checks.packages import PYTHON, InstalledPackages
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NodeId
from tests.replica.faults.test_loaded_digests import Indexed
from tests.replica.faults.test_replayed_digests import OUTSIDE, Notes, outside, restart_and_await_refusal  # noqa: F401
from tests.replica.support import compare
from tests.replica.test_agreement import Agreeing, object_of, refusals

VERSIONS = {PYTHON: "3.14", "numpy": "1", "vat": "1"}


class Hidden:
    def __init__(self, array: Any) -> None:
        self.array = array

    def __getstate__(self) -> list[float]:
        return list(self.array.tolist())

    def __setstate__(self, numbers: list[float]) -> None:
        self.array = np.array(numbers)


class Invoices(Notes):
    @rayraft.command
    def keep(self, kind: str) -> None:
        array = np.zeros(2)
        self.kept = {"plain": 1, "array": array, "hidden": Hidden(array), "row": rayraft.DiskDict({"key": array})}[kind]


class Upgraded(Agreeing):
    """Has one note in its snapshots, and another one and a verdict in the log after them."""

    def __init__(self, cls: type, kind: str = "", **shape: Any) -> None:
        self.versions = VERSIONS  # of the nodes that start from now on
        super().__init__(cls, **shape)
        if kind:
            self.call("keep", kind)
        self.call("note")
        self.rest()
        for replica in self.replicas.values():
            replica.snapshots.compaction.request_snapshot()
        self.rest(1.0)
        self.call("note")
        compare(self)
        self.rest()

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = super(Agreeing, self).make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages(self.versions))
        return machine

    def upgrade_follower(self, package: str) -> NodeId:
        node = self.followers()[0].raft.id
        self.kill(node)
        self.versions = VERSIONS | {package: "2"}
        self.start(node)
        self.rest(1.0)
        return node


@pytest.mark.parametrize(
    ("kind", "package", "is_compared"),
    [
        ("plain", "vat", True),
        ("plain", "added", True),
        ("array", "vat", True),
        ("plain", "numpy", True),
        ("array", "numpy", False),
        ("hidden", "numpy", False),
        ("row", "numpy", False),
        ("plain", PYTHON, False),
    ],
)
def test_only_packages_in_the_state_excuse_a_difference(kind: str, package: str, is_compared: bool) -> None:
    group = Upgraded(Invoices, kind, replay_check="outcomes")
    node = group.upgrade_follower(package)
    assert not group[node].counters.rebuilt
    object_of(group[node]).notes[0] = "other"
    compare(group)
    group.rest(3.0)
    assert object_of(group[node]).notes[0] == ("first" if is_compared else "other")


def test_replay_with_an_unused_package_is_compared_with_the_log() -> None:
    group = Upgraded(Notes, voters=(1,))
    group.versions = VERSIONS | {"vat": "2"}
    OUTSIDE["value"] = "second"
    assert "leaves another state" in restart_and_await_refusal(group)


@pytest.mark.parametrize("cls", [Notes, Indexed])
def test_healthy_nodes_with_another_package_are_neither_rebuilt_nor_refused(cls: type) -> None:
    group = Upgraded(cls)
    node = group.upgrade_follower("vat")
    group.call("note")
    compare(group)
    group.rest(1.0)
    assert not group[node].counters.rebuilt
    group.restart_all()
    assert group.state() == ["first"] * 3
    assert not refusals(group)
    assert not any(replica.counters.rebuilt for replica in group.replicas.values())
