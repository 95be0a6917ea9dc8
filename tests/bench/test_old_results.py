"""Result files of rayraft 1.x load under the current names.

`results_of_1_3.json` is what 1.3.0 saves for the example results of the sections whose names have changed since.
"""

import copy
import json
from pathlib import Path
from typing import Any

import pytest

from rayraft.bench.formats.bench_results import with_current_names
from rayraft.bench.plan import Plan
from rayraft.bench.report.compare import SavedRun, compare
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.sections.index import SECTIONS
from rayraft.errors import BadConfiguration
from tests.bench.saved_runs import SAVED_RUNS
from tests.bench.support import SURROUNDINGS, everything

SAMPLE = Path(__file__).with_name("results_of_1_3.json")


def old_run(raw: dict[str, Any], *metrics: str, **rest: Any) -> dict[str, Any]:
    return {"format": 2, "settings": {}, "figures": dict.fromkeys(metrics), "repeats": [raw], **rest}


def test_file_of_1_3_reads_like_the_same_results_saved_today() -> None:
    old = SavedRun.read(SAMPLE, "old").content
    examples = everything(1.0)
    sections = {name: examples[name] for name in old["repeats"][0]}
    report = Report(SURROUNDINGS, plan_settings_as_json(Plan()), [sections])
    new = SavedRun.read(report.as_json(), "new").content
    for key in ("format", "figures", "groups", "repeats"):
        assert old[key] == new[key]
    comparison = report.compare(SAMPLE)
    assert [change.name for change in comparison.changes] == [*report.figures()]
    assert not [line for line in comparison.differences if "peers_alone" in line]
    assert "failover.downtime.p50" in comparison._repr_html_()


@pytest.mark.parametrize("run", SAVED_RUNS)
def test_saved_run_keeps_every_metric_under_a_current_section(run: str) -> None:
    stored = SAVED_RUNS[run]
    converted = SavedRun.read(stored, "run").content
    assert [*converted["figures"].values()] == [*stored["figures"].values()]
    assert {name.partition(".")[0] for name in converted["figures"]} <= SECTIONS.keys()
    assert "change" in repr(compare(stored, stored))


def test_sections_that_ran_at_several_sizes_are_converted_everywhere() -> None:
    run = old_run(
        {"writes@5": {"rows": [{"shape": "single"}]}, "sizes@5": {"rows": [{"style": "packed", "pipe": 1.0}]}},
        "writes@5.single.amplification",
        groups={"writes@5": []},
        broken=["sizes@5"],
    )
    original = copy.deepcopy(run)
    converted = with_current_names(run)
    assert converted["repeats"][0] == {
        "write-amplification@5": {"rows": [{"shape": "pipelined"}]},
        "value-size@5": {"rows": [{"style": "batched", "replicated_write": 1.0}]},
    }
    assert [*converted["figures"]] == ["write-amplification@5.pipelined.amplification"]
    assert [*converted["groups"]] == ["write-amplification@5"]
    assert converted["broken"] == ["value-size@5"]
    assert run == original


def test_names_that_the_user_chose_are_kept() -> None:
    method = {"method": "anatomy", "alone": {}}
    workloads = {"rows": {"pipe": {"pipe": None}}, "properties": {"pipe": {"workload": "CoreWorkload"}}}
    converted = with_current_names(
        old_run({"anatomy": method, "workload": workloads}, "anatomy.alone.p50", "workload.pipe.rate")
    )
    assert [*converted["figures"]] == ["anatomy.alone.p50", "ycsb.pipe.rate"]
    assert converted["repeats"][0] == {
        "anatomy": method,
        "ycsb": {"rows": {"pipe": {"replicated_write": None}}, "properties": workloads["properties"]},
    }


def test_method_with_the_new_name_of_a_section_stays_apart_from_it() -> None:
    run = old_run({"callers": {}, "threads": {"method": "threads"}}, "callers.rate", "threads.callers.rate")
    converted = with_current_names(run)
    assert [*converted["repeats"][0]] == ["threads", "threads 2"]
    assert [*converted["figures"]] == ["threads.rate", "threads 2.callers.rate"]


def test_current_file_is_not_converted() -> None:
    run = old_run({"kills": {}}, "kills.alone.p50", format=Report({}, {}).as_json()["format"])
    assert with_current_names(run) == run


@pytest.mark.parametrize("content", [[], {}, old_run({"kills": 1}), old_run({}, format="2")])
def test_other_json_is_refused(content: Any, tmp_path: Path) -> None:
    path = tmp_path / "other.json"
    path.write_text(json.dumps(content))
    with pytest.raises(BadConfiguration, match="was not written by"):
        SavedRun.read(path, "run")
