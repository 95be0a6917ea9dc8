"""Creating node actors, and asking several of them at once."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any, TypeVar

import ray

from rayraft.raft.types import NodeId
from rayraft.ray.names import NAMESPACE, Key, actor_name, host_name
from rayraft.ray.node import Node, concurrency_groups
from rayraft.ray.operate.limits import seconds
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.process.hosting.host import Host
from rayraft.ray.spec import NodeSpec

Item = TypeVar("Item")
T = TypeVar("T")

# A call on a dead process fails at once, not after a second or two.
QUICK_DEATHS = {"RAY_timeout_ms_task_wait_for_death_info": "0"}
# A process with its own environment starts later, because Ray has none ready. So only nodes without links get one: they
# need these settings.
WITHOUT_LINKS = {
    **QUICK_DEATHS,  # so an election begins within milliseconds
    # A node talks to few processes, and for those plain poll wakes up sooner than epoll (a commit: 5 per cent).
    "GRPC_POLL_STRATEGY": "poll",
}
END_SECONDS = 15.0  # for a host to end a node
AGAIN_SECONDS = 0.5  # after which a node that has not answered is called again
AT_ONCE = 8  # groups that are started or changed at the same time
creating = threading.Lock()  # Ray cannot create one named actor from several threads


@cache
def _actor_class(links: bool) -> Any:
    """Create the class once: Ray sends each new one to the whole cluster."""
    return ray.remote(num_cpus=0, concurrency_groups=concurrency_groups(links))(Node)


def create_actor(spec: NodeSpec) -> Any:
    """Create the detached actor of a node. Ray starts it again on the same machine whenever its process dies.

    Raises ValueError if the name is taken.
    """
    options = _actor_class(spec.links).options(
        name=actor_name(spec.group, spec.node_id),
        namespace=NAMESPACE,
        lifetime="detached",
        max_restarts=-1,
        max_task_retries=0,
        max_concurrency=8,
        enable_task_events=False,
        **({} if spec.links else {"runtime_env": {"env_vars": WITHOUT_LINKS}}),
        **spec.home.options(),
    )
    with creating:
        return options.remote(spec)


def create_host(specs: Sequence[NodeSpec]) -> dict[Key, HostedNode]:
    """Create the detached actor of several nodes that live on one machine. Each is of another group of one object.

    Raises ValueError if the name is taken.
    """
    options = _host_class().options(
        name=host_name((spec.group, spec.node_id) for spec in specs),
        namespace=NAMESPACE,
        lifetime="detached",
        max_restarts=-1,
        max_task_retries=0,
        enable_task_events=False,
        **specs[0].home.options(),
    )
    with creating:
        host = options.remote(specs, secrets.token_hex(8))
    return {(spec.group, spec.node_id): HostedNode(host, spec.group, spec.node_id) for spec in specs}


@cache
def _host_class() -> Any:
    return ray.remote(num_cpus=0)(Host)


def end_actor(node: Any) -> None:
    """End the actor of a node for good. A host goes on as long as it has other nodes."""
    if isinstance(node, HostedNode):
        others = gather({node.node: node.host.end.remote(node.group, node.node)}, END_SECONDS)[node.node]
        if isinstance(others, int) and others:
            return
        node = node.host  # also if it does not answer: the supervisor starts its other nodes again
    ray.kill(node, no_restart=True)


def renew_process(node: Any) -> None:
    """End the process of a node that answers nobody. Another one is started."""
    if isinstance(node, HostedNode):
        answer = gather({node.node: node.host.renew.remote(node.group, node.node)}, END_SECONDS)[node.node]
        if not isinstance(answer, Exception):
            return
        node = node.host
    ray.kill(node, no_restart=False)


def seconds_left(deadline: float, least: float = 1.0) -> float:
    """Return the seconds until ``deadline``, but at least ``least``, so that a last question has a chance."""
    return max(least, deadline - time.monotonic())


def side_by_side(work: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
    """Return what ``work`` returns for each item, in order. It is done for some groups at the same time."""
    with ThreadPoolExecutor(AT_ONCE, "rayraft-groups") as pool:
        return list(pool.map(work, items))


def ask(
    nodes: Mapping[NodeId, Any],
    method: str,
    timeout_s: float,
    enough: Callable[[dict[NodeId, Any]], bool] = lambda answers: False,
) -> dict[NodeId, Any]:
    """Call a method of all nodes, and return the results as `gather` does.

    Silent nodes are not waited for if the other answers are ``enough``. Ray holds the first call to a process that it
    starts again until that runs, unless another call follows: then it refuses both at once, and so it is known what has
    happened.
    """
    references = {node: getattr(handle, method).remote() for node, handle in nodes.items()}
    answers = gather(references, min(AGAIN_SECONDS, timeout_s))
    silent = [node for node, answer in answers.items() if type(answer) is TimeoutError]  # that of `gather` itself
    if not silent or enough(answers):
        return answers
    for node in silent:
        nodes[node].__ray_ready__.remote()
    return gather(references, timeout_s)


def gather(references: Mapping[NodeId, Any], timeout_s: float) -> dict[NodeId, Any]:
    """Return the results by node. A call that failed, or took longer than ``timeout_s``, gives an exception."""
    if not references:
        return {}
    timeout_s = seconds(timeout_s)
    ready, _ = ray.wait(list(references.values()), num_returns=len(references), timeout=timeout_s)
    done = set(ready)
    results: dict[NodeId, Any] = {}
    for node, reference in references.items():
        try:
            if reference in done:
                results[node] = ray.get(reference)
            else:
                results[node] = TimeoutError(f"no answer within {timeout_s:.3g} s")
        except Exception as error:
            results[node] = error
    return results
