"""A newcomer's mistakes get an early, readable answer, and a report names the command that was typed."""

import io
import sys
from pathlib import Path

import pytest
from rich.console import Console

import rayraft
from rayraft.bench.outputs import Outputs
from rayraft.bench.peers.etcd_binary import check_etcd_path
from rayraft.bench.report.results import Results
from rayraft.lab.environment import TYPED_COMMAND_ENV_VAR, describe_environment


def test_report_from_emulated_machines_shows_the_original_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(TYPED_COMMAND_ENV_VAR, "rayraft bench --machines 3")
    assert describe_environment()["command"] == "rayraft bench --machines 3"


def test_skipped_benchmark_section_prints_its_hint_without_line_wrapping() -> None:
    hint, output = "not measured: use --machines 3", io.StringIO()
    Console(file=output, width=80).print(Results("Leader locality", [], [hint]).table())
    assert hint in output.getvalue()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_unwritable_report_directory_is_rejected_before_the_run() -> None:
    with pytest.raises(rayraft.BadConfiguration, match="cannot write the report to /proc"):
        Outputs(json=Path("/proc/results.json")).check()


def test_a_missing_etcd_binary_is_reported_as_missing(tmp_path: Path) -> None:
    with pytest.raises(rayraft.BadConfiguration, match="does not exist"):
        check_etcd_path(tmp_path / "etcd")


def test_follow_workload_setting_rejects_a_string_instead_of_a_bool() -> None:
    with pytest.raises(rayraft.BadConfiguration, match="True or False, not 'False'"):
        rayraft.Settings(follow_workload="False")
