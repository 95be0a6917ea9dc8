"""Where a group's auxiliary actors run: its supervisor and its workflow workers.

A machine with a live actor is never idle to the autoscaler, so they share machines with the group's nodes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import Any

from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayraft.errors import NoSuchGroup
from rayraft.ray.names import find_nodes
from rayraft.ray.operate.actors import gather
from rayraft.ray.placement import ANYWHERE, Place, Placement, eligible, label_selector
from rayraft.ray.registry import find_record
from rayraft.ray.spec import NodeSpec
from rayraft.ray.survey import alive_machines

ANSWER_SECONDS = 5.0


def beside_nodes(group: str, index: int = 0) -> dict[str, Any]:
    """Return Ray options for an actor or task that obeys the group's placement and starts on a node's machine.

    Consecutive values of ``index`` choose different machines. If that machine is lost, Ray restarts an actor on any
    other that the placement's labels allow.
    """
    rules, homes = placement_of_group(group)
    machines = alive_machines(rules.label)
    allowed = eligible(machines, rules)
    hosts = [machine for machine in allowed if any(map(machine.is_at, homes))] or allowed
    options: dict[str, Any] = {"scheduling_strategy": "DEFAULT"}
    if hosts:
        if selector := label_selector(rules, machines):
            options["label_selector"] = selector
        ray_node = hosts[index % len(hosts)].ray_nodes[0]
        options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(ray_node, soft=True)
    return options


def placement_of_group(group: str) -> tuple[Placement, Collection[Place]]:
    """Return the placement of a running group, and the machines of its nodes."""
    if (record := find_record(group)) is not None:
        return record.template.placement, record.places.values()
    with contextlib.suppress(NoSuchGroup):
        answers = gather({node: actor.spec.remote() for node, actor in find_nodes(group).items()}, ANSWER_SECONDS)
        if specs := [spec for spec in answers.values() if isinstance(spec, NodeSpec)]:
            return specs[0].placement, [spec.home for spec in specs]
    return ANYWHERE, ()
