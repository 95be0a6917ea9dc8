"""The class is upgraded on replicas that crash, lag, and restart from the log or a snapshot.

Their states stay equal.
"""

import random
import ssl
from fractions import Fraction
from typing import Any, BinaryIO

import cloudpickle
import pytest

from rayraft.errors import ClassNotLoadable, UpgradeFailed
from rayraft.machine.api.decorators import command
from rayraft.machine.calls import encode_call
from rayraft.machine.checks.determinism import find_first_divergence
from rayraft.machine.code.classes import Upgraded, pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.state import object_from_state, object_state
from rayraft.machine.wire.requests import Status, encode_request
from rayraft.replica import Replica
from tests.machine.purses import Clumsy, Purse

# Wallet stays in its test module, where it is packed as bytecode. A test there depends on that.
from tests.machine.test_upgrade import Wallet
from tests.replica.support import NODES, Caller, Group, ask, result_of, status_of


def machine_of(replica: Replica) -> ObjectMachine:
    machine = replica.machine.machine
    assert isinstance(machine, ObjectMachine)
    return machine


def a_group(**settings: Any) -> tuple[Group, Replica, Caller]:
    """Return a group whose purse holds two coins."""
    group = Group(Purse, **settings)
    leader = group.elect()
    caller = Caller(group, leader)
    for coin in (5, 7):
        caller.run(leader, "put", coin)
    return group, leader, caller


def assert_all_upgraded(group: Group, total: int) -> None:
    group.until(group.all_equal)
    for replica in group.replicas.values():
        machine = machine_of(replica)
        assert (machine.version, machine.cls, object_state(machine._object)) == (1, Wallet, {"total": total})


def test_every_replica_upgrades_at_the_same_index() -> None:
    group, leader, caller = a_group()
    assert caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Wallet)) == 1
    assert caller.run(leader, "put", 1) == 13
    assert_all_upgraded(group, 13)


def test_retried_upgrade_is_applied_once() -> None:
    group, leader, caller = a_group()
    assert caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Wallet)) == 1
    again = caller.repeat(leader, caller.number)
    group.until(lambda: again)
    assert result_of(again) == 1
    assert_all_upgraded(group, 12)


def test_calls_after_an_upgrade_are_unpickled_with_the_new_class(monkeypatch: pytest.MonkeyPatch) -> None:
    """The old one may have brought modules that the new one lacks, and every node would stop at such a call."""
    opened_by: list[int] = []
    only_opened = ObjectMachine.reject_unloadable_calls

    def noted(self: ObjectMachine, packet: bytes) -> bytes:
        opened_by.append(self.version)
        return only_opened(self, packet)

    monkeypatch.setattr(ObjectMachine, "reject_unloadable_calls", noted)
    group, leader, caller = a_group()
    others = [Caller(group, leader) for _ in range(2)]
    answers = [caller.submit(leader, UPGRADE_COMMAND, 0, pack_class(Wallet))]
    answers += [other.submit(leader, "put", Fraction(1)) for other in others]
    group.until(lambda: all(answers))
    assert opened_by == [0, 1, 1]


def test_failed_upgrade_leaves_every_replica_serving_the_old_class() -> None:
    group, leader, caller = a_group()
    with pytest.raises(UpgradeFailed, match="butterfingers"):
        caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Clumsy))
    assert caller.run(leader, "put", 1) == 3
    group.until(group.all_equal)
    assert {machine_of(replica).version for replica in group.replicas.values()} == {0}


@pytest.mark.parametrize("snapshot", ["none", "before", "after", "both"])
def test_upgrade_survives_a_restart_from_the_log_or_a_snapshot(snapshot: str) -> None:
    """A node that replays the log runs the old class up to the upgrade.

    One that starts from a later snapshot begins with the new one.
    """
    group, leader, caller = a_group(snapshot_trailing=0)

    def save() -> None:
        for replica in group.replicas.values():
            replica.snapshots.compaction.begin_snapshot()
        group.step()

    group.until(group.all_equal)
    if snapshot in ("before", "both"):
        save()
    caller.run(leader, "put", 1)
    caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Wallet))
    group.until(group.all_equal)
    if snapshot in ("after", "both"):
        save()
    caller.run(leader, "put", 2)
    assert_all_upgraded(group, 15)
    for node in NODES:
        group.kill(node)
        group.start(node)
        group.elect()
        assert_all_upgraded(group, 15)
    assert caller.run(group.elect(), "put", 10) == 25
    assert_all_upgraded(group, 25)


def test_upgrade_retried_after_a_leader_crash_is_applied_once() -> None:
    """The client repeats the upgrade at the next leader. It is carried out once."""
    group, leader, caller = a_group()
    group.until(group.all_equal)
    answers = caller.submit(leader, UPGRADE_COMMAND, 0, pack_class(Wallet))
    leader.turn(group.now)
    group.wire = [message for message in group.wire if message.dst == min(group.followers(), key=_id).raft.id]
    group.settle()
    group.kill(leader.raft.id)
    new = group.elect()
    answers = caller.repeat(new, caller.number)
    group.until(lambda: answers)
    assert result_of(answers) == 1
    group.start(leader.raft.id)
    assert_all_upgraded(group, 12)


def _id(replica: Replica) -> int:
    return replica.raft.id


def check_a_lagging_follower_gets_the_snapshot(group: Group, leader: Replica, caller: Caller) -> None:
    """This follower never gets the entry of the upgrade."""
    group.until(group.all_equal)
    late = group.followers()[0]
    group.cut = {late.raft.id}
    caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Wallet))
    caller.run(leader, "put", 3)
    leader.snapshots.compaction.begin_snapshot()
    group.step()
    assert leader.raft.log.first_index() > late.raft.log.last_index() + 1, "the log still has the upgrade"
    group.cut = set()
    group.until(lambda: late.counters.snapshots_installed == 1)
    caller.run(leader, "put", 4)
    assert_all_upgraded(group, 19)


def test_lagging_follower_gets_the_upgraded_class_from_a_snapshot() -> None:
    check_a_lagging_follower_gets_the_snapshot(*a_group(snapshot_trailing=0))


def test_planted_snapshot_without_the_upgraded_class_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def save(self: ObjectMachine, stream: Any) -> None:
        cloudpickle.dump(object_state(self._object), stream)

    monkeypatch.setattr(ObjectMachine, "save", save)
    with pytest.raises(AssertionError):
        check_a_lagging_follower_gets_the_snapshot(*a_group(snapshot_trailing=0))


def test_node_that_cannot_load_the_new_class_stops_and_recovers_on_restart() -> None:
    group, leader, caller = a_group()
    group.until(group.all_equal)
    poor = group.followers()[0]

    def load(packed: bytes) -> Any:
        raise ClassNotLoadable("no such module")

    machine_of(poor).instance.load_class = load
    caller.submit(leader, UPGRADE_COMMAND, 0, pack_class(Wallet))
    with pytest.raises(ClassNotLoadable):
        group.until(lambda: machine_of(poor).version)
    group.kill(poor.raft.id)
    assert caller.run(group.elect(), "put", 1) == 13
    group.start(poor.raft.id)  # the module is there now
    assert_all_upgraded(group, 13)


class Dicey(Wallet):
    """Its migration has a different result on every node."""

    def __init__(self) -> None:
        super().__init__()
        self.serial = b""  # in no result, so only a comparison of the states shows it

    @classmethod
    def __rayraft_migrate__(cls, old: Purse) -> Dicey:
        new = cls()
        new.serial = ssl.RAND_bytes(16)  # native code has its own random source
        return new


def test_nondeterministic_migration_is_reported_as_the_divergence_cause() -> None:
    found: list[Any] = []
    group, leader, caller = a_group(digest_entries=3)
    for node in NODES:
        group[node].checks.divergence_check._on_divergence = found.append
    caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Dicey))
    for coin in range(8):
        caller.run(leader, "put", coin)
        group.rest()
    group.until(lambda: found)
    difference = find_first_divergence(cloudpickle.dumps((Purse, (), {})), found[0])
    assert difference is not None
    assert "the upgrade to tests.replica.test_upgrade.Dicey" in str(difference)


def test_digest_checks_keep_passing_across_an_upgrade() -> None:
    group, leader, caller = a_group(digest_entries=3)
    caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Wallet))
    for coin in range(8):
        caller.run(leader, "put", coin)
        group.rest()
    group.until(lambda: all(replica.status().checked > 5 for replica in group.replicas.values()))
    assert all(replica.status().divergence is None for replica in group.replicas.values())
    assert result_of_read(group, leader) == 12 + sum(range(8))


def result_of_read(group: Group, leader: Replica) -> Any:
    answers = ask(leader, "count")
    group.until(lambda: answers)
    return result_of(answers)


# --- by chance --------------------------------------------------------------------------------------------------------


class Odd(Purse):
    """A purse that counts differently, which reveals a command that was run by the wrong class."""

    @command
    def put(self, coin: int) -> int:
        self.coins.append(-coin)
        return len(self.coins)


class Scenario:
    """Commands and upgrades to and fro, while nodes die, lag, come back and take snapshots."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.group, leader, self.caller = a_group(
            snapshot_trailing=self.random.choice((0, 2)), digest_entries=self.random.choice((0, 4))
        )
        self.coins, self.odd, self.version = [5, 7], False, 0
        assert leader.raft.is_leader

    def run_steps(self, steps: int) -> None:
        for _ in range(steps):
            self.random.choice([self.put, self.put, self.upgrade, self.save, self.crash, self.cut])()
            for _ in range(self.random.randrange(3)):
                self.group.step()
        self.group.cut = set()
        for node in NODES:
            if node not in self.group.replicas:
                self.group.start(node)
        self.run("put", 1)
        self.coins.append(-1 if self.odd else 1)
        self.group.until(self.group.all_equal)

    def run(self, method: str, *args: Any) -> None:
        """Repeat a command at the current leader until it succeeds, as a client does."""
        self.caller.number += 1
        call = encode_call(method, args, {})
        self.caller.requests[self.caller.number] = encode_request(self.caller.session, self.caller.number, 0, [call])
        while True:
            answers = self.caller.repeat(self.group.elect(), self.caller.number)
            self.group.until(lambda answers=answers: answers)
            if status_of(answers) is Status.OK:
                result_of(answers)
                return

    def put(self) -> None:
        coin = self.random.randrange(1, 100)
        self.run("put", coin)
        self.coins.append(-coin if self.odd else coin)

    def upgrade(self) -> None:
        self.run(UPGRADE_COMMAND, self.version, pack_class(Purse if self.odd else Odd))
        self.version, self.odd = self.version + 1, not self.odd

    def save(self) -> None:
        for node, replica in self.group.replicas.items():
            if node not in self.group.cut and self.random.random() < 0.5:
                replica.snapshots.compaction.begin_snapshot()

    def crash(self) -> None:
        """Crash a node, if no other is away."""
        for node in NODES:
            if node not in self.group.replicas:
                self.group.start(node)
                return
        if not self.group.cut:
            self.group.kill(self.random.choice(NODES))

    def cut(self) -> None:
        self.group.cut = set() if self.group.cut or len(self.group.replicas) < 3 else {self.random.choice(NODES)}


def check_scenarios(seeds: range) -> None:
    for seed in seeds:
        scenario = Scenario(seed)
        scenario.run_steps(30)
        for replica in scenario.group.replicas.values():
            machine = machine_of(replica)
            found = object_state(machine._object)["coins"], machine.version
            assert found == (scenario.coins, scenario.version), f"seed {seed}, node {replica.raft.id}"
            assert replica.status().divergence is None, f"seed {seed}"


@pytest.mark.long
def test_each_command_runs_on_the_class_version_at_its_log_index() -> None:
    check_scenarios(range(25))


def test_planted_restore_that_ignores_the_upgraded_class_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        ObjectMachine,
        "restore",
        lambda self, stream: self.instance.replace_object(object_from_state(self.cls, _state_in(stream))),
    )
    with pytest.raises((AssertionError, UpgradeFailed)):
        check_scenarios(range(25))


def _state_in(stream: BinaryIO) -> Any:
    first = cloudpickle.load(stream)
    return cloudpickle.load(stream) if isinstance(first, Upgraded) else first
