"""Nodes with different packages or digest formats do not take each other for diverged, and still record snapshots."""

import io
from itertools import product
from typing import Any

import msgspec
import pytest

import rayraft
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.disk import values
from rayraft.machine.hashing.state_digests import StateDigests
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NodeId
from rayraft.replica.faults.divergence import Verdict, make_verdict
from tests.machine.disk.support import on_engine
from tests.machine.support import run
from tests.replica.support import Caller, Group, compare, data_of, write

OLD, NEW = InstalledPackages({"tables": "1"}), InstalledPackages({"tables": "2"})


class Store:
    def __init__(self) -> None:
        self._data: Any = {}

    @rayraft.command
    def put(self, key: str, value: Any) -> None:
        self._data[key] = value


class VersionedDigests(StateDigests):
    """A state hashes differently in each environment."""

    def for_comparison(self) -> bytes:
        return self.tag.encode() + self.with_sessions(self.of_object()) + b"\0"


class VersionedMachine(ReplicatedMachine):
    def __init__(self, machine: ObjectMachine) -> None:
        super().__init__(machine)
        self.digests = VersionedDigests(machine, self.sessions, self.inputs)


class MixedGroup(Group):
    """Node 1 leads. A node without an environment has no tag."""

    def __init__(
        self, *environments: InstalledPackages | None, kind: type[ReplicatedMachine] = VersionedMachine
    ) -> None:
        self.environments, self.kind = dict(enumerate(environments, 1)), kind
        super().__init__(Store, voters=tuple(self.environments), digest_entries=1000)
        if (leader := self.elect()).raft.id != 1:
            leader.raft.transfer_leadership(1)
            self.until(lambda: self[1].raft.is_leader)
        write(self, Caller(self, self.elect()), 3)
        self.rest()

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = self.kind(ObjectMachine(Store))
        machine.inputs.environment = self.environments[node]
        return machine

    def check_snapshots_without_divergence(self) -> None:
        for replica in self.replicas.values():
            replica.snapshots.compaction.request_snapshot()
        self.until(lambda: all(each.recorded_snapshot.index for each in self.replicas.values()), seconds=2)
        assert not any(each.halted or each.status().divergence for each in self.replicas.values())


@pytest.mark.parametrize("followers", [*product([None, OLD, NEW], repeat=2)])
def test_mixed_group_records_snapshots(followers: tuple[InstalledPackages | None, ...]) -> None:
    MixedGroup(NEW, *followers).check_snapshots_without_divergence()


@pytest.mark.parametrize("before", [None, OLD])
def test_verdict_from_before_an_upgrade_halts_no_node(before: InstalledPackages | None) -> None:
    group = MixedGroup(before, before, before)
    group.check_snapshots_without_divergence()
    for node in (1, 2, 3):
        group.environments[node] = NEW
        group.start(node)
    write(group, Caller(group, group.elect()), 1)
    group.rest()
    assert not any(each.halted or each.status().divergence for each in group.replicas.values())


@pytest.mark.parametrize("second", [None, OLD, NEW])
def test_corrupt_node_is_rebuilt_if_the_majority_includes_its_own_kind(second: InstalledPackages | None) -> None:
    group = MixedGroup(NEW, second, NEW, kind=ReplicatedMachine)
    data_of(group[3])["k0"] = "corrupt"
    compare(group)
    group.until(lambda: data_of(group[3])["k0"] == 0)


def test_untagged_nodes_read_a_verdict_without_the_incomparable_digests() -> None:
    verdict = make_verdict(7, (1, 2, 3), {1: ("new", b"a"), 2: ("new", b"a"), 3: ("", b"b")})
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(verdict), type=Verdict) == Verdict(7, (3,), {3: b"b"})


class Rows(Store):
    def __init__(self) -> None:
        self._data = rayraft.DiskDict()

    @rayraft.command
    def read(self, key: str) -> None:
        self._data[key]


def reloaded(machine: ReplicatedMachine, environment: InstalledPackages) -> ReplicatedMachine:
    machine.save(stream := io.BytesIO())
    other = ReplicatedMachine(on_engine(Rows, engine=machine.rows.engine))
    other.inputs.environment = environment
    other.restore(io.BytesIO(stream.getvalue()))
    return other


def test_row_hashes_from_other_packages_are_not_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    machines = [ReplicatedMachine(on_engine(Rows)) for _ in range(2)]
    for number, machine in enumerate(machines):
        monkeypatch.setattr(values, "content_digest", lambda value, number=number: bytes([number]))
        machine.inputs.environment = OLD
        run(machine.machine, "put", "key", msgspec.msgpack.Ext(1, b"from a package"))
    assert len({reloaded(each, OLD).digest() for each in machines}) == 2
    assert len({reloaded(reloaded(each, NEW), NEW).digest() for each in machines}) == 1
    before = machines[0].digest()
    machines[0].rows.check_write = lambda key, is_unchanged: not is_unchanged()  # as for a row of another key
    run(machines[0].machine, "read", "key")
    assert machines[0].digest() == before
