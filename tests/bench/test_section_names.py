"""A section has one name: in `--only`, in reports and in saved files."""

import contextlib
import csv
import io
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console
from typer.testing import CliRunner

from rayraft.bench.plan import Plan
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.request import parse_request
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.selection import check_sections
from rayraft.cli import all_commands, app
from rayraft.cli.lab.bench import HELP_PANELS, OTHER_OPTIONS_PANEL
from rayraft.errors import BadConfiguration
from tests.bench.support import SURROUNDINGS, everything

NAMES = {
    "anatomy": "breakdown",
    "callers": "threads",
    "kills": "failover",
    "large_calls": "large-calls",
    "nodes": "group-size",
    "offered": "open-loop",
    "packed": "batched",
    "shards": "sharding",
    "single": "pipelined",
    "sizes": "value-size",
    "slow_disk": "slow-disk",
    "steady_state": "steady-state",
    "workload": "ycsb",
    "writes": "write-amplification",
}


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES.values())
def test_section_is_saved_under_the_name_that_selects_it(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    console = Console(file=io.StringIO())
    monkeypatch.setitem(SECTIONS, name, lambda plan, stage: everything(1.0)[name])
    monkeypatch.setattr("rayraft.cli.lab.bench.bench_session", lambda *_: contextlib.nullcontext(console))
    json_file, csv_file = tmp_path / "run.json", tmp_path / "run.csv"
    result = CliRunner().invoke(app, ["bench", "--only", name, "--json", str(json_file), "--csv", str(csv_file)])
    assert result.exit_code == 0, result.output
    saved = json.loads(json_file.read_text())
    assert list(saved["repeats"][0]) == [name]
    assert {metric.partition(".")[0] for metric in saved["figures"]} == {name}
    assert {line["section"] for line in csv.DictReader(csv_file.read_text(encoding="utf-8").splitlines())} == {name}


@pytest.mark.parametrize(("old", "new"), NAMES.items())
def test_error_for_a_name_from_an_old_result_file_gives_the_current_name(old: str, new: str) -> None:
    with pytest.raises(BadConfiguration, match=f"unknown section {old}: use {new} instead of {old}"):
        check_sections(["reads", old])


def test_errors_and_html_reports_use_the_section_names() -> None:
    with pytest.raises(BadConfiguration, match="choose from sequential, reads, open-loop, breakdown, pipelined"):
        check_sections(["speed"])
    page = render_page(Report(SURROUNDINGS, plan_settings_as_json(Plan()), [everything(1.0)]), [])
    for name in NAMES.values():
        assert f'<h2 id="{name}">{name}</h2>' in page
        assert f"--only {name}<" in page


def test_method_with_the_name_of_a_selected_section_is_measured_too() -> None:
    method = SimpleNamespace(remote=None, _name="threads")
    assert [*parse_request([method, "threads"], {}).sections] == ["threads 1", "threads"]
    assert [*parse_request(["threads", method], {}).sections] == ["threads", "threads 2"]


def test_help_starts_with_the_common_commands_and_groups_the_options() -> None:
    shown = CliRunner().invoke(app, ["bench", "--help-all"], env={"COLUMNS": "120"}).output
    marks = ["rayraft bench --only peers", "Latency", *HELP_PANELS, OTHER_OPTIONS_PANEL]
    assert sorted(marks, key=shown.index) == marks
    options = {option.name for option in all_commands().commands["bench"].params}
    assert {name for names in HELP_PANELS.values() for name in names} <= options
