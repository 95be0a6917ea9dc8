"""`rayraft bench quick` runs, with tiny sizes. This says nothing about speed."""

import json
from pathlib import Path

from typer.testing import CliRunner

from rayraft.bench.quick import QUICK_SECTIONS
from rayraft.bench.sections.index import SECTIONS
from rayraft.cli import app


def test_quick_benchmark_names_only_existing_sections() -> None:
    assert set(QUICK_SECTIONS) <= set(SECTIONS)


def test_quick_benchmark_shares_groups_between_sections_and_leaves_no_data(ray_cluster: None, tmp_path: Path) -> None:
    file, data = tmp_path / "run.json", tmp_path / "data"
    options = f"--nodes 1 --callers 4 --clients 3 --batch 20 --outstanding 64 --json {file} --data-dir {data}"
    sizes = "--only threads,coroutines,reads --seconds 0.2 --records 200 --commands 20"
    result = CliRunner().invoke(app, f"bench {options} quick {sizes}", env={"COLUMNS": "160"})
    assert result.exit_code == 0, result.output
    assert result.output.count("Starting 1 node") == 2, "only `reads` needs other settings"
    assert not data.exists()

    saved, sections = json.loads(file.read_text()), ["threads", "coroutines", "reads"]
    assert [*saved["repeats"][0]] == sections
    assert {name.partition(".")[0] for name in saved["figures"]} == {*sections}
    assert saved["repeats"][0]["threads"]["width"] == 3
    for name in sections:
        assert [(group["voters"], group["records"]) for group in saved["groups"][name]] == [(1, 200)]
