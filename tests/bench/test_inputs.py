"""Repeated options, the paths of reports, and a data directory that only the workers have. No test starts Ray."""

import errno
import os
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import ray
from typer.testing import CliRunner

from rayraft.bench import outputs, session
from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.outputs import Outputs
from rayraft.bench.request import Request, parse_request
from rayraft.bench.sections.workloads import prepare_runs
from rayraft.bench.session import DataDirSettings, temporary_group
from rayraft.cli import app
from rayraft.cli.lab import bench
from rayraft.errors import RayraftError

SUPERVISOR = ["ray::JobSupervisor"]


@pytest.fixture(autouse=True)
def requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    """Record the command's requests, and end it where it would connect to Ray."""
    parsed: list[Request] = []

    def record(*arguments: Any, **options: Any) -> Request:
        parsed.append(parse_request(*arguments, **options))
        return parsed[-1]

    monkeypatch.setattr(bench, "parse_request", record)
    monkeypatch.setattr(bench, "bench_session", Mock(side_effect=RayraftError("the run began")))
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    for name in ("RAY_ADDRESS", "SLURM_JOB_ID", outputs.RAY_JOB_ENV_VAR):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    return parsed


@pytest.fixture
def working_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "runtime_resources/working_dir_files/_ray_pkg_1"
    directory.mkdir(parents=True)
    monkeypatch.chdir(directory)
    return directory


def run(line: str) -> str:
    return CliRunner().invoke(app, ["bench", *line.split()]).output


def test_repeated_lists_are_combined(requests: list[Request]) -> None:
    printed = run("--only reads --only=ycsb,processes --nodes 1 --nodes 3,5 --processes 2 --processes 8")
    assert [*requests[0].sections] == ["reads", "ycsb", "processes"]
    assert (requests[0].plan.node_counts, requests[0].plan.processes) == ((1, 3, 5), (2, 8))
    assert "the last" not in printed
    run("quick --only reads --only links")
    assert [*requests[1].sections] == ["reads", "links"]


def test_repeated_workload_option_measures_both_files(requests: list[Request]) -> None:
    Path("workloada").write_text("readproportion=0.5\nupdateproportion=0.5\n")
    Path("large.dat").write_text("recordcount=200\n")
    run("--workload workloada --workload large.dat")
    first, second = prepare_runs(requests[0].plan)
    assert (first.load.workload.read, first.warnings) == (0.5, [])
    assert "large.dat sets no proportions" in second.warnings[0]


def test_repeated_single_values_keep_the_last_with_a_warning(requests: list[Request]) -> None:
    printed = run("--seconds 1 --seconds 2 --fsync --no-fsync --seed 4 --seed 4 -p recordcount=50 -p recordcount=60")
    plan = requests[0].plan
    assert (plan.seconds, plan.settings.fsync) == (2, False)
    assert "--seconds 1 is ignored" in printed
    assert "--fsync is ignored" in printed
    assert "--seed 4 is ignored" not in printed
    assert "-p recordcount=50 is ignored" in prepare_runs(plan)[0].warnings[0]


def test_workload_file_may_vanish_once_it_is_read() -> None:
    Path("mine").write_text("recordcount=123\n")
    plan = parse_request((), {"workload": "mine"}).plan
    Path("mine").unlink()
    assert prepare_runs(plan)[0].load.records == 123


@pytest.mark.parametrize(
    "line",
    [
        *("--json ~no-such-user/a", "--data-dir ~no-such-user/a", "--workload ~no-such-user/a"),
        *("compare ~no-such-user/a b", "--json out --csv out/a.csv", "--data-dir file/data"),
        *(f"{option} {'x' * 300}" for option in ("--json", "--workload")),
    ],
    ids=lambda line: line[:30],
)
def test_bad_path_gets_one_line(line: str) -> None:
    Path("file").touch()
    result = CliRunner().invoke(app, ["bench", *line.split()])
    assert result.exit_code == 2
    assert result.output.startswith("error: ")
    assert len(result.output.splitlines()) == 1


def test_check_leaves_files_as_they_are(tmp_path: Path) -> None:
    Path("old.json").write_text("earlier")
    Outputs.from_options({"json": "old.json", "csv": "new.csv"}).check()
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"old.json": "earlier"}


def test_absolute_path_and_machine_are_printed_even_if_another_file_fails(tmp_path: Path) -> None:
    report = Mock(save=Mock(side_effect=OSError(errno.ENOSPC, "disk full")), save_csv=Mock(return_value=None))
    lines: list[str] = []
    with pytest.raises(RayraftError, match=r"disk full while writing .*run\.json"):
        Outputs.from_options({"json": "run.json", "csv": "run.csv"}).write(report, lines.append)
    assert lines == [f"CSV: {tmp_path / 'run.csv'}", f"Saved on the machine {os.uname().nodename}."]


@pytest.mark.parametrize("ancestors", [[SUPERVISOR], [["/bin/sh", "-c", "rayraft bench --json run.json"], SUPERVISOR]])
def test_report_that_would_vanish_with_the_job_is_refused(
    ancestors: list[list[str]], working_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "ancestor_arguments", lambda _: iter(ancestors))
    assert run("--json run.json").startswith("error: --json run.json would be lost")
    assert "the run began" in run(f"--json {tmp_path}/run.json")


@pytest.mark.parametrize("parent", [["/bin/sh", "-c", "rayraft bench --json a && cat a"], ["bash", "run.sh"]])
def test_job_that_may_copy_its_report_is_only_warned(
    parent: list[str], working_dir: Path, requests: list[Request], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "ancestor_arguments", lambda _: iter([parent, SUPERVISOR]))
    assert "the run began" in run("--json a")
    assert requests[0].plan.option_warnings[0].startswith(f"--json {working_dir / 'a'} on the machine")


def test_slurm_job_is_warned_about_its_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_TMPDIR", str(tmp_path / "local"))
    (warning,) = Outputs.from_options({"json": "local/a", "csv": "home/a"}).warnings(str)
    assert warning.startswith(f"json {tmp_path / 'local/a'}")


def test_data_dir_need_not_exist_on_the_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("file").touch()  # not even root can create a directory below a file
    assert "the run began" in run("--address auto --data-dir file/data")
    start = Mock()
    monkeypatch.setattr(session, "start", start)
    monkeypatch.setattr("rayraft.bench.scratch.delete_on_other_machines", Mock())
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    disks = DataDirSettings(Path("file/data"))
    with collect_warnings() as warnings, temporary_group(disks):
        assert start.call_args.kwargs["data_dir"].parent == tmp_path / "file/data"
        assert not warnings
        with disks.directory() as for_baselines:
            assert for_baselines.is_dir()
            assert for_baselines.parent == Path(tempfile.gettempdir())
        assert "baselines" in warnings["data_dir"]
