"""Creates node actors and calls several of them concurrently."""

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import cache, partial
from typing import Any

import ray

from rayraft.errors import BadConfiguration
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.actor_options import merged_runtime_env
from rayraft.ray.admin.deadlines import FOREVER, independent_deadline, poll, seconds_left
from rayraft.ray.client.connection import inherit_connection, run_until_deadline
from rayraft.ray.discovery.names import NAMESPACE, NodeKey, actor_name, host_name
from rayraft.ray.machines.disk_survey import directory_of
from rayraft.ray.machines.placement import Place
from rayraft.ray.node import Node
from rayraft.ray.process.hash_seed import seed_variables
from rayraft.ray.process.hosting.departures import forget_departures, record_departure
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.process.hosting.host import Host
from rayraft.ray.process.service import concurrency_groups
from rayraft.ray.session import FAIL_FAST_ENV
from rayraft.ray.spec import NodeSpec
from rayraft.ray.wire import OLDEST_PROTOCOL, PROTOCOL_VERSION, split
from rayraft.util.locks import new_lock

# For nodes without links.
REMOTE_CALL_TRANSPORT_ENV = {
    **FAIL_FAST_ENV,  # lets an election start within milliseconds
    # With a node's few connections, poll wakes up faster than epoll, which cuts commit latency by 5%.
    "GRPC_POLL_STRATEGY": "poll",
}
TERMINATE_TIMEOUT_SECONDS = 15.0  # timeout for a host to terminate a node
PROBE_DELAY_SECONDS = 0.5  # delay before an unresponsive node is probed again
ACTOR_NAME_RELEASE_SECONDS = 3.0  # timeout for Ray to release a killed actor's name
MAX_CONCURRENT_GROUPS = 8  # maximum number of groups started or changed concurrently
# Options for every named actor: it outlives its creator, and Ray restarts it whenever its process dies.
DETACHED_OPTIONS = {
    "namespace": NAMESPACE,
    "lifetime": "detached",
    "max_restarts": -1,
    "max_task_retries": 0,
    "enable_task_events": False,
    "scheduling_strategy": "DEFAULT",  # an actor in its creator's placement group would be killed with that group
}
actor_creation_lock = new_lock()  # Ray cannot create one named actor from several threads


class NameTaken(ValueError):
    """Another process created an actor with this name first."""


def is_name_taken(error: BaseException) -> bool:
    """Return whether actor creation failed on a name conflict. Ray also raises ValueError for invalid options."""
    return isinstance(error, ValueError) and any(words in str(error) for words in ("already taken", "already exists"))


@contextmanager
def _guard_actor_creation(group: str) -> Iterator[None]:
    try:
        with actor_creation_lock:
            yield
    except ValueError as error:
        if is_name_taken(error):
            raise NameTaken(str(error)) from error
        raise BadConfiguration(f"Ray failed to create a node of {group!r}: {error}") from error


def spec_from_template(template: NodeSpec, node: NodeId, home: Place) -> NodeSpec:
    """Return the spec for another node in the same group as ``template``. Every node's spec is built here.

    1. A spec pins its group's cluster ID, so its actor never opens another group's disk or becomes another group.
    """
    assert template.cluster_id, "1: a spec pins the cluster ID"
    config = replace(template.config, raft=replace(template.config.raft, node_id=node))
    directory = directory_of(template.data_dir, home, node)
    spec = replace(
        template, node_id=node, directory=directory, config=config, home=home, replaces=NO_NODE, ordered=False
    )
    return with_current_protocol(spec)


def with_current_protocol(spec: NodeSpec) -> NodeSpec:
    """Return ``spec`` for a new actor. It would otherwise keep the protocol of the release that started the group."""
    return replace(spec, protocol=PROTOCOL_VERSION, oldest_protocol=OLDEST_PROTOCOL)


@cache
def _actor_class(links: bool) -> Any:
    """Return the Ray actor class, cached because Ray exports each new class to the whole cluster."""
    return ray.remote(num_cpus=0, concurrency_groups=concurrency_groups(links))(Node)


def _options_for(spec: NodeSpec, variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the group's actor options, with those that pin the actor, and with these environment variables."""
    options = {**spec.actor_options, **DETACHED_OPTIONS, **spec.home.options()}
    for key in options.keys() & {"resources", "label_selector"}:
        options[key] = spec.actor_options.get(key, {}) | options[key]
    options["runtime_env"] = merged_runtime_env(options.get("runtime_env", {}), {"env_vars": variables})
    return options


def create_actor(spec: NodeSpec) -> Any:
    """Create a node's detached actor. Ray restarts it on the same machine whenever its process dies.

    The pickled class is passed in chunks. Ray would put a large argument in the object store, where it lives only as
    long as the creating process, and the actor could not restart after that. Raises NameTaken.
    """
    variables = seed_variables([spec]) | ({} if spec.links else REMOTE_CALL_TRANSPORT_ENV)
    options = _actor_class(spec.links).options(
        name=actor_name(spec.group, spec.node_id),
        max_concurrency=8,
        **_options_for(spec, variables),
    )
    with _guard_actor_creation(spec.group):
        return options.remote(replace(spec, machine=b""), None, *split(spec.machine))


def create_host(specs: Sequence[NodeSpec]) -> dict[NodeKey, HostedNode]:
    """Create a detached host actor for several nodes on one machine, each from a different shard of one object.

    Raises NameTaken.
    """
    name = host_name((spec.group, spec.node_id) for spec in specs)
    assert not specs[0].placement.actor_resources, "a node that reserves resources has its own actor"
    options = _host_class().options(name=name, **_options_for(specs[0], seed_variables(specs)))
    with _guard_actor_creation(specs[0].group):
        machine = specs[0].machine
        bare = [replace(spec, machine=b"") if spec.machine == machine else spec for spec in specs]
        host = options.remote(bare, secrets.token_hex(8), *split(machine))
    return {(spec.group, spec.node_id): HostedNode(host, spec.group, spec.node_id) for spec in specs}


def create_nodes(specs: Sequence[NodeSpec]) -> dict[NodeKey, Any]:
    """Create one actor for ``specs``: a node actor for a single spec, a host for several. Raises NameTaken."""
    return create_host(specs) if len(specs) > 1 else {(specs[0].group, specs[0].node_id): create_actor(specs[0])}


def replace_actor(old: Any, specs: Sequence[NodeSpec]) -> dict[NodeKey, Any]:
    """Kill the actor ``old``, if any, and immediately create one for ``specs``. Raises NameTaken."""
    if old is not None:
        ray.kill(old, no_restart=True)
    for _ in poll(ACTOR_NAME_RELEASE_SECONDS):
        with suppress(NameTaken):
            return create_nodes(specs)
    return create_nodes(specs)


def actor_running_node(node: Any) -> Any:
    """Return the Ray actor that runs a node: its own actor, or the host actor that it shares with others."""
    return node.host if isinstance(node, HostedNode) else node


@cache
def _host_class() -> Any:
    # Without links, the pending watch and presence calls of 64 nodes exceed the default concurrency limit.
    return ray.remote(num_cpus=0, max_concurrency=10_000)(Host)


@independent_deadline()  # timing out early would kill the host along with other groups' nodes
def terminate_actor(node: Any) -> None:
    """Terminate a node's actor permanently. A host keeps running as long as it has other nodes."""
    if not isinstance(node, HostedNode):
        kill_actor(node)
        return
    others = result_of(node.host.end.remote(node.group, node.node), TERMINATE_TIMEOUT_SECONDS)
    if isinstance(others, int) and others:
        record_departure(node.host, node.group, node.node)
    else:  # also if the host is unresponsive
        kill_actor(node)


def kill_actor(node: Any) -> None:
    """Kill a node's actor, or its whole host, without waiting. The supervisor restarts the host's other nodes."""
    if isinstance(node, HostedNode):
        ray.kill(node.host, no_restart=True)
        forget_departures(node.host)
    else:
        ray.kill(node, no_restart=True)


def restart_process(node: Any) -> None:
    """Kill the process of an unresponsive node so that it is restarted."""
    if isinstance(node, HostedNode):
        if not isinstance(
            result_of(node.host.renew.remote(node.group, node.node), TERMINATE_TIMEOUT_SECONDS), Exception
        ):
            return
        node = node.host
    ray.kill(node, no_restart=False)


def map_concurrently[Item, T](work: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
    """Apply ``work`` to each item, up to `MAX_CONCURRENT_GROUPS` at a time, and return the results in order."""
    context, work = copy_context(), inherit_connection(work)  # the context propagates the deadline
    with ThreadPoolExecutor(MAX_CONCURRENT_GROUPS, "rayraft-groups") as pool:
        return list(pool.map(lambda item: context.copy().run(work, item), items))


def call_all(
    nodes: Mapping[NodeId, Any],
    method: str,
    timeout_s: float,
    enough: Callable[[dict[NodeId, Any]], bool] = lambda answers: False,
) -> dict[NodeId, Any]:
    """Call a method on all nodes and return the results as `gather` does.

    Stop waiting for unresponsive nodes if ``enough`` accepts the other results. Ray holds the first call to a
    restarting actor until the actor is up, unless a second call follows, in which case both fail immediately. Each
    unresponsive node is therefore probed again, which reveals why it did not respond.
    """
    references = {node: getattr(handle, method).remote() for node, handle in nodes.items()}
    results = gather(references, min(PROBE_DELAY_SECONDS, timeout_s))
    # Created by `gather`, not by a node.
    unresponsive = [node for node, answer in results.items() if type(answer) is TimeoutError]
    if not unresponsive or enough(results):
        return results
    for node in unresponsive:
        nodes[node].__ray_ready__.remote()
    return gather(references, timeout_s)


def gather(references: Mapping[NodeId, Any], timeout_s: float = FOREVER) -> dict[NodeId, Any]:
    """Return the results by node. A call that fails or exceeds ``timeout_s`` or the deadline maps to an exception."""
    if not references:
        return {}
    return run_until_deadline(partial(_gather, references, timeout_s), timeout_s)


def _gather(references: Mapping[NodeId, Any], timeout_s: float) -> dict[NodeId, Any]:
    seconds = seconds_left(timeout_s)
    ready, _ = ray.wait(list(references.values()), num_returns=len(references), timeout=seconds)
    # The time left before the deadline would understate how long the whole operation has waited.
    too_late = "no response before the timeout" if seconds < timeout_s else f"no response within {seconds:.3g} s"
    results: dict[NodeId, Any] = {}
    for node, reference in references.items():
        try:
            results[node] = ray.get(reference) if reference in ready else TimeoutError(too_late)
        except Exception as error:
            results[node] = error
    return results


def result_of(reference: Any, timeout_s: float = FOREVER) -> Any:
    """Return the result of a single call, or an exception, as `gather` does."""
    return gather({NO_NODE: reference}, timeout_s)[NO_NODE]


def errors_by_node(results: Mapping[NodeId, object]) -> dict[NodeId, Exception]:
    return {node: result for node, result in results.items() if isinstance(result, Exception)}


def error_message(error: Exception) -> str:
    """Return the message of the exception that a node raised, without Ray's traceback."""
    return str(getattr(error, "cause", None) or error)


def format_node_reasons(reasons: Mapping[NodeId, object]) -> str:
    return "; ".join(f"node {node}: {reason}" for node, reason in sorted(reasons.items()))
