"""How the commands, the metrics and the events present a running group's archive."""

import json
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.upload.source import ArchiveStatus
from rayraft.cli.top import render_group, render_shards
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.process.metrics import ARCHIVE_GAUGES
from rayraft.ray.process.observer import describe_archive_changes, vitals_of
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica.archiving import HELD_MESSAGE
from rayraft.replica.faults.divergence import Divergence
from rayraft.util.console import make_console
from tests.cli.support import FakeCluster, invoke, ledger, no_ray, replica, report
from tests.ray.process.support import Heard, heard, reporter
from tests.replica.support import Group
from tests.support import until

__all__ = ["heard", "ledger", "no_ray"]  # fixtures
Reports = dict[int, NodeReport | Exception]
URL = "s3://bucket/[red]kv"
IDLE = ArchiveStatus(URL, 1, 86_400.0, 1 << 30, 1.0)
FENCED = replace(IDLE, fenced="another cluster has taken over")


def reports(leader: ArchiveStatus | None, *followers: ArchiveStatus | None) -> Reports:
    return {
        node: report(node, NodeState.RUNNING, None, replace(replica(role, 9, 9), serves=node == 1, archive=archive))
        for node, role, archive in zip((1, 2, 3), ("leader", "follower", "follower"), (leader, *followers), strict=True)
    }


@pytest.fixture
def status(ledger: None, monkeypatch: pytest.MonkeyPatch) -> Callable[[Reports], tuple[list[str], Any]]:
    """Return a function that returns the lines about the archive and the nodes, and the JSON output."""

    def show(reports: Reports) -> tuple[list[str], Any]:
        monkeypatch.setattr(FakeCluster, "status", lambda self: reports)
        lines = invoke("status", "ledger", "--verbose").output.splitlines()
        relevant = [line for line in lines if line.startswith(("archive", "node ", "nodes "))]
        return relevant, json.loads(invoke("status", "ledger", "--json").output)

    return show


def test_status_omits_the_archive_if_the_group_has_none(status: Any) -> None:
    lines, data = status(reports(None, None, None))
    assert (lines, data["archive"]) == ([], None)


def test_status_shows_the_archive_lag_and_only_gaps_within_the_retention_period(status: Any) -> None:
    recent = (time.time() - 60, time.time() - 30)
    lines, data = status(reports(replace(IDLE, lag=1.5, backlog_bytes=2048, gaps=((1.0, 2.0), recent)), IDLE, IDLE))
    summary, gap = lines
    assert summary == f"archive {URL}: lag 1.50 s, backlog 2.00 KiB"
    assert gap.startswith("archive gap: ")
    assert data["archive"] | {"state": "ok", "lag_s": 1.5, "gaps": [[*recent]]} == data["archive"]


def test_status_reports_an_archive_error_on_a_follower(status: Any) -> None:
    lines, data = status(reports(IDLE, IDLE, replace(IDLE, error="[/denied]")))
    assert lines == [f"archive {URL}: failing on node 3, up to date", "node 3: archive error: [/denied]"]
    assert (data["archive"]["state"], data["archive"]["errors"]) == ("failing", {"3": "[/denied]"})
    assert [node["error"] for node in data["nodes"]] == [None, None, "archive error: [/denied]"]


def test_status_reports_a_group_as_fenced_after_another_cluster_takes_over_its_archive(status: Any) -> None:
    lines, data = status(reports(FENCED, FENCED, FENCED))
    assert lines == [f"archive {URL}: fenced", "nodes 1, 2, 3: fenced: another cluster has taken over"]
    assert (data["archive"]["state"], data["archive"]["lag_s"]) == ("fenced", None)


def test_the_lag_is_unknown_without_a_leader(status: Any) -> None:
    lines, data = status({**reports(IDLE, IDLE, IDLE), 1: TimeoutError()})
    assert (lines[0], data["archive"]["lag_s"]) == (f"archive {URL}: no leader", None)


def test_node_status_shows_an_archive_error_rather_than_a_past_replica_divergence() -> None:
    failing = replace(
        replica("leader", 9, 9), archive=replace(IDLE, error="denied"), divergence=Divergence(5, (2,), True)
    )
    assert GroupStatus({1: report(1, NodeState.RUNNING, None, failing)}).error(1) == "archive error: denied"


def test_top_shows_the_archive_state() -> None:
    before, now = GroupStatus({}), GroupStatus(reports(FENCED, FENCED, FENCED), 1.0)
    console = make_console()
    with console.capture() as captured:
        console.print(render_group("kv", before, now), render_shards("kv", {}, {"kv#0": now}))
    lines = [line.strip() for line in captured.get().splitlines()]
    assert {f"archive {URL}: fenced", f"kv#0: archive {URL}: fenced"} <= {*lines}


@pytest.mark.parametrize(
    ("archive", "values"),
    [(replace(IDLE, lag=2.5, backlog_bytes=9, error="denied"), [2.5, 9, 1, 0]), (FENCED, [0, 0, 0, 1])],
)
def test_metrics_report_archive_lag_backlog_errors_and_fencing(
    heard: Heard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, archive: ArchiveStatus, values: list[float]
) -> None:
    leader = Group().elect()
    metrics = reporter(leader, tmp_path)
    metrics.report()
    assert not [name for name, _ in heard.values if "archive" in name]
    monkeypatch.setattr(leader.writes.archiving, "status", lambda: replace(archive, requests=4))
    metrics.report()
    assert [heard.key_set(name) for name in (*ARCHIVE_GAUGES, "rayraft_archive_requests")] == [*values, 4]


def test_archive_status_changes_are_described_as_events() -> None:
    failing, with_gap = replace(IDLE, error="timed out"), replace(IDLE, gaps=((0.0, 59.5),))
    states = [None, IDLE, IDLE, failing, replace(IDLE, error="refused"), with_gap, with_gap, FENCED, FENCED, None]
    assert [event for old, new in pairwise(states) for event in describe_archive_changes(old, new)] == [
        (f"archiving to {URL} in epoch 1", True),
        ("has an archive error: timed out", False),
        ("can use the archive again", False),
        ("the archive has a gap: 1970-01-01 00:00:00 UTC to 1970-01-01 00:01:00 UTC cannot be restored", True),
        ("the group was fenced: another cluster has taken over", True),
        (f"stopped archiving to {URL}", True),
    ]


def test_waiting_for_start_to_confirm_the_archive_is_an_event_only_if_it_lasts() -> None:
    resuming, abandoned = replace(IDLE, error=HELD_MESSAGE, lag=2.0), replace(IDLE, error=HELD_MESSAGE, lag=600.0)
    states = [IDLE, resuming, IDLE, resuming, abandoned, abandoned, IDLE]
    assert [event for old, new in pairwise(states) for event, _ in describe_archive_changes(old, new)] == [
        f"has an archive error: {HELD_MESSAGE}",
        "can use the archive again",
    ]


@pytest.mark.parametrize("archive", [FENCED, replace(IDLE, error="denied", lag=1e6)])
def test_supervisor_treats_a_node_with_archive_errors_as_healthy(archive: ArchiveStatus) -> None:
    assert vitals_of(replace(replica("follower", 9, 9), archive=archive), well=True).well


@pytest.mark.usefixtures("no_ray")
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--at", "yesterday"], "restore time must be"),
        (["--at", "2999-01-01"], "in the future"),
        (["--retention-days", "3"], "--archive"),
        (["--archive", "new", "--retention-days", "0"], "must be above 0"),
    ],
)
def test_restore_rejects_invalid_options_before_connecting_to_ray(options: list[str], problem: str) -> None:
    result = invoke("restore", "old", "--name", "kv", "--data-dir", "data", *options)
    assert (result.exit_code, problem in result.output) == (2, True)


def succeed(*arguments: object) -> str:
    result = invoke(*map(str, arguments))
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.cluster
def test_cli_restores_a_flushed_archive_to_a_point_in_time_and_reports_an_outage(
    start_group: Any, tmp_path: Path
) -> None:
    url, new_url = tmp_path / "archive", tmp_path / "new-archive"
    kv = start_group(rayraft.KeyValue, "source", nodes=1, archive=url)
    kv.put("key", "kept")
    assert "has archived every command" in succeed("archive", "flush", "source")
    [info] = json.loads(succeed("archive", "info", url, "--json"))["archives"]
    assert (info["group"], info["writer"]) == ("source", "live")
    kv.delete("key")
    put, delete = json.loads(succeed("history", "source", "--limit", 2, "--json"))["commands"]
    assert (put["method"], put["arguments"], delete["method"]) == ("put", "'key', 'kept'", "delete")
    succeed("shutdown", "source")
    assert json.loads(succeed("history", url, "--method", "delete", "--json"))["commands"] == [delete]
    assert "released the archive" in succeed("archive", "info", url)
    assert "intact" in succeed("archive", "verify", url)
    start_group.names.append("clone")
    options = ["--name", "clone", "--data-dir", tmp_path / "clone", "--nodes", 1, "--archive", new_url]
    output = succeed("restore", url, "--at", delete["before"], "--retention-days", 2, *options)
    assert f"restored from {url} as of 20" in output
    assert succeed("get", "clone", "key") == "kept\n"
    assert json.loads(succeed("status", "clone", "--json"))["archive"]["retention_s"] == 2 * 86_400
    assert "intact" in succeed("archive", "verify", new_url)
    check_outage_is_reported("clone", new_url)


def check_outage_is_reported(name: str, archive: Path) -> None:
    archive.rename(archive.with_name("unmounted"))
    archive.write_text("")
    succeed("put", name, "key", "not archived")
    until(lambda: "failing on node 1" in succeed("status", name))
    until(lambda: "has an archive error" in succeed("events", name))
    assert "archiving to" in succeed("events", name)
    assert invoke("archive", "flush", name, "--timeout", "1").exit_code == 1
    result = invoke("shutdown", name, "--timeout", "10")  # also limits the wait for the node, which must not expire
    assert result.exit_code == 1
    assert f"{name!r} has shut down, but its archive may be incomplete" in result.stderr
    assert name not in list_groups()
