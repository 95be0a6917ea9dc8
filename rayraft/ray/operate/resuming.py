"""`start` for a group that does not run: start its nodes, and found it, or resume it from their disks."""

from __future__ import annotations

import contextlib
import multiprocessing
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import ray
from ray.exceptions import ActorDiedError

from rayraft.errors import BadConfiguration, DirectoryInUse, LostDisk, NoQuorum, WrongDirectory
from rayraft.raft.quorum import VoteResult, majority, vote_result
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.cluster import Cluster, Found, Origin
from rayraft.ray.installed import check_installed
from rayraft.ray.names import Key, actor_name, held_by_others, host_name
from rayraft.ray.notices import announce
from rayraft.ray.operate.actors import create_actor, create_host, end_actor, gather, seconds_left, side_by_side
from rayraft.ray.operate.group import newest_log, running
from rayraft.ray.operate.homes import Homes, find_homes, in_use, listed, survey_disks
from rayraft.ray.operate.members import Members
from rayraft.ray.operate.repairing import wait_for_leader
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.placement import Place
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.ray.survey import Survey
from rayraft.storage.identity import new_cluster_id

MOST_NODES = 64  # of one host: its name has them all


@dataclass(frozen=True, slots=True)
class Begun:
    """A group whose nodes have actors, and where they live. They were not asked for anything yet."""

    homes: Homes
    cluster: Cluster


def begin(groups: Sequence[StartOptions], deadline: float, disks: Sequence[Survey] = ()) -> dict[str, Begun]:
    """Create the nodes' actors of groups that do not run. Return nothing if another program starts one of them, too.

    ``disks`` is what the machines have stored of each group, if that is known already. Raises as `survey_disks` and
    `find_homes`.
    """
    disks = disks or side_by_side(lambda wanted: survey_disks(wanted, deadline), groups)
    homes = {wanted.name: find_homes(wanted, found, deadline) for wanted, found in zip(groups, disks, strict=True)}
    actors: dict[Key, Any] = {}
    names: list[str] = []
    try:
        for together in hosts_for(spec for wanted in groups for spec in _specs_of(wanted, homes[wanted.name])):
            keys = [(spec.group, spec.node_id) for spec in together]
            if len(together) > 1:
                actors |= create_host(together)
                names.append(host_name(keys))
            else:
                actors[keys[0]] = create_actor(together[0])
                names.append(actor_name(*keys[0]))
        is_first = "#" not in groups[0].name or not held_by_others(actors.keys(), names)
    except ValueError:  # one of the names is taken
        is_first = False
    if not is_first:
        for actor in {getattr(actor, "host", actor) for actor in actors.values()}:
            ray.kill(actor, no_restart=True)
        return {}
    return {
        name: Begun(found, Cluster(name, {node: actors[name, node] for node in found.places}))
        for name, found in homes.items()
    }


def _specs_of(wanted: StartOptions, homes: Homes) -> list[NodeSpec]:
    """Return what each node of a group is started with."""
    specs = [wanted.spec(node, home) for node, home in homes.places.items()]
    return [
        replace(spec, machine=homes.machine, directory=homes.directories.get(spec.node_id, spec.directory))
        for spec in specs
    ]


def hosts_for(specs: Iterable[NodeSpec]) -> list[list[NodeSpec]]:
    """Return which nodes get one actor: those of a machine, but never two of the same group.

    Nodes without links have actors of their own.
    """
    forks = "forkserver" in multiprocessing.get_all_start_methods()
    found: dict[tuple[Place, int], list[NodeSpec]] = {}
    there: dict[tuple[Place, str], int] = {}
    hosts = []
    for spec in specs:
        row = there[spec.home, spec.group] = there.get((spec.home, spec.group), -1) + 1
        if forks and spec.links:
            found.setdefault((spec.home, row), []).append(spec)
        else:
            hosts.append([spec])
    for nodes in map(iter, found.values()):
        while part := list(islice(nodes, MOST_NODES)):
            hosts.append(part)
    return hosts


def end_begun(groups: Iterable[Begun]) -> None:
    """End the nodes of groups that were not started after all."""
    side_by_side(end_actor, [group.cluster.actor(node) for group in groups for node in group.cluster.nodes])


def finish(wanted: StartOptions, begun: Begun, deadline: float) -> Cluster:
    """Found the group, or resume it if it was founded before. If that fails, end its actors."""
    cluster, homes = begun.cluster, begun.homes
    try:
        reports = _first_reports(cluster, homes, deadline)
        used = [report.directory for report in reports.values() if report.identity is not None]
        if wanted.plant is not None and used:
            raise in_use(", ".join(used))
        is_old = homes.origin is Origin.RESUMED or any(map(_is_sealed, reports.values()))
        lost = (_resume if is_old else _found)(cluster, wanted, homes, reports, deadline)
        here = [cluster.actor(node) for node in reports]
        told = [here[0].campaign.remote(), *(actor.note_places.remote(homes.places) for actor in here)]
        gather(dict(enumerate(told)), 5.0)  # any of these may fail
        stuck = wait_for_leader(cluster, seconds_left(deadline))
        if is_old and stuck is None:
            _dismiss_strangers(cluster, homes.absent)
    except BaseException:
        with contextlib.suppress(Exception):
            cluster.shutdown()
        raise
    places = {node: place for node, place in homes.places.items() if node in cluster.nodes}
    origin = Origin.RESUMED if is_old else Origin.NEW
    cluster.found = Found(origin, places, lost, homes.unfinished, wanted.data_dir, str(stuck or ""))
    if not lost:  # else a warning reports everything
        announce(f"{wanted.name!r}: {cluster.found}")
    return cluster


def _is_sealed(report: NodeReport) -> bool:
    return report.identity is not None and report.identity.sealed


def _found(
    cluster: Cluster, wanted: StartOptions, homes: Homes, reports: Mapping[NodeId, NodeReport], deadline: float
) -> dict[NodeId, str]:
    """Found the group: no node is sealed before all have their identities, and equal objects. Returns nothing."""
    voters = tuple(range(1, wanted.nodes + 1))
    witnesses = voters[wanted.nodes - wanted.witnesses :]
    begun = (report.identity.cluster_id for report in reports.values() if report.identity is not None)
    cluster_id = next(begun, None) or new_cluster_id()
    is_planted = wanted.plant is not None
    formatted = _on_every_node(cluster, voters, "format", deadline, cluster_id, voters, witnesses, is_planted)
    for report in formatted.values():
        if report.error is not None:
            raise report.error
    if wanted.plant is not None:
        wanted.plant(cluster, deadline)
    elif wanted.settings.digest_entries and len({report.initial for report in formatted.values()}) > 1:
        raise BadConfiguration(
            f"{wanted.founding.name}.__init__ is not deterministic: the nodes have created objects that differ, so the "
            "group was not founded. Let __init__ depend only on its arguments, and pass times, random numbers and ids "
            "in args or kwargs"
        )
    _on_every_node(cluster, voters, "seal", deadline)
    return {}


def _resume(
    cluster: Cluster, wanted: StartOptions, homes: Homes, reports: Mapping[NodeId, NodeReport], deadline: float
) -> dict[NodeId, str]:
    """Resume the group. Returns the voters that do not start, and why.

    Raises LostDisk if only the machines have seen its disks: it must never be founded again over missing ones.
    """
    if not any(map(_is_sealed, reports.values())):
        reasons = homes.absent | {
            node: f"its directory {report.directory} "
            f"{f'cannot be used ({report.error})' if report.error else 'is empty'}"
            for node, report in reports.items()
        }
        raise LostDisk(
            f"{cluster.name!r} was founded before, but its nodes do not find their data any more: {listed(reasons)}. "
            "Check that the disks are mounted where Ray runs, and start it again"
        )
    formatted = [node for node, report in reports.items() if report.state is NodeState.FORMATTED]
    # The founding was interrupted between two of them. Others have not finished joining, and stay as they are.
    founders = [node for node in formatted if (identity := reports[node].identity) and identity.voters]
    if founders:
        reports = {**reports, **_on_every_node(cluster, founders, "seal", deadline)}
    return _check_disks(cluster, wanted.nodes, reports, homes.absent, homes.aside)


def _dismiss_strangers(cluster: Cluster, absent: Collection[NodeId]) -> None:
    """End the actors of nodes that were removed while they were down, or whose joining was interrupted."""
    members = set(cluster.configuration().members())
    strangers = set(cluster.nodes) - members
    gather({node: cluster.actor(node).retire.remote() for node in strangers if node not in absent}, 5.0)
    for node in strangers:
        Members(cluster).end(node, ask=node not in absent)


def _on_every_node(
    cluster: Cluster, nodes: Sequence[NodeId], step: str, deadline: float, *arguments: Any
) -> dict[NodeId, NodeReport]:
    """Carry out one step of founding a group on all ``nodes``. Repeating a step changes nothing."""
    calls = {node: getattr(cluster.actor(node), step).remote(*arguments) for node in nodes}
    answers = gather(calls, seconds_left(deadline))
    failed = {node: str(answer) for node, answer in answers.items() if isinstance(answer, Exception)}
    if failed:
        raise NoQuorum(
            f"{cluster.name!r} could not be founded, because some nodes do not answer: {listed(failed)}. Start it "
            "again: it continues from here"
        )
    _raise_wrong(cluster.name, answers.values())
    return answers


def _check_disks(
    cluster: Cluster,
    nodes: int,
    reports: Mapping[NodeId, NodeReport],
    absent: Mapping[NodeId, str],
    aside: Mapping[NodeId, str],
) -> dict[NodeId, str]:
    """Check whether the disks that are there can elect a leader. Returns the voters that are missing, and why.

    Raises LostDisk, NoQuorum.
    """
    founders = {voter for report in reports.values() if report.identity for voter in report.identity.voters}
    up, newest = running(reports), newest_log(reports)
    configuration = newest.configuration if newest is not None else Configuration(voters=tuple(sorted(founders)))
    voters = configuration.all_voters()
    if nodes not in (len(founders), len(voters)):
        raise _other_size(cluster.name, len(voters), nodes)
    lost = {node: reason for node, reason in absent.items() if node in voters}
    for node, report in reports.items():
        if node in voters and node not in up:
            lost[node] = str(report.error or report.state.value)
    unseen = voters - reports.keys() - absent.keys()
    lost |= dict.fromkeys(
        unseen, "no directory of it under data_dir; if it has one elsewhere, put a link to that there"
    )
    blank = [node for node in lost if node in reports and reports[node].state in (NodeState.BLANK, NodeState.FORMATTED)]
    lost |= {node: f"its directory {reports[node].directory} is missing or empty" for node in blank}
    for node in lost.keys() & aside.keys():
        lost[node] += f" (if {aside[node]} is its disk, renamed but not a copy, rename it back to node-{node})"
    if vote_result(configuration, {voter: voter in up for voter in voters}) is not VoteResult.WON:
        reasons = listed(lost)
        if blank:
            reasons += ". If such a node was started with another directory=, put a link to that in this place"
        error = LostDisk if blank else NoQuorum
        raise error(
            f"{cluster.name!r} cannot resume without a majority of its disks: {reasons}. Bring them back and start it "
            "again; if they are lost for good, `rayraft recover` continues from those that are left"
        )
    return lost


def _other_size(group: str, has: int, wanted: int) -> BadConfiguration:
    """Return the error for another number of nodes than the group has.

    `start` does not scale the group: the number may be a slip, and a smaller group would lose copies.
    """
    change = f", then call handle.cluster.scale({wanted}), and use nodes={wanted} from then on"
    return BadConfiguration(
        f"{group!r} has {has} node{'s' if has > 1 else ''}, not {wanted}: start it with nodes={has}"
        + (change if wanted % 2 else "")
    )


def _raise_wrong(group: str, reports: Iterable[NodeReport]) -> None:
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


def _first_reports(cluster: Cluster, homes: Homes, deadline: float) -> dict[NodeId, NodeReport]:
    """Wait until all new actors have started, except on machines that are away, and return what they report."""
    here = [node for node in cluster.nodes if node not in homes.absent]
    answers = gather({node: cluster.actor(node).report.remote() for node in here}, seconds_left(deadline))
    failed = {node: str(answer) for node, answer in answers.items() if isinstance(answer, Exception)}
    if failed:
        check_installed(home for node, home in homes.places.items() if isinstance(answers.get(node), ActorDiedError))
        raise NoQuorum(
            f"some nodes of {cluster.name!r} did not start in time: {listed(failed)}. If their machines are slow or "
            "overloaded, pass a larger start_timeout_s"
        )
    _raise_wrong(cluster.name, answers.values())
    return answers
