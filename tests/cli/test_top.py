"""`rayraft top` shows what has happened between two looks."""

import copy
from collections.abc import Callable
from dataclasses import replace

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.cli.top import render_group, render_shards
from rayraft.cli.ui.polling import _latency_breakdown_rows
from rayraft.machine.wire.spans import FollowerSteps, LeaderSteps
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica import Replica
from rayraft.replica.histograms import BUCKET_BOUNDS_SECONDS, quantile
from tests.bench.support import text
from tests.replica.support import Caller, Group


def report(node: int, replica: Replica, pid: int = 1) -> NodeReport:
    status = copy.deepcopy(replica.status())
    return NodeReport(node, NodeState.RUNNING, None, None, pid, "/data", {}, "host", 1 << 20, 1 << 20, status)


def look(group: Group, at: float, pid: int = 1) -> GroupStatus:
    return GroupStatus({node: report(node, replica, pid) for node, replica in group.replicas.items()}, at)


def test_top_computes_rates_since_the_previous_poll() -> None:
    group = Group()
    leader = group.elect()
    caller = Caller(group, leader)
    before = look(group, 10.0)
    for number in range(6):
        group.until(caller.submit(leader, "put", "key", number).copy)
    shown = text(render_group("kv", before, look(group, 12.0)))
    assert f"kv: node {leader.raft.id} is the leader, writes 3.0/s, latency p50" in shown
    assert shown.count("3.0/s") == 4, "the headline, and each node has applied them"
    assert "is the leader, no writes" in text(render_group("kv", look(group, 12.0), look(group, 13.0)))


def test_top_shows_no_rates_for_a_just_restarted_process() -> None:
    group = Group()
    leader = group.elect()
    Caller(group, leader)
    shown = text(render_group("kv", look(group, 1.0), look(group, 2.0, pid=2)))
    assert "/s" not in shown
    assert f"node {leader.raft.id} is the leader" in shown


def test_top_shows_a_leaderless_group_as_unavailable_with_the_node_errors() -> None:
    group = Group()
    group.elect()
    now = GroupStatus(
        {1: TimeoutError("node 1 has not answered within 3 s [red]"), 2: TimeoutError("nor has node 2")}, 2.0
    )
    shown = text(render_group("kv", look(group, 1.0), now))
    assert "unavailable (no leader)" in shown
    assert "has not answered within 3 s [red]" in " ".join(shown.split())


def test_top_shows_the_leader_with_the_higher_term_if_two_claim_leadership() -> None:
    group = Group()
    led = report(1, group.elect())
    assert led.replica is not None
    newer = replace(led, node_id=2, replica=replace(led.replica, term=led.replica.term + 1))
    now = GroupStatus({1: led, 2: newer}, 2.0)
    assert "kv: node 2 is the leader" in text(render_group("kv", GroupStatus({}), now))


def test_top_shows_one_line_per_shard() -> None:
    groups = {"kv#0": Group(), "kv#1": Group()}
    leaders = {name: group.elect() for name, group in groups.items()}
    callers = {name: Caller(group, leaders[name]) for name, group in groups.items()}
    before = {name: look(group, 10.0) for name, group in groups.items()}
    for name, commands in (("kv#0", 6), ("kv#1", 2)):
        for _ in range(commands):
            groups[name].until(callers[name].submit(leaders[name], "put", "key", 1).copy)
    shown = text(render_shards("kv", before, {name: look(group, 12.0) for name, group in groups.items()}))
    assert "kv: 2 shards, writes 4.0/s, reads 0.0/s" in shown
    assert ("3.0/s" in line_of("kv#0", shown), "1.0/s" in line_of("kv#1", shown)) == (True, True)
    silent = GroupStatus({1: TimeoutError("no answer within 3 s")}, 12.0)
    shown = text(render_shards("kv", before, {"kv#0": look(groups["kv#0"], 12.0), "kv#1": silent, "kv#2": silent}))
    assert "unavailable (no leader): kv#1, kv#2" in shown
    assert "kv#1: node 1: " in shown


def line_of(group: str, shown: str) -> str:
    return next(line for line in shown.splitlines() if line.strip().startswith(group))


@pytest.mark.parametrize(
    ("counts", "share", "seconds"),
    [
        ({0: 10}, 0.5, BUCKET_BOUNDS_SECONDS[0] / 2),
        ({0: 50, 2: 50}, 0.5, BUCKET_BOUNDS_SECONDS[0]),
        ({0: 50, 2: 50}, 0.75, (BUCKET_BOUNDS_SECONDS[1] + BUCKET_BOUNDS_SECONDS[2]) / 2),
        ({len(BUCKET_BOUNDS_SECONDS): 1}, 0.99, BUCKET_BOUNDS_SECONDS[-1]),
    ],
)
def test_histogram_quantile_is_interpolated_within_its_bucket(
    counts: dict[int, int], share: float, seconds: float
) -> None:
    whole = [counts.get(place, 0) for place in range(len(BUCKET_BOUNDS_SECONDS) + 1)]
    assert quantile(whole, share) == pytest.approx(seconds)


@pytest.mark.cluster
def test_top_prints_once_and_exits_without_a_terminal(start_group: Callable[..., rayraft.Handle]) -> None:
    start_group(rayraft.KeyValue, "watched", nodes=1).put("a", 1)  # a sole voter stays the leader through a stall
    result = CliRunner().invoke(app, ["top", "watched", "--interval", "0.1"])
    assert result.exit_code == 0, result.output
    assert "watched: node" in result.output
    assert CliRunner().invoke(app, ["top", "nobody"]).exit_code == 1


def test_top_and_the_web_ui_show_the_same_span_labels_as_a_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    spans = LeaderSteps(0.001, 0.002, 0.003, 0.004, 0.005, FollowerSteps(0.001, 0.002, 0.003, 0.004))
    monkeypatch.setattr(GroupStatus, "latency_breakdown", spans)
    leader, follower = ([name for name, _ in lane["steps"]] for lane in _latency_breakdown_rows(spans))
    assert leader == ["event loop", "log write", "fsync", "quorum wait", "apply"]
    assert follower == ["network", "event loop", "log write", "fsync"]
    output = " ".join(text(render_group("kv", GroupStatus({}), GroupStatus({}))).split())
    assert not [name for name in leader if f" {name} " not in output]
