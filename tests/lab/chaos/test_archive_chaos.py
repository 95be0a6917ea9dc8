"""`rayraft chaos --archive`: the checker, the schedule, and a short run."""

import json
import sys
from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.lab.chaos.archive import run
from rayraft.lab.chaos.archive.check import Destruction, check_restore
from rayraft.lab.chaos.archive.journal import LedgerLine, RestoredState, WriteReply, read_replies
from rayraft.lab.chaos.archive.schedule import Disaster, Round, rounds

# One write per second, of which the third is durable. The cluster is destroyed at 5.5 s.
LINES = [LedgerLine("w", number, 100 + number) for number in range(6)]
REPLIES = [WriteReply("w", number, number == 2, float(number), number, 100 + number) for number in range(6)]
OLD = Destruction(RestoredState([], 99, 0.0), REPLIES, 5.5, max_window=2.0)
FENCED = WriteReply("w", 6, False, 9.0, error="ArchiveFenced")
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="finds its processes in /proc")


def restored(lines: list[LedgerLine], first_token: int = 200) -> RestoredState:
    return RestoredState(lines, first_token, 0.0)


def test_restore_check_allows_losing_recent_writes_within_the_loss_window() -> None:
    verdict = check_restore(OLD, restored(LINES[:4]))
    assert (verdict.violations, verdict.lost, verdict.window) == ([], 2, 1.5)
    assert not check_restore(replace(OLD, outage_at=4.0), restored(LINES[:3])).violations
    taken_over = replace(OLD, replies=[*REPLIES, FENCED], destroyed_at=20.0, was_taken_over=True)
    assert not check_restore(taken_over, restored(LINES[:4])).violations


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (replace(OLD, max_window=9.0), restored(LINES[:2]), 'durability="archive" are lost'),
        (OLD, restored(LINES[:3]), "not archived after 2.50 s"),
        (replace(OLD, outage_at=4.0, max_window=0.5), restored(LINES[:3]), "not archived after 1.00 s"),
        (replace(OLD, outage_at=5.2), restored(LINES), "stopped acknowledging"),
        (OLD, restored([LINES[0], *LINES[2:]]), "not a prefix"),
        (OLD, restored([*LINES, LedgerLine("w", 5, 106)]), "more than once"),
        (OLD, restored([*LINES, LedgerLine("w", 6, 105)]), "do not increase"),
        (OLD, restored(LINES[:4], first_token=105), "issued after token 105"),
        (replace(OLD, initial=restored(LINES), replies=[]), restored(LINES[:5], 300), "previous restore"),
        (replace(OLD, was_taken_over=True), restored(LINES), "did not raise ArchiveFenced"),
    ],
)
def test_restore_check_detects_each_kind_of_violation(old: Destruction, new: RestoredState, expected: str) -> None:
    (violation,) = check_restore(old, new).violations
    assert expected in violation


def test_journal_reader_ignores_a_partially_written_last_line(tmp_path: Path) -> None:
    (tmp_path / "w.journal").write_text('{"writer":"w","sequence":0,"durable":false,"time":1}\n{"writer":')
    assert [reply.sequence for reply in read_replies(tmp_path)] == [0]


def test_disaster_schedule_is_reproducible_and_starts_with_one_disaster_of_each_kind() -> None:
    planned = list(islice(rounds(3, [*Disaster]), 60))
    assert planned == list(islice(rounds(3, [*Disaster]), 60))
    assert {each.disaster for each in planned[:6]} == {*Disaster}
    assert {each.takeover for each in planned} == {True, False}
    assert all(each.takeover for each in planned if each.disaster is Disaster.TAKEOVER)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--archive", "--machines", "3"],
        ["--archive", "--faults", "bridge"],
        ["--upload-seconds", "2"],
        ["--archive", "--disk", "--upload-seconds", "2"],
    ],
)
def test_incompatible_archive_chaos_options_are_rejected(arguments: list[str]) -> None:
    assert CliRunner().invoke(app, ["chaos", "--plan", *arguments]).exit_code == 2
    assert CliRunner().invoke(app, ["chaos", "--plan", "--archive"]).exit_code == 0


@needs_linux
@pytest.mark.cluster
@pytest.mark.usefixtures("light_ray")
@pytest.mark.release
def test_archive_chaos_run_passes_with_a_store_outage_and_a_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "can_run_s3_server", lambda: False)  # it takes 17 s to start
    # A write must be acknowledged in the second half of the outage, so that half has to outlast a stall or an election.
    monkeypatch.setattr(run, "MIN_OUTAGE_SECONDS", 12.0)
    planned = [Round(disaster, 1.0, 0.0, True) for disaster in (Disaster.STORE_OUTAGE, Disaster.TAKEOVER)]
    outcome = run.run_archive_chaos(planned, upload_seconds=60.0)
    assert (outcome.failure, outcome.violations) == ("", [])
    assert [each.verdict.durable > 0 for each in outcome.rounds] == [True, True]
    assert outcome.rounds[0].verdict.lost > 0


@needs_linux
def test_a_violation_fails_the_command(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    verdict = check_restore(replace(OLD, max_window=9.0), restored(LINES[:2]))
    outcome = run.ArchiveOutcome("a directory", [run.RoundResult("under load", True, "", 1.0, verdict)])
    monkeypatch.setattr("rayraft.cli.lab.chaos.run_archive_chaos", lambda *_: outcome)
    result = CliRunner().invoke(app, ["chaos", "--archive", "--out", str(tmp_path)])
    assert result.exit_code == 1
    assert 'durability="archive" are lost' in result.output
    assert not json.loads((tmp_path / "archive-chaos.json").read_text())["passed"]
