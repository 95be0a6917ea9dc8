"""Find a group's peak throughput by doubling the number of caller processes until it stops rising."""

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle, islice
from operator import methodcaller
from typing import Any, Final

import ray

from rayraft.bench.leader_placement import client_address, usable_machines
from rayraft.bench.load.barrier import run_actors, temporary_actor
from rayraft.bench.load.bottleneck import collect_warnings, warn
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.limits import PeakRound, needs_more_callers
from rayraft.bench.load.usage import Usage, read_counters
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.processes import LoadGeneratorActor, prepare_in_processes
from rayraft.bench.session import REMOTE_TASK_TIMEOUT_SECONDS, node_reports
from rayraft.ray.machines.placement import Machine, Place
from rayraft.util.text import counted

MAX_CALLER_PROCESSES: Final = 32
ROUND_FRACTION: Final = 3 / 8  # of `Plan.seconds`


def measure_peak(plan: Plan, stage: ProgressDisplay, target: GroupUnderTest) -> tuple[list[PeakRound], bool]:
    """Return the rounds, and whether every acknowledged put was read back."""
    leader, _ = target.handle.cluster.leader_report()
    homes = [report.home for report in node_reports(target.handle)]
    places = cycle(caller_places(usable_machines(), client_address(), leader.home, homes))
    rounds: list[PeakRound] = []
    callers: list[Any] = []
    intact = True
    with contextlib.ExitStack() as stack:
        while not rounds or needs_more_callers(rounds):
            count = 2 * len(callers) or 1
            if count > min(MAX_CALLER_PROCESSES, target.records):  # each needs a key of its own
                break
            with stage.phase(f"{counted(plan.nodes, 'node')}: peak throughput with {counted(count, 'caller process')}"):
                for place in islice(places, count - len(callers)):
                    start = temporary_actor(LoadGeneratorActor, target.handle.name, **place.options())
                    callers.append(stack.enter_context(start))
                seconds = ROUND_FRACTION * plan.seconds
                load = target.put_only_load(ClientStyle.PIPELINED, plan.outstanding, seconds=seconds, among=count)
                if plan.warmup:
                    prepare_in_processes(callers, replace(load, seconds=plan.warmup), plan.put_value_bytes)
                    ray.get([caller.run.remote() for caller in callers])
                prepare_in_processes(callers, load, plan.put_value_bytes)
                rounds.append(_measure_round(target, callers))
                intact &= all(each.intact for each in ray.get([caller.verify.remote() for caller in callers]))
    # The callers have overwritten the records with values that this process's verifier does not know.
    target.verifier.preload_records(target.handle, target.records)
    return rounds, intact


def caller_places(machines: Sequence[Machine], client: str, leader: Place, homes: Sequence[Place]) -> list[Place]:
    """Return the machines that caller processes take turns to use, starting with the one at the address ``client``.

    Callers take CPU time from a node, so they join followers only if every other machine has a node, and the leader
    only if there is no other machine.
    """
    candidates = [machine for machine in machines if machine.place != leader] or machines
    own = [machine.place for machine in candidates if machine.address == client]
    others = [machine.place for machine in candidates if machine.address != client]
    return [*own, *([place for place in others if place not in homes] or others)]


def _measure_round(target: GroupUnderTest, callers: Sequence[Any]) -> PeakRound:
    cluster = target.handle.cluster
    leader, status_before = cluster.leader_report()
    followers = [report.node_id for report in node_reports(target.handle) if report.node_id != leader.node_id]
    nodes = [cluster.actor(node) for node in (leader.node_id, *followers)]
    before = _read_counters([*nodes, *callers])
    with collect_warnings():  # a late start only lowers a round's rate, and the peak is the best round's
        runs = run_actors(callers, methodcaller("run"))
    after = _read_counters([*nodes, *callers])
    later_leader, status = cluster.leader_report()
    latencies, durations, _, errors = zip(*(run.result for run in runs), strict=True)
    if failed := sum(errors):
        size = counted(len(nodes), "node")
        warn(f"{size}: peak", f"{counted(failed, 'put')} failed at the peak of {size}. The peak leaves them out.")
    began = [run.began for run in runs]
    seconds = max(start + duration for start, duration in zip(began, durations, strict=True)) - min(began)
    syncing = 0.0
    if status.steps is not None and later_leader.pid == leader.pid:
        syncing = (status.counters.syncs - status_before.counters.syncs) * status.steps.sync / seconds
    usages = [Usage.between(*pair, seconds) for pair in zip(before, after, strict=True)]
    latency = Latency.of(Histogram.merged(latencies))
    return PeakRound(latency.count / seconds, usages[0], usages[1 : len(nodes)], usages[len(nodes) :], syncing, latency)


def _read_counters(actors: Sequence[Any]) -> Any:
    return ray.get([actor.__ray_call__.remote(read_counters) for actor in actors], timeout=REMOTE_TASK_TIMEOUT_SECONDS)
