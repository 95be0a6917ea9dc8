"""A report describes groups as their nodes do, and a comparison lists every difference between two setups."""

import io
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

import rayraft
from rayraft.bench.group_watch import record_description
from rayraft.bench.load.run import run_load
from rayraft.bench.notebook import NotebookReport
from rayraft.bench.observe import describe_group
from rayraft.bench.plan import Plan
from rayraft.bench.report.compare import compare
from rayraft.bench.report.groups import GroupDescription
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.plots import draw_section_results
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.report.results import Results, Row
from rayraft.bench.suite import run_sections
from rayraft.testing import Sandbox
from tests.bench.saved_runs import SAVED_RUNS
from tests.bench.support import SURROUNDINGS, kills, latency, plain

FACTS: dict[str, list[Any]] = {"class": ["Bank"], "fsync": [False], "links": [True], "tls": [True], "ray": ["2.99"]}
ONE_NODE = GroupDescription(1, 1, 0, 0, [["1"]], 1, nodes=FACTS)
ONE_NODE_TEXT = "Bank: 1 node on one machine, fsync OFF, direct TCP enabled, TLS"
THREE_NODES = GroupDescription(1, 3, 0, 0, [["1"], ["2"], ["3"]], 3)


def report_of(*groups: GroupDescription, **surroundings: Any) -> Report:
    section = replace(plain("put", 1.0), groups=groups, details={"width": 1})
    return NotebookReport({**SURROUNDINGS, **surroundings}, plan_settings_as_json(Plan()), [{"pipelined": section}])


def outputs(report: Report) -> list[str]:
    assert isinstance(report, NotebookReport)
    return [" ".join(repr(report).split()), report._repr_html_(), render_page(report, []).partition("<script")[0]]


def test_every_output_describes_the_group_and_not_the_options() -> None:
    def section(*_: object) -> Results:
        record_description(ONE_NODE)
        return Results("deposit", [])

    printed = io.StringIO()
    console = Console(file=printed, width=200)
    report = run_sections(Plan(), {"deposit": section}, console, 2, NotebookReport.of(Plan()), verbose=True)
    for shown in (printed.getvalue(), *outputs(report)):
        assert ONE_NODE_TEXT in shown
        assert "ray 2.99" in shown
        assert "3 nodes" not in shown
    assert [group["voters"] for group in report.as_json()["groups"]["deposit"]] == [1]


def test_report_claims_nothing_if_the_nodes_cannot_say() -> None:
    assert describe_group(object()) is None
    assert "fsync" not in repr(report_of())
    assert str(THREE_NODES) == "3 nodes on 3 machines"


def test_heading_names_the_sections_of_groups_that_differ() -> None:
    report = report_of(ONE_NODE)
    report.add(0, "peers", Results("peers", [], groups=[THREE_NODES]))
    assert report.describe_groups(str) == [f"{ONE_NODE_TEXT} (in pipelined)", "3 nodes on 3 machines (in peers)"]


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"machines": [["1", "3"], ["2"]], "hostnames": 2}, "3 nodes on 2 machines (nodes 1 and 3 share one)"),
        ({"hostnames": 1}, "3 nodes on 3 machines (with 1 hostname)"),
        ({"witnesses": 1, "learners": 2}, "5 nodes (2 full voters, 1 witness, 2 learners) on 3 machines"),
        ({"unresponsive": 2, "machines": [["1"]]}, "3 nodes, no response from 2 nodes"),
        ({"nodes": {"fsync": [False, True]}}, "3 nodes on 3 machines, fsync on some nodes only"),
    ],
)
def test_description_shows_roles_shared_machines_and_disagreement(changes: dict[str, Any], text: str) -> None:
    assert str(replace(THREE_NODES, **changes)) == text


@pytest.mark.parametrize("name", [each.name for each in fields(GroupDescription)])
def test_comparison_notices_each_field_of_a_group(name: str) -> None:
    changes: dict[str, Any] = {"machines": [["1"], ["2"]], "nodes": {**FACTS, "fsync": [True]}}
    other = replace(ONE_NODE, **{name: changes.get(name, 7)})
    [line] = report_of(other).compare(report_of(ONE_NODE)).differences
    assert line.startswith(f"group.{name}")


@pytest.mark.parametrize(
    ("name", "before", "after", "differs"),
    [
        ("rayraft", "1", "2", True),
        ("a_future_field", 0, None, True),
        ("memory_bytes", 1 << 30, 2 << 30, True),
        ("memory_bytes", 1 << 30, (1 << 30) + 4096, False),
        ("machines", ["1 CPUs, 22.7 GiB for Ray"], ["1 CPUs, 22.7 GiB for Ray"] * 2, True),
        ("machines", ["8 CPUs, 22.7 GiB for Ray"], ["9 CPUs, 22.7 GiB for Ray"], True),
        ("machines", ["1 CPUs, 22.7 GiB for Ray"], ["1 CPUs, 4.0 GiB for Ray"], True),
        ("machines", ["1 CPUs, 22.7 GiB for Ray"], ["1 CPUs, 23.1 GiB for Ray"], False),
        ("round_trip_ms", {2: 5.26}, {2: 20.3}, True),
        ("round_trip_ms", {2: 5.26}, {2: 5.31}, False),
        ("load_average", 0.1, 0.2, False),
    ],
)
def test_comparison_lists_differences_but_not_noise(name: str, before: Any, after: Any, differs: bool) -> None:
    lines = report_of(**{name: after}).compare(report_of(**{name: before})).differences
    assert [line.startswith(name) for line in lines] == [True] * differs


def test_result_does_not_differ_from_its_own_file(tmp_path: Path) -> None:
    report = report_of(ONE_NODE, round_trip_ms={2: 1.0})
    report.save(tmp_path / "a.json")
    assert report.compare(tmp_path / "a.json").differences == []


def test_comparison_warns_of_a_busy_machine_in_either_run() -> None:
    assert "before: This machine was busy" in repr(report_of().compare(report_of(was_idle=False)))


def test_comparison_opens_results_without_groups_and_says_so() -> None:
    for run in SAVED_RUNS.values():
        assert compare(run, run).differences == []
    old = report_of().as_json()
    del old["groups"]
    assert compare(old, report_of(ONE_NODE).as_json()).differences == [
        "groups: not recorded and 1 described (in pipelined)"
    ]


def test_a_comparison_shows_no_relative_change_from_zero() -> None:
    saved = replace(report_of(), repeats=[{"pipelined": plain("errors", 0.0)}]).as_json()
    [change] = [column for column in compare(saved, saved).table().columns if column.header == "change"]
    assert [*change.cells] == ["-"]


def test_maximum_of_repeats_is_the_largest_and_not_the_median() -> None:
    merged = Results.median([kills(gap, gap) for gap in (0.1, 0.9, 0.2)]).rows[0].cells
    assert (str(merged["p50"]), str(merged["max"])) == ("200 ms", "900 ms")


@pytest.mark.long
def test_plot_has_bars_or_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib")
    figures: list[Any] = []
    monkeypatch.setattr("rayraft.bench.report.plots.figure_to_png", figures.append)
    draw_section_results(Results("too few samples", [Row("put", {"p99.9": latency(1).table_cells()["p99.9"]})]))
    draw_section_results(kills(0.1))
    assert [len(figure.axes[0].patches) for figure in figures] == [2]


def check_description(report: Report, method: str, shards: int, links: bool) -> GroupDescription:
    [group] = report.groups(method)
    assert (group.shards, group.voters, len(group.machines), group.unresponsive) == (shards, shards, 1, 0)
    expected = {"class": "KeyValue", "fsync": False, "links": links, "tls": False, "election_timeout": 2}
    assert {name: group.nodes[name] for name in expected} == {name: [value] for name, value in expected.items()}
    assert group.nodes["rayraft"] == [rayraft.__version__]
    for shown in outputs(report):
        assert "fsync OFF" in shown
        assert "3 nodes" not in shown
    return group


def test_own_object_is_described_by_its_nodes(start_group: Callable[..., Any], tmp_path: Path) -> None:
    client, archive = rayraft.ClientConfig(packet_calls=1), rayraft.Archive(tmp_path / "archive", interval_s=0.5)
    settings = rayraft.Settings(fsync=False, links=False, election_timeout=2, client=client)
    kv = start_group(rayraft.KeyValue, "described", nodes=1, settings=settings, archive=archive)
    report = rayraft.benchmark(kv.increment, arguments=("visits",), seconds=0.2, callers=2)
    group = check_description(report, "increment", shards=1, links=False)
    assert (group.nodes["archive_scheme"], group.nodes["archive_interval_s"]) == (["file"], [0.5])
    assert report.repeats[0]["increment"].details["handle"]["packet_calls"] == 1
    [path] = report.results("increment").paths
    assert (path.transport, path.changes) == ("Ray actor calls", ())
    assert path.machines == path.leaders == (path.client,)


def test_report_describes_a_sharded_object_and_the_options_of_its_handle(start_group: Callable[..., Any]) -> None:
    settings = rayraft.Settings(fsync=False, election_timeout=2)
    store = start_group(rayraft.KeyValue, "handle-options", nodes=1, shards=2, settings=settings)
    before, after = (
        rayraft.benchmark(handle.get, arguments=str, seconds=0.2, warmup=0, rate=100)
        for handle in (store, store.options(max_staleness_s=60))
    )
    check_description(before, "get", shards=2, links=True)
    assert "read=stale, max_staleness_s=60" in repr(after)
    assert "handle.read: linearizable and stale (in get)" in after.compare(before).differences
    assert after.figures()["get.fixed.errors"].values == [0]


def test_write_amplification_excludes_the_warm_up(ray_cluster: None, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = []

    def counting(*args: Any) -> Any:
        commands.append((result := run_load(*args)).command_count)
        return result

    monkeypatch.setattr("rayraft.bench.plan.run_load", counting)
    monkeypatch.setattr("rayraft.bench.sections.memory.bytes_written", lambda _: {1: 7 * sum(commands)})
    report = rayraft.benchmark(
        "write-amplification", nodes=1, records=2000, seconds=0.4, warmup=0.1, batch=10, outstanding=20
    )
    [results] = report.repeats[0].values()
    assert [row["node_bytes"] for row in results.details["rows"]] == [7, 7, 7]


@pytest.mark.long
def test_methods_may_have_the_names_of_sections(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")

    class Network:
        @rayraft.command
        def peers(self) -> None: ...

        @rayraft.query
        def curve(self) -> None: ...

    with Sandbox() as sandbox:
        network: Any = sandbox.start(Network)
        rayraft.benchmark(network.peers, network.curve, seconds=0.2, rate=100, html=tmp_path / "out")
    [page] = (tmp_path / "out").glob("*.html")
    assert "etcd is version" not in page.read_text()
