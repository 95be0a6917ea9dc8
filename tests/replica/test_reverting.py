"""A command that a shard refuses halfway is reverted by a replay of the log without it."""

import itertools
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import numpy
import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.calls import Raised, decode_results, encode_call, encode_keyed
from rayraft.machine.code.classes import pack_class
from rayraft.machine.idempotency import FINGERPRINT_BYTES, USER_KEYS
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.wire.requests import Status, encode_request
from rayraft.replica import Replica, reverting
from rayraft.replica.rebuilding import StateRebuilder
from tests.machine.sharding.test_isolation import ANN, FAR
from tests.replica.disk import support as disk_support
from tests.replica.faults.test_holds import held, wait_for_state
from tests.replica.support import Caller, Group, data_of, healthy, result_of, status_of

SAVINGS = f"{{{ANN}}}/savings"
OUTSIDE = {"rate": 1}  # stands for something that a replay finds changed


@rayraft.by_key("rows")
class Bank:
    def __init__(self) -> None:
        self.rows: Any = {}
        self.weights = numpy.zeros(100_000)

    def __rayraft_split__(self) -> dict[str, Any]:
        return {"weights": self.weights}

    @rayraft.command(key="user")
    def deposit(self, user: str, amount: int) -> tuple[int, float]:
        self.rows.setdefault(user, []).append((amount * OUTSIDE["rate"], time.time(), uuid.uuid4()))
        return sum(each[0] for each in self.rows[user]), float(self.weights[0])

    @rayraft.command(key="user")
    def transfer(self, user: str, target: str, receipt: str = "") -> None:
        self.deposit(user, -10)
        self.weights += 1
        rayraft.after(100, self.deposit, user, 1)
        rayraft.emit("sent", target)
        if receipt:
            with open(receipt, "a") as file:
                file.write("sent\n")
        self.deposit(target, 10)

    @rayraft.command(key="user")
    def transfer_later(self, user: str, target: str) -> None:
        rayraft.after(0.05, self.transfer, user, target)


class BankOnDisk(Bank):
    def __init__(self) -> None:
        super().__init__()
        self.rows = rayraft.DiskDict()


class Shard:
    """The first of two shards, in which `ANN` has 100."""

    def __init__(self, group: Group, caller: Caller | None = None) -> None:
        self.group = group
        self.start_clocks()
        self.caller = caller or Caller(group, group.elect())
        self.run(ASSIGN_SHARD, 0, 2)
        self.run("deposit", ANN, 100)

    def start_clocks(self) -> None:
        for replica in self.group.replicas.values():
            replica.timing.log_time.start()

    def run(self, method: str, *args: Any) -> Any:
        return self.caller.run(self.group.elect(), method, *args)

    def run_batch(self, *calls: bytes) -> list[Any]:
        self.caller.number += 1
        answers: list[bytes] = []
        self.group.elect().submit(encode_request(self.caller.session, self.caller.number, 0, [*calls]), answers.append)
        self.group.until(lambda: answers)
        assert status_of(answers) is Status.OK
        return decode_results(answers[0][1:])

    def stray(self) -> None:
        with pytest.raises(BadCall, match="as it was before"):
            self.run("transfer", ANN, FAR)

    def take_snapshots(self) -> None:
        self.group.rest()
        applied = self.group.elect().raft.log.applied
        for replica in self.group.replicas.values():
            replica.snapshots.compaction.request_snapshot()
        self.group.until(lambda: all(log.snapshot().index >= applied for log in self.group.logs.values()))

    def assert_state(self, balance: int, transfers: int) -> None:
        assert self.run("deposit", ANN, 0) == (balance, transfers)
        self.group.rest()
        assert healthy(self.group)
        for replica in self.group.replicas.values():
            replica.check()
            services = replica.machine.services
            assert len(services.timers.pending_calls) == services.feed.last_event_number == transfers


class AgreeingGroup(Group):
    def start(self, node: int, **more: Any) -> None:
        super().start(node, **more)
        self[node].enable_agreement(salt=node)


@pytest.fixture
def rebuilds(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    indexes: list[int] = []
    rebuild = StateRebuilder.rebuild

    def counting(self: StateRebuilder, last_index: int) -> None:
        indexes.append(last_index)
        rebuild(self, last_index)

    monkeypatch.setattr(StateRebuilder, "rebuild", counting)
    return indexes


@pytest.mark.parametrize("cls", [Bank, BankOnDisk])
@pytest.mark.parametrize("has_snapshot", [True, False])
def test_everything_is_reverted_on_every_node_and_in_a_restart(cls: type, has_snapshot: bool) -> None:
    shard = Shard(AgreeingGroup(cls))
    group = shard.group
    term = group.elect().raft.term
    if has_snapshot:
        shard.take_snapshots()
    shard.run("transfer", ANN, SAVINGS)
    shard.stray()
    shard.run("deposit", ANN, 5)
    shard.stray()
    assert group.elect().raft.term == term
    for node in group.logs:
        group.kill(node)
        group.start(node)
    shard.start_clocks()
    shard.assert_state(95, transfers=1)


def test_other_commands_of_the_entry_run_once_and_a_key_keeps_its_refusal(rebuilds: list[int]) -> None:
    shard = Shard(AgreeingGroup(Bank, voters=(1,)))
    deposit, stray = encode_call("deposit", (ANN, 1), {}), encode_call("transfer", (ANN, FAR), {})
    keyed = encode_keyed(USER_KEYS, "order", bytes(FINGERPRINT_BYTES), stray)
    results = shard.run_batch(deposit, stray, deposit, keyed, keyed, deposit)
    assert [type(each) is Raised for each in results] == [False, True, False, True, True, False]
    assert len(rebuilds) == 2
    shard.assert_state(103, transfers=0)


def test_timer_that_strays_is_reverted_and_does_not_fire_again(rebuilds: list[int]) -> None:
    shard = Shard(AgreeingGroup(Bank))
    shard.run("transfer_later", ANN, FAR)
    shard.group.rest()
    assert len(rebuilds) == 3
    shard.assert_state(100, transfers=0)


def test_replay_with_other_results_than_a_caller_has_heard_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    shard = Shard(AgreeingGroup(Bank, voters=(1,)))
    node = shard.group[1]
    monkeypatch.setitem(OUTSIDE, "rate", 2)
    answers = shard.caller.submit(node, "transfer", ANN, FAR)
    shard.group.until(lambda: node.halted)
    assert node.status().replay_refusal
    assert status_of(answers) is not Status.OK


def test_leader_whose_state_no_snapshot_has_yet_stores_the_rebuilt_one() -> None:
    shard = Shard(AgreeingGroup(Bank))
    group, caller = shard.group, shard.caller
    leader = group.elect()
    leader.machine.observer.mark_nondeterministic("deposit", is_certain=True)
    leader.snapshots.compaction.compact_if_due = lambda: None  # type: ignore[method-assign]
    caller.submit(leader, "deposit", ANN, 1)
    deposit = caller.number
    group.until(lambda: leader.machine.observer.results.salted_at)
    del leader.snapshots.compaction.compact_if_due
    leader.snapshots.compaction.drop_pending_snapshot()
    leader.submit(encode_request(caller.session, deposit + 1, 0, [encode_call("transfer", (ANN, FAR), {})]), bool)
    caller.number += 1
    group.rest(5)
    answers = caller.repeat(group.elect(), deposit)
    group.until(lambda: answers)
    assert result_of(answers) == (101, 0)
    shard.assert_state(101, transfers=0)


def allow_dry_runs(replica: Replica) -> None:
    """Let the node fork, and count one second for each rebuild and each dry run."""

    replica.snapshots.reverter._forks = True
    replica.snapshots.reverter._clock = itertools.count().__next__


@pytest.fixture(params=["memory", "disk"])
def forking_shard(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shard]:
    if request.param == "memory":
        shard = Shard(AgreeingGroup(Bank, voters=(1,)))
    else:
        monkeypatch.setattr(disk_support, "Shelf", BankOnDisk)
        group = disk_support.DiskGroup(tmp_path, voters=(1,))
        shard = Shard(group, group.caller)
        assert isinstance(group[1].machine, ReplicatedMachine)
        group.until(group[1].machine.rows.flush)
    shard.take_snapshots()
    allow_dry_runs(shard.group[1])
    yield shard
    shard.group[1].close()


@pytest.mark.long
def test_caller_that_keeps_straying_causes_one_rebuild(forking_shard: Shard, rebuilds: list[int]) -> None:
    for _ in range(3):
        forking_shard.stray()
        forking_shard.run("transfer", ANN, SAVINGS)
    forking_shard.run_batch(*(encode_call("transfer", (ANN, f"{{{FAR}}}/{number}"), {}) for number in range(5)))
    assert len(rebuilds) == 1
    forking_shard.assert_state(70, transfers=3)


@pytest.mark.long
def test_dry_runs_have_no_outside_effect_and_end_when_calls_are_correct(
    forking_shard: Shard, rebuilds: list[int], tmp_path: Path
) -> None:
    receipt, count = tmp_path / "receipt", reverting.DRY_RUN_BUDGET_FACTOR + 1
    forking_shard.stray()
    for _ in range(count):
        forking_shard.run("transfer", ANN, SAVINGS, str(receipt))
    assert receipt.read_text() == "sent\n" * count
    forking_shard.stray()
    assert len(rebuilds) == 2


@rayraft.by_key("rows")
class CountingBank(Bank):
    attempts: ClassVar[list[str]] = []

    def __rayraft_split__(self) -> dict[str, Any]:
        return super().__rayraft_split__() | {"attempts": []}

    @rayraft.command(key="user")
    def transfer(self, user: str, target: str) -> int:  # type: ignore[override]
        self.attempts.append(target)
        super().transfer(user, target)
        return len(self.attempts)


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_replay_repeats_an_upgrade_and_reverts_class_attributes(
    has_snapshot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CountingBank, "attempts", [])
    shard = Shard(AgreeingGroup(Bank, voters=(1,)))
    if has_snapshot:
        shard.take_snapshots()
    shard.run(UPGRADE_COMMAND, 0, pack_class(CountingBank))
    assert shard.run("transfer", ANN, SAVINGS) == 1
    shard.stray()
    assert shard.run("transfer", ANN, SAVINGS) == 2
    shard.assert_state(80, transfers=2)


def test_rebuild_leaves_out_a_command_that_an_operator_has_skipped() -> None:
    group, request = held()
    assert group.order(request) is Status.OK
    wait_for_state(group, {"a": 1})
    leader = group.elect()
    data_of(leader)["outside the log"] = 1
    leader.snapshots.reverter._rebuilder.rebuild(leader.raft.log.applied)
    assert healthy(group)
