"""The Ray services that a node depends on: peer actors, its machine's address, and metrics export."""

import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

import ray
from ray.util.metrics import Counter, Gauge

from rayraft.links.eviction import protect_descriptors
from rayraft.raft.types import NodeId
from rayraft.ray.discovery.link_offers import Offer
from rayraft.ray.discovery.names import node_handle, prefetch_address
from rayraft.ray.machines.process_exits import query_process_exits
from rayraft.ray.pending import OnReply, PendingCall
from rayraft.ray.process.oom import MemoryPressureMonitor
from rayraft.ray.process.shard_liveness import timed_out_on_all_shards
from rayraft.ray.spec import Vitals
from rayraft.replica.memory.headroom import MemoryUsage

PEER_HANDSHAKE_TIMEOUT_SECONDS = 10.0  # timeout for a greeting; the peer may still be starting
Instrument = Callable[[str, str, tuple[str, ...]], Any]  # creates a metric from a name, description and tag keys


class Runtime(Protocol):
    """A node's interface to Ray. Every method is thread-safe, and all except `call` may block."""

    gauge: Instrument
    counter: Instrument

    def address(self) -> str:
        """Return the address at which other nodes and clients reach this machine."""
        ...

    def was_restarted(self) -> bool:
        """Return whether this process replaces an earlier one that had the same `NodeSpec`."""
        ...

    def find(self, group: str, node: NodeId) -> Any:
        """Look up a node's actor on the Ray head. Raises ValueError if it does not exist."""
        ...

    def call(self, actor: Any, method: str, arguments: Sequence[Any], on_end: OnReply) -> None:
        """Call a method on another node. ``on_end`` receives the result or the error, on any thread."""
        ...

    def greet(self, actor: Any, node: NodeId, offer: Offer | None) -> Offer | None:
        """Send this node's ID, TCP address and key to the peer ``actor``, and return the peer's address and key."""
        ...

    def which_ended(self, group: str, nodes: Sequence[NodeId], processes: Collection[str]) -> Mapping[str, bool]:
        """Query the processes' machines for whether they have exited. Processes with an unknown status are omitted."""
        ...

    def timed_out_on_all_shards(self, group: str, processes: Collection[str]) -> list[str]:
        """Return the processes that no shard hears from. Raises if a shard does not reply."""
        ...

    def flush_metrics(self) -> None:
        """Flush the metrics, after all values for one reporting interval have been set."""
        ...

    def report_vitals(self, vitals: Vitals | None) -> None:
        """Publish the node's health summary. Called periodically, and with None if the node is not running."""
        ...

    def watch_memory(self, on_low: Callable[[MemoryUsage], None], stopped: threading.Event) -> None:
        """Call ``on_low`` whenever the machine runs low on memory, until ``stopped`` is set."""
        ...


def was_actor_restarted() -> bool:
    """Return whether this process is an actor that Ray has restarted."""
    if not ray.is_initialized():
        return False
    context = ray.get_runtime_context()
    return context.get_actor_id() is not None and bool(context.was_current_actor_reconstructed)


class RayRuntime:
    """The runtime of a node that runs in a Ray worker process."""

    gauge: Instrument = Gauge
    counter: Instrument = Counter

    def __init__(self) -> None:
        protect_descriptors()

    def address(self) -> str:
        return str(ray.util.get_node_ip_address())

    def was_restarted(self) -> bool:
        return was_actor_restarted()

    def find(self, group: str, node: NodeId) -> Any:
        return prefetch_address(node_handle(group, node))

    def call(self, actor: Any, method: str, arguments: Sequence[Any], on_end: OnReply) -> None:
        PendingCall(getattr(actor, method).remote(*arguments), on_end).detach()

    def greet(self, actor: Any, node: NodeId, offer: Offer | None) -> Offer | None:
        peer_offer: Offer | None = ray.get(actor.greet.remote(node, offer), timeout=PEER_HANDSHAKE_TIMEOUT_SECONDS)
        return peer_offer

    def which_ended(self, group: str, nodes: Sequence[NodeId], processes: Collection[str]) -> Mapping[str, bool]:
        return query_process_exits(group, nodes, processes)

    def timed_out_on_all_shards(self, group: str, processes: Collection[str]) -> list[str]:
        return timed_out_on_all_shards(group, processes)

    def flush_metrics(self) -> None:
        """Do nothing, because Ray collects the metrics itself."""

    def report_vitals(self, vitals: Vitals | None) -> None:
        """Do nothing, because callers query this node directly."""

    def watch_memory(self, on_low: Callable[[MemoryUsage], None], stopped: threading.Event) -> None:
        MemoryPressureMonitor(on_low).start(stopped)
