"""Digests of enums that earlier versions computed by name halt no node, and real divergence is still detected."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

import rayraft
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.disk import tables
from rayraft.machine.hashing.state_digests import StateDigests
from rayraft.machine.hashing.tags import FOREIGN_ROWS
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NodeId
from rayraft.replica.log_time import LogTime
from tests.machine.disk.support import on_engine
from tests.machine.enums import VALUE, Color, hash_as_1_1_0
from tests.machine.support import run
from tests.replica.faults.test_divergence_versions import OLD, Rows, Store, reloaded
from tests.replica.support import NODES, Caller, Group, compare, data_of

# A `KeyValue` holds live enum members if an older client has put them. Its digests have no tag.
classes = pytest.mark.parametrize("cls", [Store, rayraft.KeyValue])


@contextmanager
def version_1_1_0(*, by_name: bool = True) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        hash_as_1_1_0(patch, by_name=by_name)
        yield


class OldDigests(StateDigests):
    """rayraft 1.1.0 on Python 3.11.2."""

    @property
    def tag(self) -> str:
        return "" if self._inputs.environment is None else f"2:{self._inputs.environment.id:x}"

    def for_comparison(self) -> bytes:
        with version_1_1_0():
            return self.with_sessions(self.of_object()) + b"\0"


class OldMachine(ReplicatedMachine):
    def __init__(self, machine: ObjectMachine) -> None:
        super().__init__(machine)
        self.digests = OldDigests(machine, self.sessions, self.inputs)


def write_oldest_rules(log_time: LogTime) -> None:
    new_batch = log_time.new_batch
    vars(log_time)["new_batch"] = lambda *args: replace(new_batch(*args), rules=0, hashes_linearly=False)


class UpgradedGroup(Group):
    """Has compared a state with enums on old nodes."""

    def __init__(self, cls: type) -> None:
        self.upgraded: set[NodeId] = set()
        super().__init__(cls, digest_entries=1000)
        Caller(self, self.elect()).run(self.elect(), "put", "key", VALUE)
        self.check_agreement()

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = (ReplicatedMachine if node in self.upgraded else OldMachine)(ObjectMachine(self.machine))
        machine.record_outcomes(lambda: OLD)
        return machine

    def start(self, node: NodeId, **more: Any) -> None:
        super().start(node, **more)
        if node not in self.upgraded:
            write_oldest_rules(self[node].timing.log_time)

    def upgrade(self) -> None:
        """Restart all nodes at once, because a peer that is so old is not served."""
        self.upgraded.update(NODES)
        for node in NODES:
            self.start(node)

    def check_agreement(self) -> None:
        self.until(
            lambda: all(each.raft.log.applied == self.elect().raft.log.commit for each in self.replicas.values())
        )
        self.rest()
        compare(self)
        self.rest()
        assert not any(each.halted or each.status().divergence for each in self.replicas.values())


@classes
def test_logged_digests_halt_no_node(cls: type) -> None:
    group = UpgradedGroup(cls)
    group.upgrade()
    group.check_agreement()


@classes
def test_upgraded_group_halts_no_node_under_new_rules_and_keeps_detecting_divergence(cls: type) -> None:
    group = UpgradedGroup(cls)
    group.upgrade()
    Caller(group, group.elect()).run(group.elect(), "put", "other", VALUE)
    for node in NODES:  # the first one replays the old log, and the others load a snapshot
        group.start(node)
        group.check_agreement()
        for replica in group.replicas.values():
            replica.snapshots.compaction.request_snapshot()
        index = group.elect().raft.log.applied
        group.until(lambda index=index: all(each.recorded_snapshot.index >= index for each in group.replicas.values()))
    follower = group.followers()[0]
    data_of(follower)["key"] = Color.GREEN
    compare(group)
    group.until(lambda: data_of(follower)["key"] == VALUE)


def upgraded_rows(before: Any, after: Any, *, by_name: bool) -> ReplicatedMachine:
    """Return a node that has loaded an old snapshot with the rows ``before``, and has then put those ``after``."""
    old = OldMachine(on_engine(Rows))
    old.inputs.environment = OLD
    with version_1_1_0(by_name=by_name):
        for key, value in before.items():
            run(old.machine, "put", key, value)
    machine = reloaded(old, OLD)
    for key, value in after.items():
        run(machine.machine, "put", key, value)
    return machine


A, B = {"a": Color.RED}, {"b": [Color.GREEN]}


def test_rows_hashed_by_name_are_compared_by_length_until_they_are_replaced() -> None:
    early, late = (reloaded(upgraded_rows(*rows, by_name=True), OLD) for rows in ((A, B), (A | B, {})))
    assert (early.digests.tag, early.digest()) == (late.digests.tag, late.digest())
    assert upgraded_rows(A, {}, by_name=True).digest() != late.digest()
    with version_1_1_0(by_name=False):
        run(early.machine, "put", "a", Color.RED)
        run(early.machine, "put", "b", [Color.GREEN])
    assert reloaded(early, OLD).digest() == upgraded_rows({}, A | B, by_name=False).digest()


def test_rows_hashed_by_value_are_still_compared_by_content() -> None:
    early, late = upgraded_rows(A, B, by_name=False), upgraded_rows(A | B, {}, by_name=False)
    wrong = upgraded_rows(A, {"b": [Color.RED]}, by_name=False)
    assert early.digests.tag == late.digests.tag == wrong.digests.tag
    assert early.digest() == late.digest() != wrong.digest()


@pytest.mark.parametrize("limit", ["MAX_SEARCHED_ROWS", "MAX_SEARCHED_BYTES"])
def test_old_table_that_is_too_large_to_search_is_compared_by_length(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    current = upgraded_rows(A | B, {}, by_name=False)
    monkeypatch.setattr(tables, limit, 1)
    assert upgraded_rows(A | B, {}, by_name=False).digests.tag.endswith(FOREIGN_ROWS)
    assert not reloaded(current, InstalledPackages({"other": "1"})).digests.tag.endswith(FOREIGN_ROWS)


def test_reading_a_row_that_was_hashed_by_name_is_no_stray_write() -> None:
    machine = upgraded_rows(B, {}, by_name=True)
    answers: list[bool] = []
    machine.rows.check_write = lambda key, is_unchanged: answers.append(is_unchanged()) or False
    run(machine.machine, "read", "b")
    assert answers == [True]
