"""The node actor: a frozen facade over `rayraft.ray.process.service.NodeService`.

Every client that looks a node up loads this class, so only its constructor imports the server.
"""

from __future__ import annotations  # Ray reads the signatures

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import ray

from rayraft.ray.private import is_ray_worker
from rayraft.util.lazy import load_core

if TYPE_CHECKING:
    from rayraft.machine.code.fingerprint import Code
    from rayraft.machine.code.migration import NewAttributes, UnpicklableAttributes
    from rayraft.raft.types import Entry, NodeId, SnapshotMeta
    from rayraft.ray.discovery.link_offers import Offer
    from rayraft.ray.machines.placement import Place
    from rayraft.ray.process.runtime import Runtime
    from rayraft.ray.spec import ArchiveSeed, NodeReport, NodeSpec
    from rayraft.storage.backup import BackupHeader


def in_concurrency_group[Method: Callable[..., Any]](threads: str) -> Callable[[Method], Method]:
    """Assign a method to one of the `concurrency_groups`."""

    def mark(method: Method) -> Method:
        method.threads = threads  # type: ignore[attr-defined]
        marked: Method = ray.method(concurrency_group=threads)(method)
        return marked

    return mark


class Node:
    """The Ray actor of one node. Do not add, remove or change a method: use `rayraft.ray.dispatch.call_node`.

    Ray pickles an actor class with a reference to each method, and both releases of a rolling upgrade must be able to
    load that pickle. After a crash, an actor also keeps the methods and signatures of the release that created it.
    """

    def __init__(self, spec: NodeSpec, runtime: Runtime | None = None, *machine: bytes) -> None:
        load_core()
        from rayraft.machine.ambient.output import use_log_levels
        from rayraft.ray.process.exits import guard_process_exits
        from rayraft.ray.process.service import NodeService
        from rayraft.replica.memory.heap import start_freezing

        if is_ray_worker():
            guard_process_exits(ray.get_runtime_context().get_actor_id())
            use_log_levels(spec.log_levels)
        start_freezing()
        self.service = NodeService(spec, runtime, *machine)

    @in_concurrency_group("peer")
    def deliver(self, *parts: bytes) -> bytes:
        return self.service.deliver(*parts)

    @in_concurrency_group("peer")
    def greet(self, node: NodeId, offer: Offer | None) -> Offer | None:
        return self.service.greet(node, offer)

    @in_concurrency_group("presence")
    def presence(self) -> None:
        self.service.presence()

    @in_concurrency_group("peer")
    def offer_link(self) -> Offer | None:
        return self.service.offer_link()

    @in_concurrency_group("client")
    def submit(self, *parts: bytes) -> bytes:
        return self.service.submit(*parts)

    @in_concurrency_group("client")
    def query(self, *parts: bytes) -> bytes:
        return self.service.query(*parts)

    @in_concurrency_group("client")
    def order(self, data: bytes) -> bytes:
        return self.service.order(data)

    @in_concurrency_group("watch")
    def watch(self, term: int, leader: NodeId) -> bytes:
        return self.service.watch(term, leader)

    @in_concurrency_group("watch")
    def poll(self, data: bytes) -> bytes:
        return self.service.poll(data)

    def upgraded_class(self) -> bytes:
        return self.service.upgraded_class()

    def sharding(self) -> tuple[dict[str, Any], bytes]:
        return self.service.sharding()

    def prepare_upgrade(self, packed: bytes) -> int:
        return self.service.prepare_upgrade(packed)

    def new_attributes(self, packed: bytes) -> NewAttributes | UnpicklableAttributes:
        return self.service.new_attributes(packed)

    def left_behind(self, packed: bytes) -> Sequence[Any]:
        return self.service.left_behind(packed)

    def code(self, modules: Collection[str]) -> Code:
        return self.service.code(modules)

    def digest(self) -> tuple[int, bytes]:
        return self.service.digest()

    def spec(self) -> NodeSpec:
        return self.service.spec()

    def events(self) -> list[tuple[float, str, bool]]:
        return self.service.events()

    @in_concurrency_group("peer")
    def which_ended(self, processes: Collection[str]) -> dict[str, bool | None]:
        return self.service.which_ended(processes)

    def campaign(self) -> None:
        self.service.campaign()

    def take_snapshot(self) -> int:
        return self.service.take_snapshot()

    def backup_begin(self) -> str:
        return self.service.backup_begin()

    def backup_header(self, ticket: str) -> BackupHeader | None:
        return self.service.backup_header(ticket)

    def backup_read(self, ticket: str, offset: int) -> bytes:
        return self.service.backup_read(ticket, offset)

    def backup_end(self, ticket: str) -> None:
        self.service.backup_end(ticket)

    def format(
        self, cluster_id: str, voters: tuple[NodeId, ...], witnesses: tuple[NodeId, ...] = (), awaiting: bool = False
    ) -> NodeReport:
        return self.service.format(cluster_id, voters, witnesses, awaiting)

    def seal(self, archive: str = "") -> NodeReport:
        return self.service.seal(archive)

    def plant(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        return self.service.plant(meta, offset, data)

    def planted(self, meta: SnapshotMeta, seed: ArchiveSeed | Entry | None = None) -> NodeReport:
        return self.service.planted(meta, seed)

    def join(self, cluster_id: str) -> NodeReport:
        return self.service.join(cluster_id)

    def report(self) -> Any:
        return self.service.report()

    def note_places(self, places: Mapping[NodeId, Place]) -> None:
        self.service.note_places(places)

    def retire(self, cluster_id: str | None = None) -> None:
        self.service.retire(cluster_id)

    def stop(self) -> None:
        self.service.stop()
