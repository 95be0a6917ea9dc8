"""A chaos run ends on time, and reports a check that did not complete as unfinished."""

import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import CommandTimeout
from rayraft.lab.chaos import final_check, nemesis
from rayraft.lab.chaos.admin import differing_keys
from rayraft.lab.chaos.final_check import FinalCheck
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.records import Call, WorkRecord
from rayraft.lab.chaos.report import summary_table
from rayraft.lab.chaos.run import ChaosPlan, Outcome, _build_outcome, faults_until
from rayraft.lab.chaos.schedule import Fault, FaultKind
from rayraft.lab.chaos.testbed.machines import BedError
from rayraft.lab.history import Kind, Operation
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.settings import Settings
from tests.lab.chaos.support import ScriptedGroup, text_of

GOOD_REPLIES: dict[str, Any] = {
    "read_final_state": {"list": ("a",)},
    "digests": {0: {1: (9, "ab"), 2: (9, "ab")}},
    "find_archive_damage": [],
    "compare_restored_copy": [],
    "find_damaged_blocks": [],
    "finish_work": [],
}


class ScriptedDriver:
    """Like a real driver, it is gone after a BedError."""

    def __init__(self, replies: dict[str, Any]) -> None:
        self._replies, self.is_closed = replies, False

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        assert not self.is_closed
        reply = self._replies[function.__name__]
        if isinstance(reply := reply(*arguments) if callable(reply) else reply, Exception):
            self.is_closed = isinstance(reply, BedError)
            raise reply
        return reply

    def close(self) -> None:
        self.is_closed = True


class ScriptedRun:
    """A group with every check and one acknowledged append, whose drivers give scripted replies."""

    def __init__(self, directory: Path) -> None:
        machines: Any = SimpleNamespace(shared=directory, machines={})
        self.group = Group(machines, [1, 2, 3], Settings(), by_label=True, on_disk=True, archived=True)
        self.group.books.add(Call(0.2, Operation("client", Kind.APPEND, "list", "a", 1, 0.1, 0.2)))
        self.replies = dict(GOOD_REPLIES)
        self.progress: list[str] = []

    def outcome(self, **replies: Any) -> Outcome:
        self.replies |= replies
        findings = FinalCheck(self.group, True, self.progress.append).run()
        return _build_outcome(ChaosPlan(disk=True, archive=True), self.group, [], findings, 0.0, 1.0)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedRun:
    scripted = ScriptedRun(tmp_path)
    monkeypatch.setattr("rayraft.lab.chaos.group.Driver", lambda *_: ScriptedDriver(scripted.replies))
    return scripted


def summary_row(outcome: Outcome, name: str) -> str:
    return next(line for line in text_of(summary_table(outcome)).splitlines() if name in line).split()[-1]


def test_final_check_of_a_healthy_run_passes_and_reports_each_step(run: ScriptedRun) -> None:
    assert run.outcome().result == "passed"
    checked = {line.partition(": checked in ")[0] for line in run.progress}
    assert checked >= {"final state", "history", "replicas", "archive", "blocks", "work"}


@pytest.mark.parametrize("error", [BedError("the driver timed out"), CommandTimeout("no reply")], ids=repr)
@pytest.mark.parametrize(
    ("function", "check", "row"),
    [
        ("read_final_state", "final state", "commands lost"),
        ("digests", "replicas", "replica states"),
        ("compare_restored_copy", "archive", "archive errors"),
        ("find_damaged_blocks", "blocks", "damaged blocks"),
        ("finish_work", "work", "result"),
    ],
)
def test_interrupted_final_check_marks_the_run_as_unfinished_instead_of_failed(
    run: ScriptedRun, function: str, check: str, row: str, error: Exception
) -> None:
    run.group.worked += [WorkRecord(0.1, "worker", "put", "job"), WorkRecord(0.1, "worker", "started", "run")] * (
        check == "work"
    )
    outcome = run.outcome(**{function: error})
    assert (outcome.result, outcome.passed, outcome.problems) == ("unfinished", False, [])
    assert list(outcome.unfinished) == [check]
    assert summary_row(outcome, row) == "unfinished"


def test_unfinished_check_keeps_the_violations_found_so_far(run: ScriptedRun) -> None:
    run.group.worked += [WorkRecord(0.1, "worker", "done", "job 1")] * 2
    outcome = run.outcome(
        find_damaged_blocks=lambda replica: BedError("timed out") if replica else ["block 7 is damaged"],
        finish_work=BedError("timed out"),
    )
    assert outcome.result == "failed"
    assert outcome.problems == [["job 1 was acknowledged 2 times"], ["block 7 is damaged"]]
    assert "replica 2 of 3" in outcome.unfinished["blocks"]
    assert summary_row(outcome, "damaged blocks") == "1"


@pytest.mark.parametrize(
    "replies",
    [
        {"read_final_state": {}},
        {"digests": {0: {1: (9, "ab"), 2: (9, "cd")}}},
        {"find_archive_damage": ["log/7 is missing"]},
        {"compare_restored_copy": ["list differs after a restore"]},
    ],
    ids=lambda replies: next(iter(replies)),
)
def test_violation_found_by_the_final_check_fails_the_chaos_run(run: ScriptedRun, replies: dict[str, Any]) -> None:
    assert run.outcome(**replies).result == "failed"


def test_slow_check_reports_its_progress(run: ScriptedRun, monkeypatch: pytest.MonkeyPatch) -> None:
    def find_damaged_blocks(replica: int) -> list[str]:
        while not any(f"blocks (replica {replica + 1} of 3)" in line for line in run.progress[-1:]):
            time.sleep(0.001)
        return []

    monkeypatch.setattr(final_check, "PROGRESS_SECONDS", 0.001)
    assert run.outcome(find_damaged_blocks=find_damaged_blocks, finish_work=[]).passed


def test_history_check_stops_at_the_deadline(run: ScriptedRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.lab.chaos.group.seconds_left", lambda: -1.0)
    outcome = run.outcome()
    assert (outcome.result, list(outcome.unfinished)) == ("unfinished", ["history"])


def test_restore_comparison_ignores_keys_that_changed_in_the_original_during_the_restore() -> None:
    before, after = (
        {"same": 1, "late": 1, "stale": 2, "lost": 1},
        {"same": 1, "late": 3, "stale": 2, "lost": 1, "new": 1},
    )
    copy = {"same": 1, "late": 2, "stale": 1, "new": 1, "extra": 1}
    assert differing_keys(before, copy, after) == ["extra", "lost", "stale"]


@pytest.mark.long
def test_recovery_cut_short_by_the_deadline_is_not_reported_as_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nemesis, "FRESH_SECONDS", 0.0)
    with deadline(0.0):
        injection = nemesis.Nemesis(ScriptedGroup(tmp_path, None)).run_fault(
            Fault(1, FaultKind.MACHINE_REPLACED, 0.0, 0.0, 0)
        )
    assert str(injection) == "m2; still recovering when the time was up"
    assert injection.recovery_error == injection.failed == injection.missing == ""


@pytest.mark.parametrize(
    ("seconds_per_fault", "until", "last_start"), [(10, 600, 590), (70, 600, 490), (500, 600, 500), (10, 0, 0)]
)
def test_fault_injection_stops_early_enough_for_the_final_check(
    seconds_per_fault: int, until: int, last_start: int
) -> None:
    faults, starts = (Fault(number, FaultKind.LEADER_KILLED, 0.0, 0.0, 0) for number in count()), list[int]()
    for _ in faults_until(faults, until, lambda: len(starts) * seconds_per_fault):
        starts.append(len(starts) * seconds_per_fault)
    assert starts[-1] == last_start
