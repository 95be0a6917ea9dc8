"""The Ray services that a host provides to its nodes: actor lookups, calls to peers, and metrics."""

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from ray.util.metrics import Counter, Gauge

from rayraft.raft.types import NodeId
from rayraft.ray.discovery.names import NodeKey, node_handle, prefetch_address
from rayraft.ray.machines.process_exits import query_process_exits
from rayraft.ray.pending import PendingCall
from rayraft.ray.process.shard_liveness import timed_out_on_all_shards

THREADS_PER_REQUEST_KIND = 8  # per kind of blocking request


class ActorToken(NamedTuple):
    """A stand-in for an actor handle in a process without Ray."""

    key: NodeKey
    actor: int  # distinguishes successive actors of the same node


class RayServices:
    """Serves the requests of all nodes on one host. A pending relayed call does not occupy a thread."""

    def __init__(self) -> None:
        self._handles: dict[NodeKey, Any] = {}
        self._metrics: dict[str, Any] = {}
        self._methods: dict[str, tuple[Executor | None, Callable[..., Any]]] = {
            "find": (
                ThreadPoolExecutor(THREADS_PER_REQUEST_KIND, "rayraft-lookups"),
                self._find_actor,
            ),  # blocks if the Ray head is down
            "ended": (ThreadPoolExecutor(THREADS_PER_REQUEST_KIND, "rayraft-ends"), query_process_exits),
            "timed_out": (ThreadPoolExecutor(THREADS_PER_REQUEST_KIND, "rayraft-liveness"), timed_out_on_all_shards),
            "relay": (None, self._relay_call),
            "measure": (None, self._export_metrics),
        }

    def serve(self, method: str) -> tuple[Executor | None, Callable[..., Any]]:
        """Return the executor and the function for a request, as `PipeEnd` expects."""
        return self._methods[method]

    def _find_actor(self, group: str, node: NodeId) -> ActorToken:
        handle = self._handles[group, node] = prefetch_address(node_handle(group, node))
        return ActorToken((group, node), hash(handle))

    def _relay_call(self, token: ActorToken, method: str, *arguments: Any) -> Future[Any]:
        done: Future[Any] = Future()

        def on_end(answer: Any) -> None:
            if isinstance(answer, BaseException):  # Ray's own errors may not unpickle without Ray
                done.set_exception(ConnectionError(str(answer)))
            else:
                done.set_result(answer)

        PendingCall(getattr(self._handles[token.key], method).remote(*arguments), on_end).detach()
        return done

    def _export_metrics(self, rows: Iterable[tuple[str, str, str, tuple[str, ...], float, Mapping[str, str]]]) -> None:
        for kind, name, text, keys, value, tags in rows:
            metric = self._metrics.get(name)
            if metric is None:  # two threads may race here; Ray treats both objects as one metric
                metric = self._metrics[name] = (Gauge if kind == "gauge" else Counter)(name, text, keys)
            if kind == "gauge":
                metric.set(value, dict(tags))
            else:
                metric.inc(value, dict(tags))
