"""Spread an object that runs over another number of groups."""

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
from rayraft.machine.moving import TABLE
from rayraft.ray.founding import describe, open_founding
from rayraft.ray.names import list_groups, shard_name
from rayraft.ray.operate.actors import create_nodes, gather, side_by_side
from rayraft.ray.operate.deadlines import expired, seconds_left
from rayraft.ray.operate.environments import in_group_environment
from rayraft.ray.operate.group import GroupActors, client_of, newest_of
from rayraft.ray.operate.launching import abort, finish, launch
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.operate.upgrades import upgrade_to
from rayraft.ray.spec import NodeSpec
from rayraft.spread.resharding import OnProgress, Order, Pause, Start, stored
from rayraft.spread.resharding import reshard as steps_of_resharding

ORDER_SECONDS = 60.0  # for a group to carry out an order: without a majority it cannot, and somebody must know
ATTEMPTS = 5  # to start new groups


def reshard(name: str, founded: int, groups: int, on_progress: OnProgress) -> None:
    """Give the groups of the object ``name`` their orders (`rayraft.spread.resharding`), and start the missing ones.

    ``founded`` is how many groups there were at first. Several programs may do this for the same object at a time, and
    each may be interrupted. Raises BadConfiguration, NoQuorum, and what a start raises.
    """
    clients: dict[int, Client] = {}

    def carry_out(step: Order | Start | Pause) -> Any:
        if isinstance(step, Pause):
            return time.sleep(step.seconds)
        if isinstance(step, Start):
            return _start(name, step.groups)
        if step.group not in clients:
            clients[step.group] = client_of(GroupActors(shard_name(name, step.group)))
        call, timeout_s = encode_call(step.method, step.args, {}), seconds_left(ORDER_SECONDS)
        return clients[step.group].command(call, timeout_s, waits=True).result(timeout_s)

    try:
        table = stored(carry_out(Order(0, TABLE, (-1, b""))), founded)
        # All groups must run, and all nodes be able to carry out the orders: the others would get another state.
        for number in range(len(table.joined)):
            GroupActors(shard_name(name, number)).reports()  # raises WrongVersion
        steps = steps_of_resharding(founded, groups, time.monotonic, on_progress)
        with contextlib.suppress(StopIteration):  # the steps are over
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
    """Start groups like the first one, except for those that run. If a node fails meanwhile, start them again."""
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
        raise NoQuorum(f"the leader of {first.name!r} does not answer")
    cls, *_ = open_founding(spec.machine)
    nodes, witnesses = len(status.configuration.voters), len(status.configuration.witnesses)
    whole = StartOptions(spec, cls, describe(cls), nodes, witnesses)
    whole = whole.with_template(group=name, data_dir=str(Path(spec.data_dir).parent), keep_class=False)
    parts = [whole.for_shard(number) for number in numbers]
    launches = launch(parts, create=partial(in_group_environment, first, create_nodes))
    if not launches:
        raise NoQuorum(f"somebody else starts {parts[0].name!r} at this moment: reshard again")

    def found(part: StartOptions) -> None:
        group = finish(launches.pop(part.name))
        if packed and not newest_of(group.reports()).version:
            upgrade_to(group, packed, report.machine, without_absent=False)

    try:
        side_by_side(found, parts)
    finally:
        abort(launches.values())
