"""`start` for a group that does not run: start its nodes, and found it, or resume it from their disks."""

from __future__ import annotations

import contextlib
import multiprocessing
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import ray
from ray.exceptions import ActorDiedError

from rayraft.errors import BadConfiguration, DirectoryInUse, LostDisk, NoQuorum, WrongDirectory
from rayraft.raft.quorum import VoteResult, majority, vote_result
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.cluster import Cluster, Found, Origin
from rayraft.ray.names import Key, actor_name, held_by_others, host_name, is_shard, list_groups
from rayraft.ray.operate import members
from rayraft.ray.operate.actors import (
    NameTaken,
    create_nodes,
    end_actor,
    failures,
    gather,
    listed,
    process_of,
    side_by_side,
)
from rayraft.ray.operate.deadlines import own_deadline
from rayraft.ray.operate.group import founders, newest_log, running
from rayraft.ray.operate.installed import check_installed
from rayraft.ray.operate.notices import announce
from rayraft.ray.operate.places import record_members
from rayraft.ray.operate.repairing import wait_for_leader
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.operate.start_plan import StartPlan, in_use, plan_start, survey_when_ready
from rayraft.ray.placement import Place
from rayraft.ray.registry import make_record, save_record
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.ray.survey import Survey
from rayraft.storage.identity import new_cluster_id

MOST_NODES = 64  # of one host: its name has them all
_BLANK = (NodeState.BLANK, NodeState.FORMATTED)


@dataclass(frozen=True, slots=True)
class Launch:
    """A group whose nodes have actors, which were not asked for anything yet."""

    plan: StartPlan
    cluster: Cluster


def launch(
    groups: Sequence[StartOptions],
    disks: Sequence[Survey] = (),
    create: Callable[[Sequence[NodeSpec]], dict[Key, Any]] = create_nodes,
) -> dict[str, Launch]:
    """Create the nodes' actors of groups that do not run. Return nothing if another program starts one of them, too.

    ``disks`` is what the machines have stored of each group, if that is known already. Raises as `survey_disks` and
    `plan_start`.
    """
    # The first shard waits alone: the machines that come for it serve the others, too.
    disks = disks or [survey_when_ready(groups[0]), *side_by_side(survey_when_ready, groups[1:])]
    if (
        not list_groups().keys().isdisjoint(options.name for options in groups)
    ):  # started while this program waited for machines
        return {}
    plans = {options.name: plan_start(options, found) for options, found in zip(groups, disks, strict=True)}
    actors: dict[Key, Any] = {}
    names: list[str] = []
    is_first = False
    try:
        for together in hosts_for(spec for plan in plans.values() for spec in plan.specs):
            keys = [(spec.group, spec.node_id) for spec in together]
            actors |= create(together)
            names.append(host_name(keys) if len(keys) > 1 else actor_name(*keys[0]))
        is_first = not is_shard(groups[0].name) or not held_by_others(actors.keys(), names)
    except NameTaken:
        pass
    finally:
        for actor in () if is_first else {process_of(actor) for actor in actors.values()}:
            ray.kill(actor, no_restart=True)
    if not is_first:
        return {}
    for plan, found in zip(plans.values(), disks, strict=True):
        if plan.cluster_id:  # at once: by an older record, another program would take these actors for stranded
            save_record(make_record(plan.options.template, plan.cluster_id, plan.places, found.machines))
    return {
        name: Launch(plan, Cluster(name, {node: actors[name, node] for node in plan.places}))
        for name, plan in plans.items()
    }


def hosts_for(specs: Iterable[NodeSpec]) -> list[list[NodeSpec]]:
    """Return which nodes get one actor: those of a machine, but never two of the same group.

    Nodes without links have actors of their own.
    """
    forks = "forkserver" in multiprocessing.get_all_start_methods()
    rows: dict[tuple[Place, int], list[NodeSpec]] = {}  # the first node of each group on a machine, the second, ...
    counts: Counter[tuple[Place, str]] = Counter()
    hosts = []
    for spec in specs:
        counts[spec.home, spec.group] += 1
        if forks and spec.links:
            rows.setdefault((spec.home, counts[spec.home, spec.group]), []).append(spec)
        else:
            hosts.append([spec])
    for row in rows.values():
        hosts += [row[first : first + MOST_NODES] for first in range(0, len(row), MOST_NODES)]
    return hosts


def abort(launches: Iterable[Launch]) -> None:
    """End the nodes of groups that are not started after all."""
    side_by_side(end_actor, [each.cluster.actor(node) for each in launches for node in each.cluster.nodes])


def finish(launched: Launch) -> Cluster:
    """Found the group, or resume it if it was founded before. If that fails, end its actors."""
    cluster, plan, options = launched.cluster, launched.plan, launched.plan.options
    try:
        reports = _first_reports(cluster, plan)
        used = [report.directory for report in reports.values() if report.identity is not None]
        if options.plant is not None and used:
            raise in_use(", ".join(used))
        is_new, lost = plan.is_new and not any(map(_is_sealed, reports.values())), {}
        if is_new:
            _found(cluster, options, reports)
        else:
            lost = _resume(cluster, plan, reports)
        here = [cluster.actor(node) for node in reports]
        told = [here[0].campaign.remote(), *(actor.note_places.remote(plan.places) for actor in here)]
        gather(dict(enumerate(told)), 5.0)  # any of these may fail
        stuck = wait_for_leader(cluster)
        if not is_new and stuck is None:
            _retire_strangers(cluster, plan.absent)
        record_members(cluster, plan.places)
    except BaseException:
        with contextlib.suppress(Exception):
            cluster.shutdown()
        raise
    places = {node: place for node, place in plan.places.items() if node in cluster.nodes}
    origin = Origin.NEW if is_new else Origin.RESUMED
    cluster.found = Found(origin, places, lost, plan.unfinished, options.data_dir, str(stuck or ""))
    if not lost:  # else a warning reports everything
        announce(f"{options.name!r}: {cluster.found}")
    return cluster


def _is_sealed(report: NodeReport) -> bool:
    return report.identity is not None and report.identity.sealed


def _found(cluster: Cluster, options: StartOptions, reports: Mapping[NodeId, NodeReport]) -> None:
    """Found the group: no node is sealed before all have their identities, and equal objects."""
    voters = tuple(range(1, options.nodes + 1))
    witnesses = voters[options.nodes - options.witnesses :]
    begun = (report.identity.cluster_id for report in reports.values() if report.identity is not None)
    cluster_id = next(begun, None) or new_cluster_id()
    formatted = _on_every_node(cluster, voters, "format", cluster_id, voters, witnesses, options.plant is not None)
    for report in formatted.values():
        if report.error is not None:
            raise report.error
    if options.plant is not None:
        options.plant(cluster)
    elif options.settings.digest_entries and len({report.initial for report in formatted.values()}) > 1:
        raise BadConfiguration(
            f"{options.founding.name}.__init__ is not deterministic: the nodes have created objects that differ, so "
            "the group was not founded. Let __init__ depend only on its arguments, and pass times, random numbers and "
            "ids in args or kwargs"
        )
    _on_every_node(cluster, voters, "seal")


def _resume(cluster: Cluster, plan: StartPlan, reports: Mapping[NodeId, NodeReport]) -> dict[NodeId, str]:
    """Resume the group. Returns the voters that do not start, and why.

    Raises LostDisk if only the machines have seen its disks: it must never be founded again over missing ones.
    """
    if not any(map(_is_sealed, reports.values())):
        reasons = plan.absent | {
            node: f"its directory {report.directory} "
            f"{f'cannot be used ({report.error})' if report.error else 'is empty'}"
            for node, report in reports.items()
        }
        raise LostDisk(
            f"{cluster.name!r} was founded before, but its nodes do not find their data any more: {listed(reasons)}. "
            "Check that the disks are mounted where Ray runs, and start it again"
        )
    formatted = [node for node, report in reports.items() if report.state is NodeState.FORMATTED]
    # Founders, if that was interrupted between two seals. Others have not finished joining, and stay as they are.
    unsealed = [node for node in formatted if (identity := reports[node].identity) and identity.voters]
    reports = {**reports, **_on_every_node(cluster, unsealed, "seal")}
    return _check_disks(cluster.name, plan.options.nodes, reports, plan.absent, plan.aside)


@own_deadline()
def _retire_strangers(cluster: Cluster, absent: Collection[NodeId]) -> None:
    """End the actors of nodes that were removed while they were down, or whose joining was interrupted."""
    configuration = cluster.configuration()
    for node in cluster.nodes:
        if not configuration.has_member(node):
            members.retire(cluster, node, ask=node not in absent)


def _on_every_node(cluster: Cluster, nodes: Sequence[NodeId], step: str, *arguments: Any) -> dict[NodeId, NodeReport]:
    """Carry out one step of founding a group on all ``nodes``. Repeating a step changes nothing."""
    answers = gather({node: getattr(cluster.actor(node), step).remote(*arguments) for node in nodes})
    if failed := failures(answers):
        raise NoQuorum(
            f"{cluster.name!r} could not be founded, because some nodes do not answer: {listed(failed)}. Start it "
            "again: it continues from here"
        )
    _raise_fatal(cluster.name, answers.values())
    return answers


def _check_disks(
    group: str,
    nodes: int,
    reports: Mapping[NodeId, NodeReport],
    absent: Mapping[NodeId, str],
    aside: Mapping[NodeId, str],
) -> dict[NodeId, str]:
    """Check whether the disks that are there can elect a leader. Returns the voters that are missing, and why.

    Raises LostDisk, NoQuorum.
    """
    up, newest, first = running(reports), newest_log(reports), founders(reports)
    configuration = newest.configuration if newest is not None else Configuration(voters=tuple(sorted(first)))
    voters = configuration.all_voters()
    if nodes not in (len(first), len(voters)):
        raise _other_size(group, len(voters), nodes)
    lost = {node: absent.get(node) or _why_down(reports.get(node)) for node in sorted(voters - up.keys())}
    blank = any(reports[node].state in _BLANK for node in lost.keys() & reports.keys())
    for node in lost.keys() & aside.keys():
        lost[node] += f" (if {aside[node]} is its disk, renamed but not a copy, rename it back to node-{node})"
    if vote_result(configuration, {voter: voter in up for voter in voters}) is not VoteResult.WON:
        reasons = listed(lost)
        if blank:
            reasons += ". If such a node was started with another directory=, put a link to that in this place"
        error = LostDisk if blank else NoQuorum
        raise error(
            f"{group!r} cannot resume without a majority of its disks: {reasons}. Bring them back and start it "
            "again; if they are lost for good, `rayraft recover` continues from those that are left"
        )
    return lost


def _why_down(report: NodeReport | None) -> str:
    if report is None:
        return "no directory of it under data_dir; if it has one elsewhere, put a link to that there"
    if report.state in _BLANK:
        return f"its directory {report.directory} is missing or empty"
    return str(report.error or report.state.value)


def _other_size(group: str, has: int, wanted: int) -> BadConfiguration:
    """Return the error for another number of nodes than the group has.

    `start` does not scale the group: the number may be a slip, and a smaller group would lose copies.
    """
    change = f", then call handle.cluster.scale({wanted}), and use nodes={wanted} from then on"
    return BadConfiguration(
        f"{group!r} has {has} node{'s' if has > 1 else ''}, not {wanted}: start it with nodes={has}"
        + (change if wanted % 2 else "")
    )


def _raise_fatal(group: str, reports: Iterable[NodeReport]) -> None:
    """Raise what an operator must put right. Lost or damaged disks are raised only if no majority is left.

    A node that is stuck at a command counts as started: to repair that, it has to run.
    """
    errors = [None if report.replica and report.replica.stuck else report.error for report in reports]
    failed = [error for error in errors if error is not None]
    for error in failed:
        if isinstance(error, WrongDirectory):
            raise error
    if failed and len(errors) - len(failed) < majority(len(errors)):
        if isinstance(failed[0], DirectoryInUse):
            raise DirectoryInUse(
                f"{group!r} seems to run already, perhaps in another Ray cluster on this machine: use it with "
                f'ray.init(address="auto") and then rayraft.connect({group!r}), or end it there first ({failed[0]})'
            )
        raise failed[0]


def _first_reports(cluster: Cluster, plan: StartPlan) -> dict[NodeId, NodeReport]:
    """Wait until all new actors have started, except on machines that are away, and return what they report."""
    here = [node for node in cluster.nodes if node not in plan.absent]
    answers = gather({node: cluster.actor(node).report.remote() for node in here})
    if failed := failures(answers):
        check_installed(home for node, home in plan.places.items() if isinstance(answers.get(node), ActorDiedError))
        raise NoQuorum(
            f"some nodes of {cluster.name!r} did not start in time: {listed(failed)}. If their machines are slow or "
            "overloaded, pass a larger start_timeout_s"
        )
    _raise_fatal(cluster.name, answers.values())
    return answers
