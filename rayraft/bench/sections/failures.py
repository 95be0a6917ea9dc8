"""The client-visible impact of leader failover, snapshots and node recovery."""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, linear_regression
from typing import Any, Final

import ray

from rayraft.bench.faults import LeaderKill, kill_leader, restartable_actor, wait_until_caught_up
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.run import run_with_action
from rayraft.bench.load.verifier import Verification
from rayraft.bench.plan import NO_AUTO_SNAPSHOT_SETTINGS, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import duration_metric, latency_ratio, median_metric, median_ratio, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.errors import NoQuorum
from rayraft.lab.stats import clock, longest_gap
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.spec import NodeReport

DOWNTIME_WINDOW_SECONDS: Final = 3.0  # a gap counts as downtime if it begins this soon after a kill
TIMELINE_BUCKET_SECONDS: Final = 0.02  # bucket width in the timeline plot
WAIT_TIMEOUT_SECONDS: Final = 600.0  # timeout for a snapshot or a node's recovery
POLL_INTERVAL_SECONDS: Final = 0.01
LOAD_THREADS: Final = 8  # threads that generate load during snapshots


def _format_samples(times: Sequence[float]) -> str:
    return " ".join(f"{one * 1e3:,.0f}" for one in times)


# --- leader failover --------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class FailoverTimes:
    """Failover times in seconds, one per leader kill."""

    downtime: list[float] = field(default_factory=list)
    node_back: list[float] = field(default_factory=list)
    commands: int = 0
    # Throughput (ops/s) and events around the last kill, timed in seconds since that kill.
    timeline: list[tuple[float, float]] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)
    actor_back: list[float] = field(default_factory=list)  # a bare Ray actor's restart, after each kill

    def results(self, verification: Verification) -> Results:
        rows = []
        for name, times, figure, longest in (
            ("downtime", self.downtime, "downtime.p50", "downtime.max"),
            ("recovery of the killed node", self.node_back, "node_back.p50", ""),
            ("restart of a bare Ray actor", self.actor_back, "actor_back.p50", ""),
        ):
            if times:
                cells = {"p50": median_metric(figure, times), "max": duration_metric(longest, max(times))}
                rows.append(Row(name, {**cells, "each (ms)": _format_samples(times)}))
        if self.actor_back:
            ratio = median_ratio(self.node_back, self.actor_back)
            rows.append(Row("killed node / bare actor", {"p50": latency_ratio("node_back.of_actor", ratio)}))
        lost = f"acknowledged writes lost: {verification.lost + verification.damaged} of {self.commands:,}"
        details = {**asdict(self), "verification": verification}
        title = f"Leader failover (n={len(self.downtime)})"
        return Results(title, rows, (lost,), details=details, intact=verification.intact)


def failover(plan: Plan, stage: ProgressDisplay) -> Results:
    """Downtime after the leader's process is killed.

    One client writes continuously in a closed loop. After each kill, a bare Ray actor restarts under the same load.
    """
    failovers = FailoverTimes()
    with plan.preloaded_group(stage) as target, restartable_actor() as restart_actor:
        cluster = target.handle.cluster

        def kill_and_compare() -> LeaderKill:
            kill = kill_leader(cluster)
            failovers.node_back.append(kill.recovered_after or clock() - kill.killed_at)
            time.sleep(max(0.0, kill.killed_at + DOWNTIME_WINDOW_SECONDS - clock()))
            failovers.actor_back.append(restart_actor())
            return kill

        with stage.phase(f"Killing the leader ({plan.kills} x)", plan.kills) as phase:
            for count in range(plan.kills):
                load = target.put_only_load(ClientStyle.CLOSED, 1, seconds=WAIT_TIMEOUT_SECONDS, turn=count)
                wait_until_caught_up(cluster)
                result, kill = run_with_action(target.handle, load, target.verifier, kill_and_compare, after=0.5)
                timeline, end = result.recorder.completion_times, kill.killed_at + DOWNTIME_WINDOW_SECONDS
                failovers.downtime.append(
                    _downtime(timeline.edges(), kill.killed_at, result.started_at + result.seconds)
                )
                failovers.commands += result.command_count
                rates = timeline.rates(kill.killed_at, TIMELINE_BUCKET_SECONDS)
                failovers.timeline = [(after, rate) for after, rate in rates if after < DOWNTIME_WINDOW_SECONDS]
                failovers.events = [(after, event) for after, event in kill.events if kill.killed_at + after < end]
                phase.advance(count + 1, failovers.commands)
        wait_until_caught_up(cluster)
        return failovers.results(target.verify())


def _downtime(times: Sequence[float], killed_at: float, load_ended_at: float) -> float:
    """Return the longest gap between replies that begins within `DOWNTIME_WINDOW_SECONDS` of the kill."""
    end = next((at for at in times if at >= killed_at + DOWNTIME_WINDOW_SECONDS), load_ended_at)
    return longest_gap(times, killed_at, end)[0]


# --- snapshots under load ---------------------------------------------------------------------------------------------


def _replica_reports(cluster: Cluster) -> dict[int, Any]:
    reports = cluster.status()
    return {node: report.replica for node, report in reports.items() if isinstance(report, NodeReport)}


def _take_snapshots(cluster: Cluster, settle_seconds: float) -> tuple[float, float, float]:
    """Snapshot every node, then wait ``settle_seconds`` for log compaction.

    Return the times when the snapshots were requested, when they finished and when the wait ended.
    """
    before = {node: replica.snapshot for node, replica in _replica_reports(cluster).items()}
    asked = clock()
    cluster.take_snapshot()
    while clock() < asked + WAIT_TIMEOUT_SECONDS:
        now = _replica_reports(cluster)
        if all(node in now and now[node].snapshot > index for node, index in before.items()):
            done = clock()
            time.sleep(settle_seconds)  # the nodes compact their logs
            return asked, done, clock()
        time.sleep(POLL_INTERVAL_SECONDS)
    raise TimeoutError(f"the snapshots did not finish within {WAIT_TIMEOUT_SECONDS} s")


def longest_pauses(times: Sequence[float], asked: float, ended: float) -> tuple[float, float]:
    """Return the longest pause, in seconds, during the snapshot and log compaction, and before them."""
    begin = min([*times, asked])  # ignore the time before the first reply
    return longest_gap(times, asked, ended)[0], longest_gap(times, begin, asked)[0]


def snapshots(plan: Plan, stage: ProgressDisplay) -> Results:
    """Commit pauses during snapshots."""
    keys, lead_in = plan.snapshot_keys, plan.seconds / 2
    took, pauses, per_second = list[float](), list[tuple[float, float]](), list[float]()
    with plan.with_settings(**NO_AUTO_SNAPSHOT_SETTINGS).preloaded_group(stage, keys) as target:
        cluster = target.handle.cluster
        for count in range(plan.snapshots):
            # Use a closed loop: if one reply covered many commands, pauses between replies would be hidden.
            load = target.put_only_load(ClientStyle.CLOSED, LOAD_THREADS, seconds=WAIT_TIMEOUT_SECONDS, turn=count)
            with stage.phase(f"Snapshot {count + 1} of {plan.snapshots} under load") as phase:
                result, (asked, done, ended) = run_with_action(
                    target.handle, load, target.verifier, lambda: _take_snapshots(cluster, lead_in / 4), after=lead_in,
                    on_tick=phase.advance,
                )  # fmt: skip
            took.append(done - asked)
            pauses.append(longest_pauses(result.recorder.completion_times.edges(), asked, ended))
            per_second.append(result.rate)
        intact = target.verify().intact
    return snapshot_results(keys, plan.put_value_bytes, took, pauses, fmean(per_second), intact)


def snapshot_results(
    keys: int, size: int, took: list[float], pauses: list[tuple[float, float]], per_second: float, intact: bool
) -> Results:
    """Build the results from each snapshot's duration and the longest commit pauses during and before it."""
    during, before = [list(each) for each in zip(*pauses, strict=True)]
    rows = [
        Row(name, {"max": duration_metric(figure, max(times)), "samples (ms)": _format_samples(times)})
        for name, figure, times in (
            ("snapshot duration, all nodes", "took", took),
            ("commit pause during the snapshot", "pause", during),
            ("commit pause before the snapshot", "quiet_pause", before),
        )
    ]
    if max(before) > 0:  # zero if there was no load
        rows.append(Row("pause during / before", {"max": latency_ratio("pause_of_quiet", max(during) / max(before))}))
    rows.append(Row("put throughput", {"ops/s": rate_metric("rate", per_second)}))
    details = {"keys": keys, "value_size": size, "took": took, "pauses": during, "quiet_pauses": before}
    details["rate"] = per_second
    return Results(f"Snapshots of {keys:,} keys under load (n={len(took)})", rows, details=details, intact=intact)


# --- recovery ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecoverySample:
    """A killed follower's recovery time for a given number of commands since its last snapshot."""

    commands: int  # sent since the records were loaded
    seconds: float  # from the kill until the follower has caught up
    replay: float  # the part spent opening its storage and applying the committed log


def recovery(plan: Plan, stage: ProgressDisplay) -> Results:
    """Recovery time of a killed node, by log length."""
    points, written = list[RecoverySample](), 0
    with plan.with_settings(**NO_AUTO_SNAPSHOT_SETTINGS).preloaded_group(stage) as target:
        for part in plan.recovery_parts:
            more = max(1, round(part * plan.recovery_commands) - written)
            batch = plan.adjust("batch", min(plan.batch, more), "a batch cannot exceed the commands between two kills")
            load = target.put_only_load(ClientStyle.BATCHED, plan.in_flight, batch, operations=more, turn=len(points))
            target.run(f"Writing {more:,} more commands", load)
            written += more
            with stage.phase("Killing a node and waiting for it to recover"):
                points.append(RecoverySample(written, *_measure_recovery(target.handle.cluster)))
        return recovery_results(plan.put_value_bytes, plan.batch, points, target.verify().intact)


def recovery_results(size: int, batch: int, points: Sequence[RecoverySample], intact: bool = True) -> Results:
    """Build the results. Replay throughput comes from a regression slope, which excludes opening storage."""
    rows, replay = [], "open and replay"
    for point in points:
        back = duration_metric("longest" if point is points[-1] else "", point.seconds)
        rows.append(Row(f"{point.commands:,}", {"recovery time": back, replay: duration_metric("", point.replay)}))
    commands, times = [point.commands for point in points], [point.replay for point in points]
    # Otherwise there is too little data.
    if len({*commands}) > 1 and (slope := linear_regression(commands, times).slope) > 0:
        rows.append(Row("replay throughput", {replay: rate_metric("replay", 1 / slope)}))
    title = f"Node recovery: batches of up to {batch:,}, {size}-byte values"
    details = {"value_size": size, "batch": batch, "points": points}
    return Results(title, rows, first_header="commands since the last snapshot", details=details, intact=intact)


def _measure_recovery(cluster: Cluster) -> tuple[float, float]:
    """Kill a follower. Return its recovery time in seconds, and the part spent opening and replaying its log."""
    wait_until_caught_up(cluster, WAIT_TIMEOUT_SECONDS)
    leader = cluster.leader()
    follower = next((node for node in cluster.nodes if node != leader), leader)
    before = cluster.status()[follower]
    assert isinstance(before, NodeReport)
    assert before.replica is not None
    begin = clock()
    ray.kill(cluster.actor(follower), no_restart=False)  # works on every machine
    while clock() < begin + WAIT_TIMEOUT_SECONDS:
        try:
            report = ray.get(cluster.actor(follower).report.remote(), timeout=WAIT_TIMEOUT_SECONDS)
        except ray.exceptions.RayError:  # still restarting
            time.sleep(POLL_INTERVAL_SECONDS)
            continue
        if report.pid != before.pid and report.replica is not None and report.replica.applied >= before.replica.commit:
            assert report.recovery is not None
            return clock() - begin, report.recovery
        time.sleep(POLL_INTERVAL_SECONDS)
    raise NoQuorum(f"node {follower} did not recover within {WAIT_TIMEOUT_SECONDS} s")
