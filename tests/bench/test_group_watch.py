"""If a group loses a node or changes its leader while it is measured, every output says so."""

import csv
import io
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from rayraft.bench.group_watch import begin_watch, end_watch, find_changes, watch_groups
from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.plan import Plan
from rayraft.bench.report.exports import CSV_COLUMNS
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results
from rayraft.bench.suite import run_sections
from rayraft.ray.machines.placement import Place
from rayraft.ray.spec import NodeReport, NodeState
from tests.bench.support import plain

PLACES = {node: Place("", f"m{node}") for node in (1, 2, 3, 4)}


def reports(leader: int = 1, term: int = 1, lost: int = 0, restarted: int = 0, nodes: Any = (1, 2, 3)) -> Any:
    def report(node: int) -> NodeReport:
        replica: Any = SimpleNamespace(role="leader" if node == leader else "follower", leader=leader, term=term)
        pid = 99 if node == restarted else node
        running = NodeReport(node, NodeState.RUNNING, None, None, pid, "", {}, "host", 0, 0, replica)
        return replace(running, home=PLACES[node], places=PLACES)

    return {node: TimeoutError() if node == lost else report(node) for node in nodes}


def group(*looks: Any) -> Any:
    """Return a handle whose nodes give these answers in turn."""
    answers = iter(looks)
    return SimpleNamespace(name="kv", cluster=SimpleNamespace(status=lambda _: next(answers)))


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [
        (reports(), reports(), ()),
        (reports(), reports(lost=3), ("node 3 on m3 was lost",)),
        (reports(lost=3), reports(lost=3), ("node 3 on m3 was down",)),
        (reports(), reports(restarted=2), ("node 2 on m2 died and was restarted",)),
        (reports(), reports(leader=2, term=2), ("the leader changed from node 1 to node 2 (from m1 to m2)",)),
        (reports(), reports(term=3), ("an election was held",)),
        (reports(), reports(lost=1), ("node 1 on m1 was lost", "no leader was left")),
        (reports(), reports(nodes=(1, 2, 4)), ("node 3 on m3 left the group", "node 4 on m4 joined")),
    ],
)
def test_changes_name_the_node_and_its_machine(before: Any, after: Any, changes: tuple[str, ...]) -> None:
    assert find_changes({0: before}, {0: after}) == changes


def test_change_in_a_sharded_object_names_the_shard() -> None:
    changes = find_changes({0: reports(), 1: reports()}, {0: reports(), 1: reports(lost=2)})
    assert changes == ("node 2 of shard 1 on m2 was lost",)


def test_group_that_cannot_be_asked_afterward_counts_as_disturbed() -> None:
    with watch_groups() as watch:
        begin_watch(group(reports()))
    assert [path.changes for path in watch.paths] == [("it stopped responding",)]


def test_moving_the_leader_on_purpose_is_no_disturbance() -> None:
    handle = group(reports(), reports(leader=2, term=2), reports(leader=2, term=2))
    with watch_groups() as watch:
        begin_watch(handle)
        begin_watch(handle)
        end_watch(handle)
    assert [(path.leaders, path.changes) for path in watch.paths] == [(("m2",), ())]


def test_section_that_kills_nodes_gets_no_warning() -> None:
    with collect_warnings() as warnings, watch_groups(kills_nodes=True) as watch:
        begin_watch(group(reports(), reports(lost=3)))
    assert [path.machines for path in watch.paths] == [("m1", "m2", "m3")]
    assert not warnings


def test_lost_machine_is_in_every_output_of_the_affected_section_only(tmp_path: Path) -> None:
    def section(after: Any) -> Any:
        def measure(*_: object) -> Results:
            begin_watch(group(reports(), after))
            return plain("put", 1.0)

        return measure

    printed = io.StringIO()
    sections = {"hit": section(reports(lost=3)), "calm": section(reports())}
    report = run_sections(Plan(), sections, Console(file=printed, width=200), verbose=True)
    warning = "While the 3-node group was measured, node 3 on m3 was lost."
    for shown in (printed.getvalue(), repr(report), render_page(report, []).partition("<script")[0]):
        assert warning in " ".join(shown.split())
        assert "3 nodes on m1, m2, m3; leader on m1" in shown
        assert shown.count("DISTURBED") == 1
    assert [row.get("warning") for row in report.rows()] == [warning, None]
    assert [figure.get("warning") for figure in report.as_json()["figures"].values()] == [warning, None]
    assert warning in " ".join(report.compare(report).warnings)
    report.save_csv(tmp_path / "all.csv")
    assert [line["warning"] for line in csv.DictReader((tmp_path / "all.csv").read_text().splitlines())] == [
        warning,
        "",
    ]
    Report({}, {}, [{"calm": report.sections["calm"]}]).save_csv(tmp_path / "calm.csv")
    assert (tmp_path / "calm.csv").read_text().splitlines()[0] == ",".join(CSV_COLUMNS)
