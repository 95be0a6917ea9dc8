"""Read the status of Ray's autoscaler, and request machines from it.

Demand is expressed as placeholder actors. Unlike `request_resources`, they do not overwrite the user's own request, and
they exit with the process that created them.
"""

import contextlib
import logging
import secrets
import time
from collections.abc import Mapping, Sequence, Set
from types import MappingProxyType
from typing import Any, NamedTuple

import ray
from ray.exceptions import RayError

from rayraft.ray.machines.availability import available_resources
from rayraft.ray.machines.placement import HEAD_RESOURCE, NODE_GROUP_LABEL, NODE_ID_LABEL, RESOURCE_OF_OPTION, capacity
from rayraft.ray.private import UnsupportedRay, is_ray_client, read_autoscaler
from rayraft.util.locks import new_lock

log = logging.getLogger("rayraft")
AUTOSCALER_STATUS_TIMEOUT_SECONDS = 5.0
# Every Ray node has one unit of any resource with this prefix. Both autoscaler versions account for that.
_IMPLICIT_RESOURCE_PREFIX = "node:__internal_implicit_resource_"
# How long the autoscaler must ignore demand before it counts as rejected. v1 reports less detail, every five seconds.
DEMAND_REJECTED_AFTER_SECONDS = {1: 15.0, 2: 3.0}
NO_RESOURCES: Mapping[str, float] = MappingProxyType({})


class AutoscalerStatus(NamedTuple):
    version: int  # 0 if the cluster has no autoscaler
    unfulfilled_demand: Mapping[str, int] = {}  # the number of unfulfilled requests per resource


def autoscaler_status() -> AutoscalerStatus:
    """Return the autoscaler's status. If the Ray head reports none, infer it from the node labels."""
    try:
        if is_ray_client():
            task = ray.remote(num_cpus=0, resources={HEAD_RESOURCE: 0.001}, scheduling_strategy="DEFAULT")(_read_status)
            status: AutoscalerStatus | None = ray.get(task.remote(), timeout=AUTOSCALER_STATUS_TIMEOUT_SECONDS)
        else:
            status = _read_status()
        if status is not None:
            return status
    except UnsupportedRay:
        raise
    except Exception as error:
        log.debug("cannot read the status of Ray's autoscaler: %s", error)
    return AutoscalerStatus(int(any(NODE_GROUP_LABEL in (node.get("Labels") or {}) for node in ray.nodes())))


def _read_status() -> AutoscalerStatus | None:
    """Read the status from the Ray head. Return None if the autoscaler has not reported yet."""
    status = read_autoscaler(AUTOSCALER_STATUS_TIMEOUT_SECONDS)
    return None if status is None else AutoscalerStatus(*status)


def live_ray_node_ids() -> set[str]:
    return {node["NodeID"] for node in ray.nodes() if node["Alive"]}


class MachineRequest:
    """A request for additional machines. It lasts until `withdraw` is called or this process exits.

    A machine that arrives and is lost again is requested anew, because Ray restarts its placeholder. The loss of a
    machine that was up at `submit` is covered by `replenish`.
    """

    def __init__(self) -> None:
        self._placeholder_actors: list[Any] = []
        self._placeholder_resource = ""
        self._autoscaler_version = 0
        self._selectors: list[Mapping[str, str]] = []  # one per requested machine
        self._initial_ray_nodes: Set[str] = frozenset()  # up at `submit`
        self._resources = NO_RESOURCES  # that each machine must have
        self._locating: dict[Any, int] = {}  # a call to each placeholder with resources, and the index of its selector
        self._arrived: dict[int, str] = {}  # the Ray node that such a placeholder has reached
        self._replenished_count = 0
        self._rejected = (0, 0.0)  # how many were rejected, and since when

    @property
    def count(self) -> int:
        """The number of machines requested."""
        return len(self._selectors)

    def __enter__(self) -> MachineRequest:
        return self

    def __exit__(self, *_: object) -> None:
        self.withdraw()

    def submit(self, selectors: Sequence[Mapping[str, str]], resources: Mapping[str, float] = NO_RESOURCES) -> bool:
        """Request one new machine with ``resources`` per label selector, replacing any earlier request.

        Return False if the cluster has no autoscaler. The v1 autoscaler ignores labels.
        """
        self.withdraw()
        self._autoscaler_version = autoscaler_status().version
        if not self._autoscaler_version:
            return False
        self._placeholder_resource = f"{_IMPLICIT_RESOURCE_PREFIX}rayraft_{secrets.token_hex(4)}"
        self._initial_ray_nodes, self._replenished_count = live_ray_node_ids(), 0
        self._resources = resources
        self._add(selectors)
        return True

    def release_resources(self) -> None:
        """End the placeholders that have reached a machine, because they hold the resources that a node needs there.

        The others are replaced by placeholders that avoid those machines. Call this regularly.
        """
        if not self._resources or not self.count:
            return
        arrived, up = dict(self._arrived), live_ray_node_ids()
        for call in (
            ray.wait([*self._locating], num_returns=len(self._locating), timeout=0)[0] if self._locating else ()
        ):
            with contextlib.suppress(RayError):  # its machine is gone again
                arrived[self._locating[call]] = ray.get(call)
        arrived = {index: node for index, node in arrived.items() if node in up}
        if arrived != self._arrived:
            selectors = self._selectors
            self.withdraw()
            self._arrived = arrived
            self._add(selectors)

    def replenish(self, selectors: Sequence[Mapping[str, str]]) -> None:
        """Extend the request to cover ``selectors``, the machines that are missing now, if initial machines have left.

        At most one machine is added per departure, so machines that arrive but are unusable cause no further requests.
        """
        self.release_resources()
        if self._autoscaler_version != 2 or not self.count or not selectors:  # v1 keeps the total number of machines
            return
        up = live_ray_node_ids()
        uncovered = len(selectors) + len(up - self._initial_ray_nodes) - self.count
        if (count := min(uncovered, len(self._initial_ray_nodes - up) - self._replenished_count)) > 0:
            self._replenished_count += count
            self._add(sorted(selectors, key=self._selectors.count)[:count])

    def _add(self, selectors: Sequence[Mapping[str, str]]) -> None:
        first = self.count
        self._selectors += selectors
        # v1 assumes that one placeholder fits on each live machine that has its resources, so none may ever run.
        if self._autoscaler_version == 1:
            available = available_resources()
            fitting = sum(capacity(available.get(node, {}), self._resources) > 0 for node in self._initial_ray_nodes)
            selectors = [{"rayraft.io/nowhere": "true"}] * (fitting + self.count)
        else:
            new_machine = {NODE_ID_LABEL: f"!in({','.join([*self._initial_ray_nodes, *self._arrived.values()])})"}
            selectors = [{**selector, **new_machine} for selector in selectors]
        # Defined inline so that a machine can run it without rayraft installed.
        resources = {**self._resources, self._placeholder_resource: 1}
        amounts = {option: resources.pop(name) for option, name in RESOURCE_OF_OPTION.items() if name in resources}
        placeholder = ray.remote(
            **{"num_cpus": 0, **amounts}, max_restarts=-1, max_task_retries=-1, resources=resources
        )(type("RayraftMachineRequest", (), {}))
        for index, selector in enumerate(selectors, first):
            if index in self._arrived:
                continue
            actor = placeholder.options(label_selector=selector, scheduling_strategy="DEFAULT").remote()
            self._placeholder_actors.append(actor)
            if self._resources:
                self._locating[actor.__ray_call__.remote(lambda _: ray.get_runtime_context().get_node_id())] = index

    def rejected_count(self) -> int:
        """Return the number of requested machines that the autoscaler has persistently declined to launch."""
        if not self.count:
            return 0
        count, now = autoscaler_status().unfulfilled_demand.get(self._placeholder_resource, 0), time.monotonic()
        if count != self._rejected[0]:
            self._rejected = count, now
        return count if now - self._rejected[1] >= DEMAND_REJECTED_AFTER_SECONDS[self._autoscaler_version] else 0

    def withdraw(self) -> None:
        while self._placeholder_actors:
            with contextlib.suppress(Exception):  # the Ray head is down; the actor exits with its last handle
                ray.kill(self._placeholder_actors.pop())
        self._selectors, self._rejected = [], (0, 0.0)
        self._locating, self._arrived = {}, {}


class SharedMachineRequest:
    """One machine request for all shards of an object, since they can share a new machine."""

    def __init__(self) -> None:
        self._request = MachineRequest()
        self._lost_machines_by_group: dict[str, Set[str]] = {}  # by group
        self._machines_being_replaced: Set[str] = set()  # the lost machines that the current request covers
        self._lock = new_lock()

    def update(
        self,
        group: str,
        lost: Set[str] = frozenset(),
        selectors: Sequence[Mapping[str, str]] = (),
        resources: Mapping[str, float] = NO_RESOURCES,
    ) -> None:
        """Request machines with ``selectors`` and ``resources`` to replace the ``lost`` ones of the shard ``group``.

        The request stays active until no shard is missing a machine.
        """
        with self._lock:
            self._lost_machines_by_group[group] = lost
            if not any(self._lost_machines_by_group.values()):
                self._request.withdraw()
                self._machines_being_replaced = set()
            elif selectors and (not lost <= self._machines_being_replaced or len(selectors) > self._request.count > 0):
                self._request.submit(selectors, resources)
                self._machines_being_replaced = {
                    machine for machines in self._lost_machines_by_group.values() for machine in machines
                }
            else:
                self._request.replenish(selectors)
