"""Spread an object that runs over another number of groups."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.errors import NoQuorum, RayraftError
from rayraft.machine.calls import encode_call
from rayraft.machine.moving import TABLE
from rayraft.machine.table import Table
from rayraft.ray.client.endpoints import RayEndpoints
from rayraft.ray.cluster import Cluster
from rayraft.ray.names import SHARD_DIRECTORY, find_nodes, list_groups, shard_name
from rayraft.ray.operate.actors import gather, seconds_left, side_by_side
from rayraft.ray.operate.group import newest_of
from rayraft.ray.operate.resuming import begin, end_begun, finish
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.operate.upgrades import upgrade_to
from rayraft.ray.spec import NodeSpec
from rayraft.spread.resharding import OnProgress, Order, Pause, Start, reshard, stored

ORDER_SECONDS = 60.0  # for a group to carry out an order: without a majority it cannot, and somebody must know
ATTEMPTS = 5  # to start new groups


class Resharding:
    """Gives the groups their orders (`rayraft.spread.resharding`), and starts those that are missing.

    Several programs may do this for the same object at a time, and each may be interrupted.
    """

    def __init__(self, name: str, founded: int, deadline: float) -> None:
        """``name`` is that of the object, and ``founded`` is how many groups there were at first."""
        self._name, self._founded, self._deadline = name, founded, deadline
        self._clients: dict[int, Client] = {}

    def run(self, groups: int, on_progress: OnProgress) -> Table:
        """Spread the object over ``groups`` groups. Raises BadConfiguration, NoQuorum, and what a start raises."""
        self._check()
        steps, answer, error = reshard(self._founded, groups, time.monotonic, on_progress), None, None
        try:
            while True:
                try:
                    step = steps.send(answer) if error is None else steps.throw(error)
                except StopIteration as end:
                    table: Table = end.value
                    return table
                answer = error = None
                if isinstance(step, Pause):
                    time.sleep(step.seconds)
                    continue
                try:
                    if isinstance(step, Start):
                        self._start(step.groups)
                    else:
                        answer = self._order(step)
                except RayraftError as raised:
                    error = raised
        finally:
            for client in self._clients.values():
                client.end_session_and_close()

    def _order(self, order: Order) -> Any:
        client = self._clients.get(order.group)
        if client is None:
            name = shard_name(self._name, order.group)
            client = self._clients[order.group] = Client(RayEndpoints(name, find_nodes(name)), ClientConfig())
        timeout_s = min(seconds_left(self._deadline), ORDER_SECONDS)
        return client.command(encode_call(order.method, order.args, {}), timeout_s, waits=True).result(timeout_s)

    def _check(self) -> None:
        """Raise unless all groups run, and all nodes can carry out the orders: the others would get another state."""
        table = stored(self._order(Order(0, TABLE, (-1, b""))), self._founded)
        for number in range(len(table.joined)):
            self._group(number).reports()  # raises WrongVersion

    def _group(self, number: int) -> Cluster:
        name = shard_name(self._name, number)
        return Cluster(name, find_nodes(name))

    # --- new groups ---------------------------------------------------------------------------------------------------

    def _start(self, numbers: Iterable[int]) -> None:
        """Start groups like the first one, except for those that run. If a node fails meanwhile, start them again."""
        for attempt in range(1, ATTEMPTS + 1):
            try:
                self._start_missing(numbers)
                return
            except NoQuorum:
                if attempt == ATTEMPTS or time.monotonic() >= self._deadline:
                    raise

    def _start_missing(self, numbers: Iterable[int]) -> None:
        running = list_groups()
        missing = {number: name for number in numbers if (name := shard_name(self._name, number)) not in running}
        if not missing:
            return
        first = self._group(0)
        report, status = first.leader_report(seconds_left(self._deadline))
        leader = first.actor(report.node_id)
        answers = gather({0: leader.spec.remote(), 1: leader.upgraded_class.remote()}, seconds_left(self._deadline))
        spec, packed = answers[0], answers[1]
        if not isinstance(spec, NodeSpec) or not isinstance(packed, bytes):
            raise NoQuorum(f"the leader of {first.name!r} does not answer")
        wanted = [
            StartOptions.like(
                spec, name, str(Path(spec.data_dir).with_name(f"{SHARD_DIRECTORY}{number}")), status.configuration
            )
            for number, name in missing.items()
        ]
        begun = begin(wanted, self._deadline)
        if not begun:
            raise NoQuorum(f"somebody else starts {wanted[0].name!r} at this moment: reshard again")

        def found(new: StartOptions) -> None:
            group = finish(new, begun.pop(new.name), self._deadline)
            if packed and not newest_of(group.reports()).version:
                upgrade_to(group, packed, report.machine, without_absent=False, deadline=self._deadline)

        try:
            side_by_side(found, wanted)
        finally:
            end_begun(begun.values())
