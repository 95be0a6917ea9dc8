"""Schedule a group's auxiliary actors: its supervisor and its workflow workers.

The autoscaler never considers a machine with a live actor idle, so these actors share machines with the group's nodes.
"""

import contextlib
import os
from collections.abc import Collection, Iterable
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayraft.errors import NoSuchGroup
from rayraft.ray.admin.actors import actor_running_node, gather
from rayraft.ray.discovery.names import find_nodes
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import (
    HEAD_RESOURCE,
    UNCONSTRAINED_PLACEMENT,
    Place,
    Placement,
    eligible_machines,
    label_selector,
)
from rayraft.ray.machines.survey_tasks import survey
from rayraft.ray.machines.view import view_machines
from rayraft.ray.spec import NodeSpec

REPLY_TIMEOUT_SECONDS = 5.0


def colocation_options(group: str, index: int = 0) -> dict[str, Any]:
    """Return Ray options that start an actor or task on a node's machine, within the group's placement.

    Consecutive values of ``index`` choose different machines. If the machine is lost, Ray restarts an actor on any
    other machine that the placement's labels allow.
    """
    rules, homes = placement_of_group(group)
    machines = alive_machines(rules.label)
    allowed = eligible_machines(machines, rules)
    hosts = [machine for machine in allowed if any(map(machine.is_at, homes))] or allowed
    options: dict[str, Any] = {"scheduling_strategy": "DEFAULT"}
    if hosts:
        if selector := label_selector(rules, machines):
            options["label_selector"] = selector
        ray_node = hosts[index % len(hosts)].ray_nodes[0]
        options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(ray_node, soft=True)
    return options


def supervisor_options(group: str) -> dict[str, Any]:
    """Return Ray options for a group's supervisor: within the placement if there is one, or else on the head.

    The head is never scaled down, and a supervisor cannot work without it anyway.
    """
    rules, _ = placement_of_group(group)
    if not rules.where and not rules.machines:
        heads = [machine for machine in alive_machines(rules.label) if machine.is_head]
        # Rayraft is installed there.
        if survey(os.devnull, heads, REPLY_TIMEOUT_SECONDS, strict=False).results_by_machine:
            return {"resources": {HEAD_RESOURCE: 0.0001}, "scheduling_strategy": "DEFAULT"}
    return colocation_options(group)


def is_misplaced(groups: Iterable[str]) -> bool:
    """Return whether this actor is neither pinned to the head nor colocated with a node of ``groups``."""
    context = ray.get_runtime_context()
    if HEAD_RESOURCE in context.get_assigned_resources():
        return False
    placements = [placement_of_group(group) for group in groups]
    rules, homes = placements[0][0], {home for _, homes in placements for home in homes}
    hosts = [
        machine for machine in eligible_machines(alive_machines(rules.label), rules) if any(map(machine.is_at, homes))
    ]
    return bool(hosts) and not any(context.get_node_id() in machine.ray_nodes for machine in hosts)


def staying_actors(group: str) -> list[Any]:
    """Return the actors of the nodes of ``group``, except those that are known to be on draining machines."""
    actors, record = dict(find_nodes(group)), find_record(group)
    if record is not None:
        rules = record.template.placement
        for node in view_machines(alive_machines(rules.label), rules, record.places).on_draining_machines(actors):
            del actors[node]
    return [actor_running_node(actor) for actor in actors.values()]


def placement_of_group(group: str) -> tuple[Placement, Collection[Place]]:
    """Return the placement of a running group, and the machines of its nodes."""
    if (record := find_record(group)) is not None:
        return record.template.placement, record.places.values()
    with contextlib.suppress(NoSuchGroup):
        answers = gather(
            {node: actor.spec.remote() for node, actor in find_nodes(group).items()}, REPLY_TIMEOUT_SECONDS
        )
        if specs := [spec for spec in answers.values() if isinstance(spec, NodeSpec)]:
            return specs[0].placement, [spec.home for spec in specs]
    return UNCONSTRAINED_PLACEMENT, ()
