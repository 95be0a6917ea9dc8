"""Change the number of shards of a running object."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

from rayraft.client.client import Client
from rayraft.errors import NoQuorum, RayraftError
from rayraft.machine.calls import encode_call
from rayraft.machine.shard_commands import ROUTING_TABLE
from rayraft.ray.founding import describe_class, open_initial_class
from rayraft.ray.names import list_groups, shard_name
from rayraft.ray.operate.actors import create_nodes, gather, map_concurrently
from rayraft.ray.operate.deadlines import expired, seconds_left
from rayraft.ray.operate.environments import in_group_environment
from rayraft.ray.operate.group import GroupActors, new_client, newest_class_report
from rayraft.ray.operate.upgrades import upgrade_to
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup.launch import abort_launches, finish_launch, launch
from rayraft.ray.startup.options import StartOptions
from rayraft.spread.resharding import OnProgress, Order, Pause, Start, stored
from rayraft.spread.resharding import reshard as steps_of_resharding

ORDER_SECONDS = 60.0  # timeout for one admin request, so that a shard without a quorum is reported
ATTEMPTS = 5  # attempts to start new shards


def reshard(name: str, founded: int, groups: int, on_progress: OnProgress) -> None:
    """Send the resharding requests (`rayraft.spread.resharding`) to the shards of ``name``, and start new shards.

    ``initial_shards`` is the number of shards at bootstrap. Several clients may reshard the same object concurrently,
    and any of them may be interrupted. Raises BadConfiguration, NoQuorum, or any error from `rayraft.start`.
    """
    clients: dict[int, Client] = {}

    def carry_out(step: Order | Start | Pause) -> Any:
        if isinstance(step, Pause):
            return time.sleep(step.seconds)
        if isinstance(step, Start):
            return _start(name, step.groups)
        if step.group not in clients:
            clients[step.group] = new_client(GroupActors(shard_name(name, step.group)))
        call, timeout_s = encode_call(step.method, step.args, {}), seconds_left(ORDER_SECONDS)
        return clients[step.group].command(call, timeout_s, waits=True).result(timeout_s)

    try:
        table = stored(carry_out(Order(0, ROUTING_TABLE, (-1, b""))), founded)
        # Every shard must be running and every node must support the requests, or the replicas would diverge.
        for number in range(len(table.joined)):
            GroupActors(shard_name(name, number)).reports()  # raises WrongVersion
        steps = steps_of_resharding(founded, groups, time.monotonic, on_progress)
        with contextlib.suppress(StopIteration):  # the plan is complete
            step = next(steps)
            while True:
                try:
                    answer = carry_out(step)
                except RayraftError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(answer)
    finally:
        for client in clients.values():
            client.end_session_and_close()


def _start(name: str, numbers: Iterable[int]) -> None:
    """Start the shards that are not running, modeled on the first shard. Retry if a node fails meanwhile."""
    for attempt in range(1, ATTEMPTS + 1):
        try:
            running = list_groups()
            if missing := [number for number in numbers if shard_name(name, number) not in running]:
                _start_like_first(name, missing)
            return
        except NoQuorum:
            if attempt == ATTEMPTS or expired():
                raise


def _start_like_first(name: str, numbers: Iterable[int]) -> None:
    first = GroupActors(shard_name(name, 0))
    report, status = first.leader_report(seconds_left())
    leader = first.actor(report.node_id)
    spec, packed = gather({0: leader.spec.remote(), 1: leader.upgraded_class.remote()}).values()
    if not isinstance(spec, NodeSpec) or not isinstance(packed, bytes):
        raise NoQuorum(f"the leader of {first.name!r} is not responding")
    cls, *_ = open_initial_class(spec.machine)
    nodes, witnesses = len(status.configuration.voters), len(status.configuration.witnesses)
    whole = StartOptions(spec, cls, describe_class(cls), nodes, witnesses)
    whole = whole.with_template(group=name, data_dir=str(Path(spec.data_dir).parent), keep_class=False)
    parts = [whole.for_shard(number) for number in numbers]
    launches = launch(parts, create=partial(in_group_environment, first, create_nodes))
    if not launches:
        raise NoQuorum(f"another client is starting {parts[0].name!r}. Reshard again")

    def found(part: StartOptions) -> None:
        group = finish_launch(launches.pop(part.name))
        if packed and not newest_class_report(group.reports()).version:
            upgrade_to(group, packed, report.machine, without_absent=False)

    try:
        map_concurrently(found, parts)
    finally:
        abort_launches(launches.values())
