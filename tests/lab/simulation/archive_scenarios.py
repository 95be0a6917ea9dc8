"""Runs with an archive that reach situations which random runs rarely do."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from msgspec import structs

from rayraft.lab.history import Kind
from rayraft.lab.simulation import Feature, Report, Simulation
from rayraft.lab.simulation.archiving.group import ArchivedGroup
from rayraft.lab.simulation.archiving.scenario import ArchivedDeployment
from rayraft.lab.simulation.checks.oracle import Call
from rayraft.lab.simulation.clients import Client, add_client
from rayraft.lab.simulation.machines import POISON
from rayraft.lab.simulation.plan import AdminOperation, Disaster
from tests.lab.simulation.support import Scenario, plans_with, runs_with

Condition = Callable[[ArchivedDeployment], object]


def find_deployment(
    seed: int, *features: Feature, having: Condition = bool, seconds: float = 20.0, **settings: Any
) -> ArchivedDeployment:
    """Return a random run without node faults that satisfies ``having``."""
    plans = plans_with(seed, Feature.ARCHIVE, *features, nodes=3, seconds=seconds)
    runs = (
        Simulation(replace(plan, faults=(), session_ttl_ms=0, max_duplicate_delay=0.0, **settings)) for plan in plans
    )
    deployment = next(filter(having, (run.deployments[0] for run in runs)))
    assert isinstance(deployment, ArchivedDeployment)
    return deployment


def calm_deployment(
    seed: int, *features: Feature, seconds: float = 30.0, **settings: object
) -> tuple[ArchivedDeployment, ArchivedGroup]:
    """Return a run without random faults or disasters, and its group once it is serving."""
    deployment = find_deployment(
        seed, *features, seconds=seconds, disasters=(), admin_operations=(), snapshot_entries=10, snapshot_trailing=0
    )
    deployment.settings = structs.replace(deployment.settings, **settings)
    deployment.store.heal()
    deployment.scheduler.run_until(8.0)
    return deployment, deployment._groups[0]


def send_poison_commands(group: ArchivedGroup) -> None:
    for client in group.clients:
        if isinstance(client, Client) and client._has_session:
            client.send_calls([Call(Kind.WRITE, POISON, 0)])


def restart_nodes(group: ArchivedGroup) -> None:
    for node in group.nodes.values():
        node.kill("crash")


def restart_during_an_outage(seed: int) -> Report:
    """The backlog has skipped commands from before the snapshot that the nodes restart from."""
    deployment, group = calm_deployment(seed, Feature.POISON_COMMANDS, max_backlog_bytes=1 << 20)
    send_poison_commands(group)
    deployment.store.down_until = 30.0
    deployment.scheduler.at(29.0, partial(restart_nodes, group))
    return deployment.simulation.run()


def clone_during_an_outage(seed: int) -> Report:
    """A copy extends the archive. The original then returns with a later term and a longer, compacted log."""
    deployment, group = calm_deployment(seed, max_backlog_bytes=1_024)
    deployment._start(replace(group.image(), copy=next(deployment._copies)), takeover=True)
    group.store_unreachable_until = 30.0
    deployment.scheduler.at(14.0, lambda: setattr(deployment._groups[-1], "store_unreachable_until", 30.0))
    for time in (16.0, 20.0, 24.0):
        deployment.scheduler.at(time, partial(restart_nodes, group))
    return deployment.simulation.run()


def downtime_during_an_outage(seed: int) -> Report:
    """The backlog is uploaded after a restart, which has paused the log time."""
    deployment, group = calm_deployment(seed, max_backlog_bytes=1 << 20, retention=30.0)
    deployment.store.down_until = 20.0
    deployment.scheduler.at(14.0, partial(deployment._restart, group))
    return deployment.simulation.run()


def deposed_leader_wakes_up(seed: int) -> Report:
    """A paused leader's writer runs first, and the new leader has acknowledged commands without a claim."""
    deployment, group = calm_deployment(seed)
    for client in group.clients:
        client.stopped = True
    deployment.scheduler.run_until(11.0)
    assert group.serving_leader is not None
    old = group.archived_node(group.serving_leader.id)

    def run_writer() -> None:
        if old._writer is not None:
            old._run_writer_code(old._writer.step)

    old.pause(10.0)
    deployment.store.down_until = 18.0
    add_client(group)
    deployment.scheduler.at(18.0, run_writer)
    return deployment.simulation.run()


def poison_commands_in_a_row(seed: int) -> Report:
    """The second one is in the log before the repair of the first."""
    deployment, group = calm_deployment(seed, Feature.POISON_COMMANDS, seconds=10.0)
    for step in range(2):
        deployment.scheduler.after(step / 500, partial(send_poison_commands, group))
    return deployment.simulation.run()


def takeover_after_replacements(seed: int) -> Report:
    """The group restarts from intact disks, although its initial members are gone."""
    deployment = find_deployment(
        seed, disasters=(), admin_operations=(AdminOperation.REPLACE,), admin_operation_interval=0.5
    )
    deployment.scheduler.at(18.0, lambda: deployment._start(deployment._groups[0].stop(), takeover=True))
    return deployment.simulation.run()


def only(*disasters: Disaster, **settings: Any) -> Scenario:
    return lambda seed: find_deployment(seed, disasters=disasters, **settings).simulation.run()


RANDOM_DISASTERS = runs_with(Feature.ARCHIVE, seconds=20.0)
TAKEOVERS = only(Disaster.TAKE_OVER, admin_operations=())
RESTARTS = only(Disaster.RESTART, admin_operations=())
FAILING_STORE = only(Disaster.DESTROY, having=lambda run: run.store.failure_probability > 0.1)
OLD_DISKS = only(Disaster.DESTROY, Disaster.OLD_DISKS)
DAMAGE = only(Disaster.STORE_DAMAGE, archived_share=0.5)
CLOCK_JUMPS = only(Disaster.CLOCK_JUMP)


def shards_lose_their_disks(seed: int) -> Report:
    return find_deployment(seed, Feature.SHARDS, disasters=(Disaster.DESTROY,), admin_operations=()).simulation.run()
