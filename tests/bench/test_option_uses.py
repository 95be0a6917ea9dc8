"""Every option is applied by a section, or else reported. The declaration is compared with the sections' code."""

import contextlib
import json
import pickle
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

import rayraft
from rayraft.bench import notebook
from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.plan import Plan, option_flag
from rayraft.bench.report.report import Report
from rayraft.bench.request import PLAN_OPTIONS, RUN_OPTIONS, parse_request
from rayraft.bench.sections.index import CATALOG, SECTIONS, USER_METHODS
from rayraft.bench.sections.throughput import _with_value_size
from rayraft.cli import all_commands, app
from rayraft.errors import BadConfiguration
from tests.bench.option_reads import options_read
from tests.bench.support import plain, text, throughput

# Options that a section's code mentions without applying them.
READ_IN_VAIN = {
    "value-size": {"value_size"},  # replaced by each of `value_sizes`
    "links": {"links"},  # replaced by both settings
    "snapshots": {"records"},  # replaced by `snapshot_keys`
    "recovery": {"warmup"},  # only timed loads are warmed up
    "memory": {"warmup"},
}
# A valid value for each option that differs from the default.
VALUES: dict[str, Any] = {
    "nodes": 5, "fsync": False, "links": False, "keep": True, "data_dir": "data", "etcd": "/bin/true",
    "archive": "/archive", "workload": "A", "properties": "fieldcount=2", "disk_references": "etcd", "records": 30_000,
    "group_sizes": 3,
}  # fmt: skip
SECTION_OPTIONS = [name for name in PLAN_OPTIONS if name not in ("delay_ms", "jitter_ms")]
METHOD = SimpleNamespace(remote=None, _name="deposit")


def applied_by(section: str) -> set[str]:
    return options_read(CATALOG[section].measure) - {*CATALOG[section].fixed} - READ_IN_VAIN.get(section, set())


def warnings(*what: Any, **options: Any) -> tuple[str, ...]:
    return parse_request(what, options).plan.option_warnings


@pytest.mark.parametrize("section", [*SECTIONS, USER_METHODS])
def test_declared_options_are_those_that_the_code_of_a_section_reads(section: str) -> None:
    assert CATALOG[section].options == applied_by(section)
    assert READ_IN_VAIN.get(section, set()) <= options_read(CATALOG[section].measure)


@pytest.mark.parametrize("section", [name for name in SECTIONS if CATALOG[name].fixed])
def test_fixed_options_replace_those_of_the_user(section: str) -> None:
    given: dict[str, Any] = {"nodes": 1, "fsync": False, "links": False}
    record = CATALOG[section]
    plan = record.with_fixed_options(Plan.from_options(**given))
    fixed = {name: value for name, value in record.fixed.items() if value is not None}
    assert {"nodes": plan.nodes, "fsync": plan.settings.fsync, "links": plan.settings.links} == given | fixed


@pytest.mark.parametrize("section", [*SECTIONS, USER_METHODS])
def test_each_option_is_applied_or_reported(section: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.bench.plan.check_etcd_path", str)
    monkeypatch.setattr("rayraft.bench.harness.section.sys", SimpleNamespace(platform="linux"))
    what, applied = METHOD if section == USER_METHODS else section, applied_by(section)
    for option in SECTION_OPTIONS:
        value = (3, 5) if (section, option) == ("group-size", "nodes") else VALUES.get(option, 100)
        for quick in False, True:
            if option == "rate" and option not in applied:
                with pytest.raises(BadConfiguration, match="--rate applies to"):
                    parse_request([what], {option: value}, quick=quick)
                continue
            found = parse_request([what], {option: value}, quick=quick).plan.option_warnings
            label = "deposit" if what is METHOD else section
            expected = [] if option in applied else [f"{option} is ignored by {label}"]
            assert [warning.partition(":")[0].rstrip(".") for warning in found] == expected


@pytest.mark.parametrize(
    ("what", "options", "expected"),
    [
        (["ycsb", "threads"], {"rate": 9}, ["rate is ignored by threads: it applies to open-loop, ycsb, curve."]),
        ([METHOD, "imports"], {"rate": 9}, ["rate is ignored by imports: it applies to open-loop, ycsb, curve."]),
        (["peers", "reads"], {"nodes": (3, 5)}, ["nodes is ignored by peers: the group always has 3 nodes."]),
        (["peers"], {"nodes": 3, "fsync": True, "rate": None}, []),
        (["failover", "reads"], {"kills": 2}, []),
        (["sequential"], {"seconds": 1, "commands": 40}, ["seconds is ignored by sequential: commands takes"]),
        (["threads"], {"clients": 2, "callers": 3}, ["callers is ignored by threads: clients takes precedence."]),
        (["ycsb"], {"clients": 2, "outstanding": 3}, ["outstanding is ignored by ycsb: clients takes precedence."]),
        ([METHOD], {"rate": 9, "callers": 3}, ["callers is ignored by deposit: rate takes precedence."]),
        (["disk"], {"seconds": 1, "disk_references": "memory"}, ["seconds is ignored by disk: it applies to etcd"]),
        (["group-size"], {"nodes": 5}, ["nodes is ignored by group-size: give a list of sizes"]),
        (["tls", "reads"], {"address": "head:6379"}, ["address is ignored by tls"]),
        (["reads"], {"machines": 3, "keep": True}, ["keep is ignored"]),
        (["reads"], {"cores": 0.5}, ["cores is ignored"]),
        (["reads"], {"arguments": (1,)}, ["arguments is ignored"]),
        ([METHOD], {"arguments": {"depsit": 1}}, ["arguments['depsit'] is ignored"]),
    ],
)
def test_warnings_depend_on_the_other_options_and_sections(
    what: list[Any], options: dict[str, Any], expected: list[str]
) -> None:
    found = warnings(*what, **options)
    assert len(found) == len(expected)
    assert all(map(str.startswith, found, expected)), found


@pytest.mark.parametrize(
    ("section", "option", "other"), [(key, *pair) for key in CATALOG for pair in CATALOG[key].overridden_by.items()]
)
def test_option_that_another_overrides_is_reported(section: str, option: str, other: str) -> None:
    [warning] = warnings(
        METHOD if section == USER_METHODS else section, **{each: VALUES.get(each, 40) for each in (option, other)}
    )
    assert warning.startswith(f"{option} is ignored by ")
    assert warning.endswith(f"{other} takes precedence.")


def test_address_causes_a_warning_if_ray_is_already_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.bench.request.is_connected", lambda: True)
    assert "call ray.shutdown() first" in warnings("reads", address="127.0.0.1:1")[0]
    assert not warnings("reads", address="auto")


@pytest.fixture
def plans(monkeypatch: pytest.MonkeyPatch) -> list[Plan]:
    """Replace Ray and the sections, and collect the plan that each section receives."""
    received: list[Plan] = []

    def section(plan: Plan, stage: object) -> Any:
        received.append(plan)
        return plain("p50", 0.1)

    for name in SECTIONS:
        monkeypatch.setitem(SECTIONS, name, section)
    for module in ("rayraft.cli.lab.bench", notebook.__name__):
        monkeypatch.setattr(f"{module}.bench_session", lambda *_: contextlib.nullcontext(Console(width=200)))
    monkeypatch.setattr("rayraft.bench.suite.wait_until_idle", lambda _: True)
    return received


def bench(*words: str) -> str:
    result = CliRunner().invoke(app, ["bench", *words])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def test_every_command_line_option_is_a_keyword() -> None:
    names = {option.name.removesuffix("_file") for option in all_commands().commands["bench"].params}
    assert names - {"help_all", "verbose"} == {*PLAN_OPTIONS, *RUN_OPTIONS} - {"arguments"}


def test_command_line_and_python_build_the_same_plan(plans: list[Plan]) -> None:
    options = {"only": "processes", "processes": 2, "nodes": 1, "seconds": 8, "records": 40_000}
    bench(*(word for name, value in options.items() for word in (option_flag(name), str(value))), "--no-links")
    rayraft.benchmark(links=False, **options)
    assert plans[0] == plans[1]
    assert (plans[0].processes, plans[0].settings.links) == ((2,), False)


def test_default_seconds_can_be_told_from_the_same_value_given(plans: list[Plan]) -> None:
    rayraft.benchmark("sequential")
    rayraft.benchmark("sequential", seconds=8)
    rayraft.benchmark(only=["sequential"], seconds=timedelta(seconds=8))
    assert [plan.given for plan in plans] == [(), ("seconds",), ("seconds",)]


def test_warning_reaches_the_terminal_the_notebook_and_the_json(plans: list[Plan], tmp_path: Path) -> None:
    file = tmp_path / "run.json"
    assert "--value-size is ignored by imports" in bench("--only", "imports", "--value-size", "64", "--json", str(file))
    assert json.loads(file.read_text())["settings"]["option_warnings"] == ["--value-size is ignored by imports."]
    report: Any = rayraft.benchmark("imports", value_size=64)
    assert "value_size is ignored by imports" in repr(report)
    assert "value_size is ignored by imports" in report._repr_html_()


def test_quick_applies_the_options_before_it(plans: list[Plan], tmp_path: Path) -> None:
    before = ["--json", str(tmp_path / "run.json"), "--repeats", "2", "--value-sizes", "64,128", "--seconds", "5"]
    printed = bench(*before, "quick", "--only", "value-size", "--seconds", "3", "--keys", "100")
    assert (plans[0].value_sizes, plans[0].seconds, plans[0].records) == ((64, 128), 3, 16_000)
    assert len(json.loads((tmp_path / "run.json").read_text())["repeats"]) == 2
    for words in ("--seconds is given twice", "--keys is ignored"):
        assert words in printed


def test_paths_may_start_with_a_tilde(plans: list[Plan], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    bench("--only", "reads", "--json=~/a.json", "--data-dir=~/data")
    rayraft.benchmark("reads", csv="~/a.csv")
    assert plans[0].disks.data_dir == tmp_path / "data"
    assert (tmp_path / "a.csv").exists()
    assert "--nodes is ignored by compare" in bench("--nodes", "5", "compare", "~/a.json", "~/a.json")


def test_request_survives_the_trip_to_an_emulated_machine() -> None:
    request = parse_request(["all"], {"machines": 3, "nodes": 5})
    assert pickle.loads(pickle.dumps(request)) == request


def test_advice_on_repeats_needs_a_json_file(plans: list[Plan], tmp_path: Path) -> None:
    assert "bench compare" not in bench("--only", "imports")
    assert "add --repeats 4" in bench("--only", "imports", "--json", str(tmp_path / "run.json"))


def test_help_names_the_sections_of_an_option() -> None:
    helps = {option.name: option.help for option in all_commands().commands["bench"].params}
    assert helps["kills"].endswith("Used by: failover, coordination.")
    assert "Ignored by: peers" in helps["fsync"]


@pytest.mark.parametrize("value", [1.5, [2, 2.5], "1.5", float("nan"), float("inf"), 0, object()])
def test_list_of_counts_is_never_rounded(value: object) -> None:
    with pytest.raises(BadConfiguration, match="processes must be numbers"):
        Plan.from_options(processes=value)


def test_only_the_default_number_of_records_shrinks_and_the_report_says_so() -> None:
    with collect_warnings() as found:
        assert Plan.from_options(records=1_000_000).record_count == 1_000_000
        assert Plan.from_options(records=40_000, value_size=4096).record_count == 40_000
        assert not found
        assert Plan.from_options(value_size=4096).record_count == 16_384
        assert "16,384 records" in "".join(found.values())
    assert parse_request([], {"value_size": 1 << 20}, quick=True).plan.record_count == 64


def test_a_given_value_that_does_not_fit_is_reported() -> None:
    plan = Plan.from_options(records=800, batch=500)
    with collect_warnings() as found:
        assert (plan.put_many_size, plan.peer_record_count) == (100, 960)
        assert (_with_value_size(plan, 4096).batch, _with_value_size(plan, 1 << 20).batch) == (500, 32)
    assert [warning.partition(":")[0] for warning in found.values()] == [
        "--batch is 100 here, not 500",
        "--records is 960 here, not 800",
        "--batch is 32 here, not 500",
    ]


def test_puts_are_called_puts_but_keep_their_metric_names() -> None:
    results = throughput(1000).results()
    assert "update" not in text(results.table())
    assert "update.p50" in {metric.name for metric in results.figures()}


def test_sequential_runs_for_the_given_time(ray_cluster: None) -> None:
    report: Report = rayraft.benchmark("sequential", nodes=1, seconds=0.1, records=100)
    sequential = report.sections["sequential"].details
    assert sequential["seconds"] == 0.1
    assert sequential["verification"].keys == 100
    assert not report.broken


@pytest.mark.parametrize("value", [True, 1, "true", False, 0])
def test_switch_accepts_values_that_mean_what_they_evaluate_to(value: object) -> None:
    assert bool(parse_request(["reads"], {"keep": value}).plan.disks.keep) is bool(value)


@pytest.mark.parametrize("section", ["workers", "steady-state"])
def test_quick_run_has_caller_processes_for_a_section_that_needs_them(section: str) -> None:
    assert parse_request([section], {}, quick=True).plan.caller_processes == Plan().caller_processes
    assert parse_request([section], {"caller_processes": 2}, quick=True).plan.caller_processes == 2
    assert not parse_request([], {}, quick=True).plan.caller_processes


def test_quick_run_reports_a_size_that_overrides_keys() -> None:
    plan = parse_request(["snapshots"], {"keys": 100, "snapshot_keys": 500}, quick=True).plan
    assert (plan.snapshot_keys, plan.option_warnings) == (500, ("snapshot_keys overrides the size that keys implies.",))
