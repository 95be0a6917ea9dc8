"""The schedule of a chaos run depends on its seed alone."""

import sys
from collections import Counter
from itertools import islice
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.lab.chaos.schedule import (
    FAULTS_DURING_RESHARDING,
    NON_OVERLAPPING_FAULTS,
    UNSHARDED_FAULTS,
    FaultKind,
    random_schedule,
    repeated_schedule,
)


def test_same_seed_gives_the_same_fault_schedule() -> None:
    assert list(islice(random_schedule(5), 100)) == list(islice(random_schedule(5), 100))
    assert list(islice(random_schedule(5), 20)) != list(islice(random_schedule(6), 20))


def test_schedule_includes_every_fault_kind_equally_often() -> None:
    faults = list(islice(random_schedule(1), 10 * len(UNSHARDED_FAULTS)))
    assert set(Counter(fault.kind for fault in faults).values()) == {10}
    assert any(fault.overlapping_fault for fault in faults)
    for fault in faults:
        low, high = fault.kind.duration_range
        assert low <= fault.seconds <= high
        assert fault.overlapping_fault is None or fault.kind not in NON_OVERLAPPING_FAULTS


def test_resharding_always_overlaps_with_another_fault() -> None:
    moves = [fault for fault in islice(random_schedule(1, tuple(FaultKind)), 2000) if fault.kind is FaultKind.RESHARDED]
    assert {fault.overlapping_fault for fault in moves} == set(FAULTS_DURING_RESHARDING)


def test_schedule_contains_only_the_requested_fault_kinds() -> None:
    kinds = [FaultKind.PARTIAL_PARTITION, FaultKind.LEADER_ISOLATED]
    assert {fault.kind for fault in islice(random_schedule(3, kinds), 10)} == set(kinds)
    assert [fault.kind for fault in repeated_schedule(3, kinds, 2)] == kinds * 2


def test_plan_option_prints_a_reproducible_schedule_without_running_it() -> None:
    arguments = ["chaos", "--plan", "--seed", "7", "--faults", "leader cut,bridge"]
    first, second = (CliRunner().invoke(app, arguments, env={"COLUMNS": "200"}) for _ in range(2))
    assert first.exit_code == 0
    assert first.output == second.output
    assert len(first.output.splitlines()) == 4
    assert "bridge (partial partition) for" in first.output


def test_unknown_fault_kind_is_rejected() -> None:
    result = CliRunner().invoke(app, ["chaos", "--plan", "--faults", "gremlins"], env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert "choose from: leader process killed" in result.output
    assert "with --shards also: host killed" in result.output


@pytest.mark.skipif(sys.platform != "linux", reason="chaos runs require Linux")
@pytest.mark.parametrize("options", [[], ["--archive"]])
def test_an_unusable_output_directory_is_refused_before_the_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, options: list[str]
) -> None:
    monkeypatch.setattr("rayraft.cli.lab.chaos.why_not", lambda: None)
    for run in ("run_chaos", "run_archive_chaos"):
        monkeypatch.setattr(f"rayraft.cli.lab.chaos.{run}", lambda *_: pytest.fail("the run has started"))
    (file := tmp_path / "file").touch()
    result = CliRunner().invoke(app, ["chaos", *options, "--out", str(file)])
    assert result.exit_code == 2
    assert "it is a file" in " ".join(result.output.split())


def test_interrupted_run_leaves_no_stale_report_from_an_earlier_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("rayraft.cli.lab.chaos.why_not", lambda: None)
    monkeypatch.setattr("rayraft.cli.lab.chaos.run_chaos", interrupt)
    for name in ("chaos.json", "notes.txt"):
        (tmp_path / name).touch()
    assert CliRunner().invoke(app, ["chaos", "--out", str(tmp_path)]).exit_code == 130
    assert [file.name for file in tmp_path.iterdir()] == ["notes.txt"]


def test_even_node_count_is_rejected_before_machines_are_created(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.cli.lab.chaos.why_not", lambda: "it has come too far")
    result = CliRunner().invoke(app, ["chaos", "--machines", "4"], env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert "an even number adds no fault tolerance" in result.output
