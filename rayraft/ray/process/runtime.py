"""What a node needs of Ray: the actors of other nodes, the address of its machine, and a place for its metrics."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

import ray
from ray.util.metrics import Counter, Gauge

from rayraft.links.eviction import protect_descriptors
from rayraft.raft.types import NodeId
from rayraft.ray.ends import ask_machines
from rayraft.ray.names import ask_for_address, node_handle
from rayraft.ray.offers import Offer
from rayraft.ray.pending import OnEnd, PendingCall
from rayraft.ray.spec import Vitals

GREET_SECONDS = 10.0  # for the answer to a greeting: the process may be starting
Instrument = Callable[[str, str, tuple[str, ...]], Any]  # makes a metric of its name, its description and its tags


class Runtime(Protocol):
    """The surroundings of one node. Its methods may be called in any thread, and all but `call` may block."""

    gauge: Instrument
    counter: Instrument

    def address(self) -> str:
        """Return the address of this machine, at which other nodes and clients reach it."""
        ...

    def find(self, group: str, node: NodeId) -> Any:
        """Return the actor of a node, asked of Ray's head. Raises ValueError if there is none."""
        ...

    def call(self, actor: Any, method: str, arguments: Sequence[Any], on_end: OnEnd) -> None:
        """Call a method of another node. ``on_end`` gets the result or the error, in any thread."""
        ...

    def greet(self, actor: Any, node: NodeId, offer: Offer | None) -> Offer | None:
        """Tell ``actor`` where ``node``, this one, accepts links. Returns where the other one does."""
        ...

    def which_ended(self, group: str, nodes: Sequence[NodeId], processes: Collection[str]) -> Mapping[str, bool]:
        """Ask the machines of processes whether they have ended. Those of which nobody knows it are left out."""
        ...

    def reported(self) -> None:
        """Note that all metrics of one report were set."""
        ...

    def report_vitals(self, vitals: Vitals | None) -> None:
        """Note how the node is, which is repeated now and then. None: it has ended, or does not run."""
        ...


class InRay:
    """The surroundings of a node whose process is one of Ray's workers."""

    gauge: Instrument = Gauge
    counter: Instrument = Counter

    def __init__(self) -> None:
        protect_descriptors()

    def address(self) -> str:
        return str(ray.util.get_node_ip_address())

    def find(self, group: str, node: NodeId) -> Any:
        return ask_for_address(node_handle(group, node))

    def call(self, actor: Any, method: str, arguments: Sequence[Any], on_end: OnEnd) -> None:
        PendingCall(getattr(actor, method).remote(*arguments), on_end).detach()

    def greet(self, actor: Any, node: NodeId, offer: Offer | None) -> Offer | None:
        found: Offer | None = ray.get(actor.greet.remote(node, offer), timeout=GREET_SECONDS)
        return found

    def which_ended(self, group: str, nodes: Sequence[NodeId], processes: Collection[str]) -> Mapping[str, bool]:
        return ask_machines(group, nodes, processes)

    def reported(self) -> None:
        """Ray collects them by itself."""

    def report_vitals(self, vitals: Vitals | None) -> None:
        """Who wants to know it asks the node."""
