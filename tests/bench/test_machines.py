"""`rayraft bench --machines` makes machines and runs itself again on them."""

import pytest
from typer.testing import CliRunner

from rayraft.bench import emulated
from rayraft.bench.report.report import without_options
from rayraft.cli import app


@pytest.mark.parametrize("option", [["--machines", "3"], ["--machines=3"]])
def test_machines_option_is_stripped_from_the_relaunched_command(option: list[str]) -> None:
    assert without_options(["bench", *option, "--seconds", "2"], "--machines") == ["bench", "--seconds", "2"]


def test_machines_option_fails_with_the_reason_if_emulation_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(emulated, "why_not", lambda: "namespaces need Linux")
    result = CliRunner().invoke(app, ["bench", "--machines", "3"])
    assert result.exit_code == 2
    assert "namespaces need Linux" in " ".join(result.output.split())


def test_machines_and_address_options_are_mutually_exclusive() -> None:
    result = CliRunner().invoke(app, ["bench", "--machines", "3", "--address", "10.0.0.1:6379"])
    assert result.exit_code == 2
    assert "remove --address" in " ".join(result.output.split())


def test_keep_without_a_data_dir_warns_before_the_machines_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.cli.lab.bench._run_on_simulated_machines", lambda *_: 0)
    result = CliRunner().invoke(app, ["bench", "--machines", "3", "--keep"])
    assert result.exit_code == 0
    assert "--keep is ignored" in result.output
