"""Callers are told of nondeterminism at a command's first calls."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import pytest
import ray

import rayraft
from rayraft.machine.calls import KEYED_CALL_METHOD, decode_results, encode_call, encode_fenced
from rayraft.machine.checks import observer
from rayraft.machine.code.classes import pack_class
from rayraft.machine.hashing import attributes, digest
from rayraft.machine.hashing.attributes import MAX_BYTES, MAX_VALUES, AttributeHasher
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.wire.requests import encode_request
from rayraft.raft.types import AnyMessage, StateDigest
from rayraft.ray.private import call_before_submissions
from rayraft.replica.faults.early_check import SAMPLES_TAG
from tests.replica.support import Caller, Clock, Group, ask


class Desk:
    def __init__(self) -> None:
        self.items: list[Any] = []
        self.rows = rayraft.DiskDict[int, list[int]]()
        self.owner = 0

    @rayraft.command
    def add(self, count: int = 1) -> int:
        self.items += range(count)
        self.rows.setdefault(0, []).append(count)
        return len(self.items)

    @rayraft.command
    def claim(self, is_wrong: bool = True) -> None:
        self.owner = id(self) if is_wrong else 0

    @rayraft.command
    def claim_row(self) -> None:
        self.rows[0].append(id(self))

    @rayraft.command
    def claim_later(self) -> None:
        rayraft.after(0.01, self.claim)

    @rayraft.query
    def size(self) -> int:
        return len(self.items)


class NewDesk(Desk):
    pass


def call(method: str, *args: Any, **kwargs: Any) -> bytes:
    return encode_call(method, args, kwargs)


class Observed(Group):
    def __init__(self, cls: type = Desk, *, compares: bool = True, **settings: Any) -> None:
        self.compares, self.reports = compares, 0
        super().__init__(cls, **settings)
        self.caller = Caller(self, self.elect())

    def start(self, node: int, **more: Any) -> None:
        super().start(node, **more)
        self[node].divergence_check.early.enable(compares=self.compares)

    def send(self, messages: list[AnyMessage]) -> None:
        self.reports += sum(type(each) is StateDigest and SAMPLES_TAG in (each.tagged or ()) for each in messages)
        super().send(messages)

    def run(self, *calls: bytes) -> list[str]:
        """Send one request, and return the warnings in its reply."""
        answers, warnings = list[bytes](), list[str]()
        self.caller.number += 1
        self.elect().submit(encode_request(self.caller.session, self.caller.number, 0, [*calls]), answers.append)
        self.rest()
        self.results = decode_results(answers[0][1:], warnings.append)
        self.elect().divergence_check.early.check()
        return warnings

    def query_warnings(self) -> list[str]:
        answers, warnings = ask(self.elect(), "size"), list[str]()
        self.until(lambda: answers)
        decode_results(answers[0][1:], warnings.append)
        return warnings


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (observer, attributes, digest):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=clock.monotonic, thread_time=clock.monotonic))
    return clock


@pytest.mark.parametrize(
    "culprit",
    [call("claim"), call("claim", is_wrong=True), encode_fenced("lock", 1, call("claim")), call("claim_later")],
    ids=["plain", "pickled", "fenced", "scheduled"],
)
def test_first_call_among_others_is_named_and_halts_nothing(culprit: bytes) -> None:
    group = Observed()
    group.run(*[call("add")] * 20, culprit, call("add"))
    [warning] = group.run(call("add"))
    assert group.results == [22]
    assert "Desk.claim is not deterministic, and made self.owner differ" in warning
    assert "rayraft.uuid4()" in warning
    assert "rayraft.wall_time()" in warning
    assert group.query_warnings() == [warning]
    assert not any(replica.halted for replica in group.replicas.values())


def test_sessions_store_replies_without_warnings() -> None:
    group = Observed()
    group.elect().machine.observer.warnings["subject"] = "a warning"
    assert group.run(call("claim", False)) == ["a warning"]
    answers: list[bytes] = []
    group.elect().submit(encode_request(group.caller.session, 1, 0, [call("claim", False)]), answers.append)
    group.until(lambda: answers)
    assert answers[0][1:] == b"\x91\xc0"


def test_row_that_changes_in_place_is_compared_beside_a_huge_attribute() -> None:
    group = Observed()
    group.run(call("add", MAX_VALUES + 1), call("claim_row"))
    assert "Desk.claim_row is not deterministic, and made self.rows differ" in group.query_warnings()[0]


def test_difference_between_samples_does_not_blame_the_next_command() -> None:
    group = Observed()
    group.run(*[call("claim", False)] * 4, call("claim"), call("add"))
    assert "self.owner came to differ between them during calls of Desk.claim. " in group.query_warnings()[0]


def test_restarts_raise_no_alarm_and_nodes_agree_on_the_calls_afterward() -> None:
    group = Observed(snapshot_entries=3)
    for node in (1, 2, 3, 0):
        for _ in range(3):
            assert not group.run(call("add"), call("claim", False), call("missing"), b"\x90", b"\x91\x90")
        group.kill(node := node or group.elect().raft.id)
        group.start(node)
    group.run(call("claim"))
    assert "Desk.claim is not" in group.query_warnings()[0]


def test_nodes_with_other_packages_are_not_compared() -> None:
    group = Observed()
    tags = map(str, itertools.count())
    for replica in group.replicas.values():
        replica.machine.observer.sampling_tag = lambda _: next(tags)
    group.run(call("claim"))
    assert group.reports
    assert not group.query_warnings()


def test_intervals_grow() -> None:
    group, sampled = Observed(), []
    for number in range(1, 18):
        group.reports = 0
        group.run(call("add"))
        sampled += [number] * bool(group.reports)
    assert sampled == [1, 2, 3, 4, 8, 16]


def test_slow_samples_use_up_the_time_budget(clock: Clock) -> None:
    group, clock.step = Observed(), 0.1
    group.run(call("add"))
    reports = group.reports
    group.run(call("add"))
    assert group.reports == reports > 0
    clock.now += 1000
    group.run(call("add"))
    assert group.reports > reports


def test_built_in_class_is_not_sampled() -> None:
    group = Observed(rayraft.KeyValue)
    group.run(call("put", "key", 1))
    assert not group.reports


def test_divergence_in_the_status_reaches_callers() -> None:
    group = Observed(compares=False, digest_entries=3)
    [warning] = {each for _ in range(8) for each in group.run(call("claim"))}
    assert "the replicas of Desk have diverged" in warning


def test_upgrade_ends_the_warnings() -> None:
    group = Observed()
    group.run(call("claim"))
    assert len(group.query_warnings()) == 1
    assert not group.run(call(UPGRADE_COMMAND, 0, pack_class(NewDesk)))
    group.run(call("add"))
    assert not group.query_warnings()


def test_hashing_skips_what_is_too_large_deep_or_slow(clock: Clock) -> None:
    deep: list[Any] = []
    for _ in range(5000):
        deep = [deep]
    state = SimpleNamespace(wide=[[0] * MAX_VALUES], long={bytes(MAX_BYTES)}, deep=deep, small=[[1]] * 100)
    assert [name for name, each in (AttributeHasher().digests(state, "") or {}).items() if each] == ["small"]
    clock.step = 0.001
    assert AttributeHasher().digests(SimpleNamespace(small=state.small), "") == {"small": None}


def test_hashing_undoes_a_getstate_that_edits_the_object() -> None:
    class Careless:
        def __init__(self) -> None:
            self.connection, self.count = "open", 0

        def __getstate__(self) -> dict[str, Any]:
            del self.__dict__["connection"]
            return self.__dict__

    assert [*(AttributeHasher().digests(obj := Careless(), "") or ())] == ["count"]
    assert [*vars(obj).items()] == [("connection", "open"), ("count", 0)]


def test_submissions_call_the_hook_once(monkeypatch: pytest.MonkeyPatch) -> None:
    for owner in (ray.actor.ActorMethod, ray.actor.ActorClass, ray.remote_function.RemoteFunction):
        monkeypatch.setattr(owner, "_remote", lambda *_, **__: "reference")
    hook: Any = itertools.count().__next__
    call_before_submissions(hook)
    call_before_submissions(hook)
    task: Any = ray.remote(lambda: None)
    assert task.remote() == task.options(num_cpus=0).remote() == "reference"
    assert hook() == 2


def test_keyed_call_is_observed_under_the_name_of_its_command() -> None:
    watcher = Observed().elect().machine.observer
    for _ in watcher.watch([[KEYED_CALL_METHOD, 0, "key", b"", encode_fenced("lock", 1, call("add", count=2))]]):
        assert not watcher.samples
    assert [sample.command for sample in watcher.samples] == ["add"]
