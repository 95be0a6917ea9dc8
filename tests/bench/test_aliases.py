"""Sections accept their aliases and their keys. Reports show the aliases, and the JSON keeps the keys."""

from __future__ import annotations

import contextlib
import io
import json
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from rayraft.bench.aliases import SECTION_ALIASES
from rayraft.bench.plan import Plan
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.selection import check_sections
from rayraft.cli import all_commands, app
from rayraft.cli.lab.bench import HELP_PANELS, OTHER_OPTIONS_PANEL
from rayraft.errors import BadConfiguration
from tests.bench.support import SURROUNDINGS, everything, named, text


@pytest.mark.long
@pytest.mark.parametrize(("alias", "key"), SECTION_ALIASES.items())
def test_benchmark_section_run_by_its_alias_is_saved_in_json_under_its_original_name(
    alias: str, key: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    console = Console(file=io.StringIO())
    monkeypatch.setitem(SECTIONS, key, lambda plan, stage: everything(1.0)[key])
    monkeypatch.setattr("rayraft.cli.lab.bench.bench_session", lambda address: contextlib.nullcontext(console))
    for name in (alias, key):
        path = tmp_path / f"{name}.json"
        assert CliRunner().invoke(app, ["bench", "--only", name, "--json", str(path)]).exit_code == 0
        saved = json.loads(path.read_text())
        assert list(saved["repeats"][0]) == [key]
        assert {metric.partition(".")[0] for metric in saved["figures"]} == {key}
    assert check_sections([alias, key]) == [key]


def test_errors_and_html_reports_use_the_standard_section_names() -> None:
    assert SECTIONS.keys().isdisjoint(SECTION_ALIASES)
    with pytest.raises(BadConfiguration, match="choose from sequential, reads, open-loop, breakdown, pipelined"):
        check_sections(["speed"])
    page = render_page(Report(SURROUNDINGS, plan_settings_as_json(Plan()), [everything(1.0)]), [])
    for alias, key in SECTION_ALIASES.items():
        assert f'<h2 id="{key}">{alias}</h2>' in page
        assert f"--only {alias}<" in page


def test_help_starts_with_the_common_commands_and_groups_the_options() -> None:
    shown = CliRunner().invoke(app, ["bench", "--help-all"], env={"COLUMNS": "120"}).output
    marks = ["rayraft bench --only peers", "Latency", *HELP_PANELS, OTHER_OPTIONS_PANEL]
    assert sorted(marks, key=shown.index) == marks
    options = {option.name for option in all_commands().commands["bench"].params}
    assert {name for names in HELP_PANELS.values() for name in names} <= options


def test_comparison_table_shows_readable_scenario_labels_but_metric_names_stay_unchanged() -> None:
    peers = everything(1.0)["peers"]
    assert {"1000_singly.etcd.rate", "best_batch.rayraft,_by_commands.rate"} <= named(peers).keys()
    assert "pipelined, 1,000 in flight" in text(peers.table())
    assert "singly" not in text(peers.table())
