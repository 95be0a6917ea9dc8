"""A caller hears a result of a user's class only once it will outlast a failover and a replay."""

import itertools
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from typing import Any

import pytest

import rayraft
from rayraft.machine.calls import decode_results, encode_call, encode_fenced, encode_keyed
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.code.classes import pack_class
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.wire.requests import KEY_RULES, LATEST_RULES, Consistency, Status, encode_request
from rayraft.raft.types import AnyMessage, Extension, NodeId
from rayraft.replica import Replica
from rayraft.storage.crash_marker import CrashMarker, CrashRecord
from tests.replica.support import Caller, Group, ask, is_transfer, result_of, status_of

OUTSIDE: dict[str, Any] = {"value": "first"}  # stands for a file that commands read


@dataclass
class Receipt:
    names: set[str]


class Desk:
    def __init__(self) -> None:
        self.items: list[Any] = []
        self.todo = set(range(100))
        self.owner = 0

    @rayraft.command
    def add(self, item: Any = 0) -> int:
        self.items.append(item)
        return len(self.items)

    @rayraft.command
    def draw(self) -> int:
        self.items.append(id(self))
        return id(self)

    @rayraft.command
    def claim(self, is_wrong: bool = True) -> None:
        self.owner = id(self) if is_wrong else 0

    @rayraft.command
    def claim_later(self) -> None:
        rayraft.after(0.01, self.claim)

    @rayraft.command
    def take(self) -> int:
        return self.todo.pop()

    @rayraft.command
    def visit(self) -> int:
        work = {1, 2, 3}
        return sum(work.pop() for _ in range(3))

    @rayraft.command
    def read(self) -> Any:
        self.items.append(OUTSIDE["value"])
        return OUTSIDE["value"]

    @rayraft.command
    def letters(self) -> list[str]:
        return list(OUTSIDE["value"])

    @rayraft.command
    def receipt(self) -> tuple[Receipt, list[str]]:
        """Return equal values whose pickles differ from call to call."""
        name = "".join(["a", "b"])
        other = name if next(_CALLS) % 2 else "".join(["a", "b"])
        return Receipt({name}), [name, other]

    @rayraft.command
    def fail(self) -> None:
        raise ValueError(object())

    @rayraft.query
    def state(self) -> tuple[list[Any], int, list[int]]:
        return self.items, self.owner, sorted(self.todo)


class DeclaredDesk(Desk):
    __rayraft_deterministic__ = True


class InheritingDesk(DeclaredDesk):
    pass


_CALLS = itertools.count()
_SALTS = itertools.count(1)


class Agreeing(Group):
    def __init__(self, cls: type = Desk, *, old_nodes: tuple[NodeId, ...] = (), **settings: Any) -> None:
        self.old_nodes = old_nodes
        self.crash_records: dict[NodeId, CrashRecord] = {}
        self.exchanged = 0
        super().__init__(cls, digest_entries=1000, **settings)
        self.elect()
        self.rest()
        self.caller = Caller(self, self.elect())

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages({}))
        return machine

    def start(self, node: NodeId, **more: Any) -> None:
        super().start(node, deaths=CrashMarker(self.crash_records.setdefault(node, CrashRecord())))
        self[node].raft.rules = KEY_RULES if node in self.old_nodes else LATEST_RULES
        if node not in self.old_nodes:
            self[node].enable_agreement(next(_SALTS))

    def send(self, messages: list[AnyMessage]) -> None:
        self.exchanged += sum(type(each) is Extension for each in messages)
        super().send(messages)

    def call(self, method: str, *args: Any) -> Any:
        return self.caller.run(self.elect(), method, *args)

    def send_encoded(self, call: bytes) -> list[str]:
        """Send one call, and return the warnings in its reply."""
        answers, warnings = list[bytes](), list[str]()
        self.caller.number += 1
        self.elect().submit(encode_request(self.caller.session, self.caller.number, 0, [call]), answers.append)
        self.until(lambda: answers)
        decode_results(answers[0][1:], warnings.append)
        return warnings

    def state(self) -> Any:
        answers = ask(self.elect(), "state")
        self.until(lambda: answers)
        return result_of(answers)

    def restart_all(self) -> None:
        for node in self.logs:
            if node in self.replicas:
                self.kill(node)
            self.start(node)

    @property
    def warnings(self) -> list[str]:
        return [text for _, text in self.elect().status().warnings]

    @property
    def snapshot_count(self) -> int:
        return sum(replica.counters.snapshots for replica in self.replicas.values())


def is_about_results(message: AnyMessage) -> bool:
    return type(message) is Extension


def refusals(group: Group) -> list[str]:
    return [text for replica in group.replicas.values() if (text := replica.status().replay_refusal)]


def object_of(replica: Replica) -> Any:
    return replica.machine.services.owner


@pytest.fixture(autouse=True)
def outside(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OUTSIDE, "value", "first")


def test_command_retry_and_queries_wait_for_a_second_replica() -> None:
    group = Agreeing()
    leader = group.elect()
    group.lose = is_about_results
    command = group.caller.submit(leader, "add")
    group.rest(0.1)
    assert object_of(leader).items == [0]
    retry = group.caller.repeat(leader, group.caller.number)
    query = ask(leader, "state")
    follower_query = ask(group.followers()[0], "state", reads=Consistency.FOLLOWER)
    group.rest(0.2)
    assert command == retry == query == follower_query == []
    group.lose = lambda message: False
    group.until(lambda: command and retry and query and follower_query)
    assert result_of(command) == result_of(retry) == 1
    assert result_of(query)[0] == result_of(follower_query)[0] == [0]
    assert group.snapshot_count == 0


def test_stale_read_needs_no_agreement() -> None:
    group = Agreeing()
    follower = group.followers()[0]
    group.lose = is_about_results
    group.caller.submit(group.elect(), "add")
    group.until(lambda: object_of(follower).items)
    group.cut = {follower.raft.id}
    answers = ask(follower, "state", reads=Consistency.STALE, max_age=60.0)
    group.until(lambda: answers)
    assert result_of(answers)[0] == [0]


@pytest.mark.parametrize(
    "settings",
    [{}, {"voters": (1, 2, 3, 4, 5)}, {"witnesses": (3,)}],
    ids=["three", "five", "witness"],
)
def test_result_that_only_the_leader_computed_survives_failovers_and_restarts(settings: dict[str, Any]) -> None:
    group = Agreeing(**settings)
    drawn = [group.call("draw"), group.call("draw")]
    old = group.elect().raft.id
    group.kill(old)
    assert group.state()[0] == drawn
    drawn.append(group.call("draw"))
    group.restart_all()
    assert group.state()[0] == drawn
    [warning] = group.warnings
    assert warning.startswith("Desk.draw is not deterministic")


def test_reply_waits_until_a_majority_has_the_snapshot() -> None:
    group = Agreeing()
    group.lose = is_transfer
    answers = group.caller.submit(group.elect(), "draw")
    group.rest(1.0)
    assert not answers
    group.lose = lambda message: False
    group.until(lambda: answers)
    assert group.state()[0] == [result_of(answers)]


def test_follower_that_missed_the_snapshot_hands_over_instead_of_serving() -> None:
    group = Agreeing()
    leader = group.elect()
    missed, holder = (replica.raft.id for replica in group.followers())
    group.lose = lambda message: message.dst == missed and (is_transfer(message) or is_about_results(message))
    drawn = group.call("draw")
    group.rest()
    leader.raft.transfer_leadership(missed)
    group.until(lambda: group[missed].raft.is_leader)
    retry = group.caller.repeat(group[missed], group.caller.number)
    group.kill(leader.raft.id)
    group.lose = is_transfer
    group.until(lambda: retry)
    assert status_of(retry) is Status.NOT_LEADER
    group.lose = lambda message: False
    assert group.state()[0] == [drawn]
    assert group.elect() is group[holder]


def test_unacknowledged_result_of_a_dead_leader_does_not_stop_the_group() -> None:
    group = Agreeing()
    group.lose = is_transfer
    answers = group.caller.submit(group.elect(), "draw")
    group.rest()
    group.kill(group.elect().raft.id)
    group.lose = lambda message: False
    retry = group.caller.repeat(group.elect(), group.caller.number)
    group.until(lambda: retry)
    assert not answers
    assert group.state()[0] == [result_of(retry)]


@pytest.mark.parametrize(
    "call",
    [
        encode_call("claim", (), {}),
        encode_call("claim", (), {"is_wrong": True}),
        encode_keyed(0, "key", b"", encode_fenced("lock", 1, encode_call("claim", (), {}))),
        encode_call("claim_later", (), {}),
    ],
    ids=["plain", "pickled", "enclosed", "scheduled"],
)
def test_effect_that_no_result_shows_is_found_by_a_sample_and_saved_from_then_on(call: bytes) -> None:
    group = Agreeing()
    group.send_encoded(call)
    group.rest()
    [warning] = group.send_encoded(encode_call("add", (), {}))
    assert warning.startswith("Desk.claim is not deterministic")
    for _ in range(5):  # the last call is not sampled
        group.call("claim")
    before = group.state()
    group.restart_all()
    assert group.state() == before


def test_pop_from_a_set_is_saved_although_all_replicas_agree() -> None:
    group = Agreeing()
    taken = [group.call("take") for _ in range(5)]
    assert group.elect().recorded_snapshot.index >= group.elect().machine.observer.results.latest.entry
    group.restart_all()
    assert sorted(taken + group.state()[2]) == list(range(100))


def hold_saves(group: Group, monkeypatch: pytest.MonkeyPatch, *, urgent_too: bool = False) -> list[bool]:
    """Keep the leader's background saves from ending. Return a list that gets whether each save was urgent."""
    leader = group.elect()
    snapshotter = group.snapshotters[leader.raft.id]
    begin, poll = snapshotter.begin, snapshotter.poll
    urgencies: list[bool] = []

    def record_and_begin(*args: Any) -> None:
        urgencies.append(leader.snapshots.planned.is_awaited)
        begin(*args)

    monkeypatch.setattr(snapshotter, "begin", record_and_begin)
    monkeypatch.setattr(snapshotter, "poll", lambda: poll() if urgencies[-1] and not urgent_too else None)
    return urgencies


def test_snapshot_that_replies_wait_for_is_urgent_and_replaces_a_background_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    group = Agreeing()
    urgencies = hold_saves(group, monkeypatch)
    group.call("add")
    group.elect().snapshots.compaction.request_snapshot()
    group.until(lambda: urgencies)
    taken = group.call("take")
    assert urgencies == [False, True]
    assert not group.elect().snapshots.planned.is_awaited
    group.restart_all()
    assert taken not in group.state()[2]


def test_later_calls_do_not_replace_a_snapshot_that_replies_wait_for(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Agreeing()
    urgencies = hold_saves(group, monkeypatch, urgent_too=True)
    for _ in range(3):
        group.caller.submit(group.elect(), "take")
        group.rest(0.1)
    assert len(object_of(group.elect()).todo) == 97
    assert urgencies == [True]
    assert not any(follower.snapshots.planned.is_awaited for follower in group.followers())


def test_leader_does_not_hand_over_before_a_snapshot_that_replies_wait_for(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Agreeing(snapshot_entries=1)
    leader = group.elect()
    monkeypatch.setattr(
        leader.snapshots.compaction, "request_snapshot", lambda: None
    )  # due instead, as after a failed fork
    monkeypatch.setattr(
        group.snapshotters[leader.raft.id], "would_pause_long", lambda: bool(leader.checks.agreement.held)
    )
    assert group.call("take") not in object_of(leader).todo
    assert leader.raft.is_leader


@pytest.mark.parametrize("delivered", range(0, 24, 2))
@pytest.mark.parametrize("method", ["take", "draw"])
def test_restart_of_all_nodes_during_a_salted_call_waits_only_for_an_election(method: str, delivered: int) -> None:
    group = Agreeing()
    results = [group.call(method)]
    messages = itertools.count()
    group.lose = lambda message: next(messages) >= delivered
    answers = group.caller.submit(group.elect(), method)
    group.rest(0.1)
    heard = [result_of(answers)] if answers else []
    group.lose = lambda message: False
    group.restart_all()
    leader = group.elect()
    retry = group.caller.repeat(leader, group.caller.number)
    group.rest(leader.raft.config.election_timeout / 2)
    results.append(result_of(retry))
    assert heard in ([], results[1:])
    items, _, todo = group.state()
    assert items == results if method == "draw" else sorted(results + todo) == list(range(100))


@pytest.mark.parametrize("method", ["visit", "receipt", "fail"])
def test_correct_commands_take_no_snapshot(method: str) -> None:
    group = Agreeing()
    for _ in range(6):
        assert not group.send_encoded(encode_call(method, (), {}))
    group.restart_all()
    group.state()
    assert group.snapshot_count == 0


def test_majority_overrules_a_leader_whose_memory_is_wrong() -> None:
    group = Agreeing()
    group.call("add")
    leader = group.elect()
    object_of(leader).items.append("wrong")
    answers = group.caller.submit(leader, "add")
    group.until(lambda: answers)
    assert status_of(answers) is Status.NOT_LEADER
    retry = group.caller.repeat(group.elect(), group.caller.number)
    group.until(lambda: retry and object_of(leader).items == [0, 0])
    assert result_of(retry) == 2


@pytest.mark.parametrize("record", ["marker", "log"])
@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
def test_replay_with_other_results_is_refused_until_the_cause_is_gone(voters: tuple[NodeId, ...], record: str) -> None:
    group = Agreeing(voters=voters)
    assert group.call("read") == "first"
    if record == "log":
        group.rest(1.0)
        group.crash_records.clear()
    OUTSIDE["value"] = "second"
    group.restart_all()
    group.until(lambda: len(refusals(group)) == len(voters))
    assert "Desk.read returns other results" in refusals(group)[0]
    OUTSIDE["value"] = "first"
    group.restart_all()
    assert group.state()[0] == ["first"]


def test_replay_with_other_results_needs_the_override_only_once() -> None:
    group = Agreeing()
    group.call("read")
    OUTSIDE["value"] = "second"
    group.settings["replay_check"] = "outcomes"
    group.restart_all()
    group.elect()
    group.rest()
    del group.settings["replay_check"]
    group.restart_all()
    assert group.state()[0] == ["second"]


def test_replay_that_lists_the_same_items_in_another_order_is_refused() -> None:
    group = Agreeing(voters=(1,))
    group.call("letters")
    OUTSIDE["value"] = "frits"
    group.restart_all()
    group.until(lambda: refusals(group))
    assert "Desk.letters returns other results" in refusals(group)[0]


def test_group_with_a_witness_answers_while_a_full_node_is_down() -> None:
    group = Agreeing(witnesses=(3,))
    group.kill(3 - group.elect().raft.id)
    assert [group.call("add"), group.call("add")] == [1, 2]


@pytest.mark.parametrize(
    ("cls", "method", "is_compared"),
    [(rayraft.KeyValue, "delete", False), (DeclaredDesk, "add", False), (InheritingDesk, "add", True)],
)
def test_only_built_in_and_declared_classes_skip_the_round(cls: type, method: str, is_compared: bool) -> None:
    group = Agreeing(cls)
    group.call(method, "key")
    group.restart_all()
    group.call(method, "key")
    assert bool(group.exchanged) == is_compared


def test_results_are_not_compared_until_every_node_can() -> None:
    group = Agreeing(old_nodes=(3,))
    assert group.call("add") == 1
    assert not group.exchanged
    group.old_nodes = ()
    group.kill(3)
    group.start(3)
    group.elect()
    group.rest()
    drawn = group.call("draw")
    group.restart_all()
    assert group.state()[0] == [0, drawn]


def test_upgrade_ends_the_warning_and_the_snapshots() -> None:
    group = Agreeing()
    group.call("claim")
    group.send_encoded(encode_call(UPGRADE_COMMAND, (0, pack_class(InheritingDesk)), {}))
    snapshot_count = group.snapshot_count
    group.call("claim", False)
    assert not group.warnings
    assert group.snapshot_count == snapshot_count


@pytest.mark.parametrize("cls", [Desk, KeyValue])
def test_the_replicas_agree_on_what_each_function_of_modify_has_done(cls: type) -> None:
    def store_address(state: Any) -> None:
        (state.add if hasattr(state, "add") else partial(state.put, "address"))(id(state))

    group = Agreeing(cls)
    for _ in range(5):  # an ordinary command would not be sampled next
        assert group.call(MODIFY_COMMAND, "one", None, lambda state: 1) == 1
    assert not group.warnings
    group.call(MODIFY_COMMAND, "store_address", None, store_address)
    assert "rayraft.modify is not deterministic" in group.warnings[0]
    read = methodcaller("state" if cls is Desk else "scan")
    acknowledged = read(group.elect().machine.instance.obj)
    group.rest()
    group.restart_all()
    assert group.call(MODIFY_COMMAND, "read", None, read) == acknowledged
    group.rest()
    assert [read(group[node].machine.instance.obj) for node in group.logs] == [acknowledged] * 3
    assert not group.warnings
