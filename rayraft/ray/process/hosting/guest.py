"""The process of a hosted node. It runs without Ray and reaches Ray through its host."""

import os
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from rayraft.machine.ambient.output import use_log_levels
from rayraft.raft.types import NodeId
from rayraft.ray.discovery.link_offers import Offer
from rayraft.ray.node import Node
from rayraft.ray.pending import OnReply
from rayraft.ray.process.exits import guard_process_exits
from rayraft.ray.process.hosting.pipe import PipeEnd
from rayraft.ray.process.oom import MemoryPressureMonitor
from rayraft.ray.process.runtime import PEER_HANDSHAKE_TIMEOUT_SECONDS
from rayraft.ray.process.runtime import Instrument as Make
from rayraft.ray.process.service import NodeService, concurrency_groups
from rayraft.ray.spec import NodeSpec, Vitals
from rayraft.replica.memory.headroom import MemoryUsage
from rayraft.replica.memory.heap import start_freezing
from rayraft.util.linux import die_with_parent

HEALTH_REPORT_INTERVAL_SECONDS = 10.0  # unchanged vitals are resent at this interval
ADMIN_THREADS = 8  # threads for admin calls


class ForwardedMetric:
    """A metric that the host forwards to Ray."""

    def __init__(self, kind: str, rows: list[Any], name: str, text: str, tags: tuple[str, ...]) -> None:
        self._definition = kind, name, text, tags
        self._pending_samples = rows

    def set(self, value: float, tags: Mapping[str, str]) -> None:
        self._pending_samples.append((*self._definition, value, tags))

    inc = set


class HostedRuntime:
    """The runtime of a hosted node, which forwards every request to the host."""

    def __init__(self, host: PipeEnd, address: str) -> None:
        self._host, self._address = host, address
        self._pending_metric_samples: list[Any] = []
        self._last_vitals: tuple[Vitals | None, float] = None, 0.0
        self._memory_watcher: tuple[Callable[[MemoryUsage], None], threading.Event] | None = None
        self.gauge: Make = partial(ForwardedMetric, "gauge", self._pending_metric_samples)
        self.counter: Make = partial(ForwardedMetric, "counter", self._pending_metric_samples)

    def address(self) -> str:
        return self._address

    def was_restarted(self) -> bool:
        return bool(self._host.call("was_restarted").result())

    def find(self, group: str, node: NodeId) -> Any:
        return self._host.call("find", group, node).result()

    def call(self, actor: Any, method: str, arguments: Sequence[Any], on_end: OnReply) -> None:
        relayed = self._host.call("relay", actor, method, *arguments)
        relayed.add_done_callback(lambda done: on_end(done.exception() or done.result()))

    def greet(self, actor: Any, node: NodeId, offer: Offer | None) -> Offer | None:
        peer_offer: Offer | None = self._host.call("relay", actor, "greet", node, offer).result(
            PEER_HANDSHAKE_TIMEOUT_SECONDS
        )
        return peer_offer

    def which_ended(self, group: str, nodes: Sequence[NodeId], processes: Collection[str]) -> Mapping[str, bool]:
        exited: Mapping[str, bool] = self._host.call("ended", group, nodes, processes).result()
        return exited

    def timed_out_on_all_shards(self, group: str, processes: Collection[str]) -> list[str]:
        return list(self._host.call("timed_out", group, processes).result())

    def flush_metrics(self) -> None:
        rows, self._pending_metric_samples[:] = self._pending_metric_samples[:], []
        self._host.notify("measure", rows)

    def report_vitals(self, vitals: Vitals | None) -> None:
        sent, at = self._last_vitals
        if vitals != sent or time.monotonic() - at >= HEALTH_REPORT_INTERVAL_SECONDS:
            self._last_vitals = vitals, time.monotonic()
            self._host.notify("vitals", vitals)

    def watch_memory(self, on_low: Callable[[MemoryUsage], None], stopped: threading.Event) -> None:
        self._memory_watcher = on_low, stopped
        MemoryPressureMonitor(on_low).check()  # the host does not repeat a warning for a node that starts later

    def on_low_memory(self, memory: MemoryUsage) -> None:
        """Pass on a warning from the host."""
        if self._memory_watcher is not None:
            on_low, stopped = self._memory_watcher
            if not stopped.is_set():
                on_low(memory)


def be_node(pipe: Connection, spec: NodeSpec, address: str) -> None:
    """Run the node for ``spec`` until the host kills this process or exits. Ray restarts an exited host."""
    die_with_parent()
    guard_process_exits(own_actor=None)
    start_freezing()
    node: Future[NodeService] = Future()
    pools = {
        kind: ThreadPoolExecutor(threads, f"rayraft-{kind}")  # threads start on demand
        for kind, threads in {**concurrency_groups(links=False), "": ADMIN_THREADS}.items()
    }

    def serve(method: str) -> tuple[Executor, Callable[..., Any]]:
        if method == "low_memory":
            return pools[""], runtime.on_low_memory
        kind = getattr(getattr(Node, method, None), "threads", "")
        return pools[kind], lambda *arguments: getattr(node.result(), method)(*arguments)

    host = PipeEnd(pipe, serve)
    runtime = HostedRuntime(host, address)
    threading.Thread(target=_serve_until_closed, args=(host,), name="rayraft-host", daemon=True).start()
    use_log_levels(spec.log_levels)
    node.set_result(NodeService(spec, runtime))
    threading.Event().wait()


def _serve_until_closed(host: PipeEnd) -> None:
    host.run()
    os._exit(0)
