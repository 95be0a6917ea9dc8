"""Makes the running nodes of a group try again after all of them have refused to replay its log."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import ray

from rayraft.errors import NoQuorum
from rayraft.raft.types import NodeId
from rayraft.ray.admin import membership
from rayraft.ray.admin.actors import NameTaken, actor_running_node, error_message, gather, replace_actor, result_of
from rayraft.ray.admin.cluster import NODE_STOP_TIMEOUT_SECONDS, Cluster, find_cluster
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.admin.environments import READY_TIMEOUT_SECONDS, NewEnvironment, in_group_environment
from rayraft.ray.admin.poison_commands import replay_refusal, wait_for_leader
from rayraft.ray.admin.scale_and_restart import cohosted_nodes
from rayraft.ray.discovery.names import is_shard, list_groups, object_name_of, shard_number_of
from rayraft.ray.reports import running_replicas
from rayraft.replica.config import ReplayCheckLevel

REPLAY_TIMEOUT_SECONDS = 600.0


def retry_replay(name: str, level: ReplayCheckLevel | None) -> bool:
    """Give each refusing group of an object new processes, with the installed packages and the check at ``level``.

    Return whether there was such a group. Raises ReplayRefused if one refuses again, or NoQuorum.
    """
    names = [name] if is_shard(name) else [group for group in list_groups() if object_name_of(group) == name]
    refusing = [group for group in names if replay_refusal(find_cluster(group).status())]
    replaced: set[Any] = set()  # the new actors; the shards of an object share them
    for group in map(find_cluster, refusing):
        for node in running_replicas(group.status()):
            if actor_running_node(group.actor(node)) not in replaced:
                with deadline(REPLAY_TIMEOUT_SECONDS), suppress(NameTaken):  # the supervisor was faster
                    _replace_process(group, node, level)
                    replaced.add(actor_running_node(group.actor(node)))
    for group in map(find_cluster, refusing):
        wait_for_leader(group, REPLAY_TIMEOUT_SECONDS)
    return bool(refusing)


def _replace_process(group: Cluster, node: NodeId, level: ReplayCheckLevel | None) -> None:
    sharing, old = list(cohosted_nodes(group, node)), actor_running_node(group.actor(node))
    specs = sorted((membership.spec_of(*each) for each in sharing), key=lambda spec: shard_number_of(spec.group))
    if level is not None:
        specs = [replace(spec, config=replace(spec.config, replay_check=level)) for spec in specs]
    # No other actor can then pass the group's environment on.
    is_alone = len(running_replicas(group.status())) == 1 and group._find_supervisor() is None
    environment = _environment_of(old) if is_alone else None
    stops = {number: cluster.actor(each).stop.remote() for number, (cluster, each) in enumerate(sharing)}
    gather(stops, NODE_STOP_TIMEOUT_SECONDS)
    if environment is None:
        actors = in_group_environment(group, replace_actor, old, specs, without=old)
    else:
        actors = environment.recreate(old, specs)
    group.admit(node, actors[group.name, node])
    result_of(group.actor(node).report.remote())  # it may have to create the next one


def _environment_of(actor: Any) -> NewEnvironment:
    call = actor.__ray_call__.remote(lambda _: dict(ray.get_runtime_context().runtime_env))
    if isinstance(runtime_env := result_of(call, READY_TIMEOUT_SECONDS), Exception):
        raise NoQuorum(f"the node does not respond ({error_message(runtime_env)}). Try again")
    return NewEnvironment(runtime_env)
