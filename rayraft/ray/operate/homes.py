"""Where the nodes of a group that does not run have to start, by what its machines have stored.

This decides whether `start` founds the group or resumes it.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import ray

from rayraft.errors import BadConfiguration, DirectoryInUse, NoQuorum, WrongDirectory
from rayraft.raft.types import NodeId
from rayraft.ray.cluster import Origin, is_own_ray, session_name
from rayraft.ray.founding import check_founding, founding_machine
from rayraft.ray.ground import IN_CONTAINER, Ground, is_in_job
from rayraft.ray.names import whole_of
from rayraft.ray.notices import warn_once
from rayraft.ray.operate.actors import seconds_left
from rayraft.ray.operate.group import until
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.placement import Place, plan, settle
from rayraft.ray.settings import bad_size
from rayraft.ray.survey import DiskKind, NodeDirectory, Survey, alive_machines, directory_of, survey
from rayraft.storage.identity import Identity

RELEASE_SECONDS = 5.0  # for the processes of a Ray cluster that has just ended to release their disks


@dataclass(frozen=True, slots=True)
class Homes:
    """Which nodes to start, and where."""

    origin: Origin  # NEW: the group is to be founded; RESUMED: a disk shows that it was
    machine: bytes  # the class to start them with, see `StartOptions`
    places: dict[NodeId, Place]
    absent: dict[NodeId, str]  # the nodes that do not start now, and why
    unfinished: dict[NodeId, str]  # the directories of nodes that never became members, and are not started
    directories: dict[NodeId, str] = field(default_factory=dict)  # of disks that lie under another node's name
    aside: Mapping[NodeId, str] = field(default_factory=dict)  # see `Answer`


def survey_disks(wanted: StartOptions, deadline: float) -> Survey:
    """Ask the machines what they have stored of the group.

    Raises DirectoryInUse if another Ray cluster runs it, and NoQuorum.
    """
    session = session_name()
    for _ in until(time.monotonic() + RELEASE_SECONDS, pause=0.5):
        found = survey(wanted.data_dir, alive_machines(wanted.placement.label), seconds_left(deadline))
        disks = [
            disk for _, disk in found.all_of(DiskKind.MEMBER) if disk.identity and disk.identity.group == wanted.name
        ]
        elsewhere = [disk for disk in disks if disk.holder is not None and disk.holder.session != session]
        if not session or not elsewhere:
            return found
    raise _runs_elsewhere(wanted.name, elsewhere[0])


def find_homes(wanted: StartOptions, found: Survey, deadline: float) -> Homes:
    """Decide by the disks whether to found or resume the group, and where its nodes start.

    Raises WrongDirectory, BadConfiguration, NotEnoughMachines, and NoQuorum.
    """
    if "#" in wanted.name and found.in_whole:
        raise is_whole(whole_of(wanted.name))
    _check_owner(wanted, found)
    if found.best_of(DiskKind.MEMBER):
        if wanted.plant is not None:
            raise in_use(wanted.data_dir)
        homes = _old_homes(wanted, _founding_class(wanted, found, deadline), found)
    else:
        homes = _new_homes(wanted, found)
    _warn_of_ground(
        wanted, {place: found.answers[place].ground for place in homes.places.values() if place in found.answers}
    )
    return homes


def _runs_elsewhere(group: str, disk: NodeDirectory) -> DirectoryInUse:
    assert disk.holder is not None
    address = disk.holder.address
    return DirectoryInUse(
        f"{group!r} runs already, in another Ray cluster, at {address}, which uses {disk.directory}: "
        f'use it from here with ray.init(address="{address}") and then rayraft.connect({group!r}), or end it there '
        f"with `rayraft shutdown {group} --address {address}`, and start it again"
    )


def is_whole(name: str) -> BadConfiguration:
    return BadConfiguration(
        f"{name!r} is one group: start it without shards=. To spread it, write a backup, and restore that with "
        "shards=, under another name and data_dir"
    )


def in_use(directories: str) -> WrongDirectory:
    return WrongDirectory(
        f"a backup can only be restored to empty directories, and these are in use: {directories}. Choose another "
        "data_dir; or empty them on every machine, if they are left from a restore that was interrupted"
    )


def _check_owner(wanted: StartOptions, found: Survey) -> None:
    """Raise WrongDirectory if a directory belongs to a group of another name."""
    for _, disk in found.all_of(DiskKind.UNFINISHED, DiskKind.FOUNDING, DiskKind.MEMBER):
        identity = disk.identity
        if identity is not None and identity.group != wanted.name:
            owner, name = whole_of(identity.group), whole_of(wanted.name)
            raise WrongDirectory(
                f"{disk.directory} belongs to node {identity.node_id} of the group {identity.group!r}, not to "
                f"{wanted.name!r}, and a group keeps its name: start it with name={owner!r}, or choose another "
                f"data_dir for a new group. To copy it under another name, while {owner!r} runs: "
                f'rayraft.connect({owner!r}).cluster.backup("FILE"), then rayraft.restore("FILE", name={name!r}, '
                "data_dir=...), with an empty directory"
            )


def _founding_class(wanted: StartOptions, found: Survey, deadline: float) -> bytes:
    """Check the class that `start` was given, unless the group may have been upgraded to another one. Return it.

    If only some nodes have kept the founding class, and it is another one, return that. Raises BadConfiguration.
    """
    disks = found.all_of(DiskKind.MEMBER)
    founded = [disk.identity.founding for _, disk in disks if disk.identity and disk.identity.founding]
    is_upgraded = any(disk.keeps_class for _, disk in found.all_of(DiskKind.MEMBER, DiskKind.REMOVED))
    if is_upgraded or check_founding(wanted.name, wanted.founding, founded):
        return wanted.machine
    for place, disk in disks:
        if disk.identity and disk.identity.founding and disk.identity.founding.kept:
            task = ray.remote(num_cpus=0)(founding_machine).options(**place.options())
            machine: bytes | None = ray.get(task.remote(disk.directory), timeout=seconds_left(deadline))
            if machine is not None:
                return machine
    raise NoQuorum(f"the class of {wanted.name!r} was kept by a node that is away by now: start it again")


def _new_homes(wanted: StartOptions, found: Survey) -> Homes:
    """Place the nodes of a group that is to be founded. An earlier attempt may have been interrupted."""
    if is_in_job(wanted.data_dir):
        raise BadConfiguration(
            f"data_dir is {wanted.data_dir}, in the working_dir of a Ray job: Ray creates a new folder for every "
            "version of the code, so the next job would start without data. Choose a permanent directory, with its "
            f'absolute path, as in data_dir="/var/lib/rayraft/{wanted.name}"'
        )
    begun = found.identities()
    _check_founders(wanted, begun)
    founders = range(1, wanted.nodes + 1)
    leftovers = {
        disk.node: f"its directory {disk.directory} is a leftover, move it out of the data_dir"
        for disk in found.best_of(DiskKind.UNFINISHED, DiskKind.REMOVED)
        if disk.node in founders
    }
    if leftovers:
        raise NoQuorum(f"{wanted.name!r} cannot be founded: {listed(leftovers)}")
    places = settle(wanted.name, sorted(begun), found.disks(), found.machines, wanted.placement, {})
    rest = [node for node in founders if node not in places]
    places |= plan(wanted.name, rest, found.machines, wanted.placement, places)
    starting = {node: places[node] for node in founders}
    return Homes(Origin.NEW, wanted.machine, starting, {}, _unfinished(found, founders))


def _check_founders(wanted: StartOptions, begun: Mapping[NodeId, Identity]) -> None:
    if wanted.nodes % 2 == 0:
        raise bad_size(wanted.nodes)
    _check_one_group(begun)
    for identity in begun.values():
        if len(identity.voters) != wanted.nodes:
            raise BadConfiguration(
                f"founding {wanted.name!r} with {len(identity.voters)} nodes was interrupted: start it "
                f"with nodes={len(identity.voters)}, or remove {wanted.data_dir} on its machines, which contains no "
                "data yet"
            )


def _old_homes(wanted: StartOptions, founding: bytes, found: Survey) -> Homes:
    """Place the nodes of a group that was founded before: each one where its disk is."""
    identities = found.identities()
    founders = {voter for identity in identities.values() for voter in identity.voters}
    out = {disk.node for disk in found.best_of(DiskKind.UNFINISHED, DiskKind.REMOVED)}
    nodes = sorted((founders | identities.keys()) - out | found.elsewhere())
    _check_one_group(identities)
    places = settle(wanted.name, nodes, found.disks(), found.machines, wanted.placement, found.recorded())
    directories: dict[NodeId, str] = {}
    absent = {node: "no disk of it was found, and no machine is free" for node in nodes if node not in places}
    for node, place in list(places.items()):
        expected = directory_of(wanted.data_dir, place, node)
        directory = found.directory(node, place) or expected
        tenant = found.tenant(directory, place)
        if directory != expected:
            directories[node] = directory
        if not any(founding.is_at(place) for founding in found.machines):
            absent[node] = f"its machine {place} is away"
        elif tenant not in (None, node):
            absent[node] = f"its disk is gone: {directory} contains that of node {tenant}"
            del places[node]
    return Homes(Origin.RESUMED, founding, places, absent, _unfinished(found, nodes), directories, found.aside)


def _unfinished(found: Survey, nodes: Collection[NodeId]) -> dict[NodeId, str]:
    """Return the directories of nodes whose joining was interrupted, except for ``nodes``, which start."""
    return {disk.node: disk.directory for disk in found.best_of(DiskKind.UNFINISHED) if disk.node not in nodes}


def _check_one_group(identities: Mapping[NodeId, Identity]) -> None:
    clusters = {identity.cluster_id for identity in identities.values()}
    if len(clusters) > 1:
        listed = ", ".join(f"node {node}: cluster {identity.cluster_id}" for node, identity in identities.items())
        raise WrongDirectory(
            f"the data directories belong to different groups of the same name ({listed}): keep those of the group "
            "that you want, whose logs were probably written last, and move the others out of the data_dir"
        )


def _warn_of_ground(wanted: StartOptions, grounds: Mapping[Place, Ground]) -> None:
    known = {"", IN_CONTAINER} if is_own_ray() else {""}  # who starts a Ray for one program is trying something
    for reason in sorted({ground.passing for ground in grounds.values()} - known):
        warn_once(
            reason,
            f"{wanted.name!r} keeps its data in {wanted.data_dir}, which is not permanent ({_where(reason, grounds)}): "
            f"{reason}. Choose another data_dir for data that you want to keep",
        )
    for directory in sorted({ground.writable for ground in grounds.values()} - {""}):
        warn_once(
            directory,
            f"other users can write to {directory} ({_where(directory, grounds)}), and the nodes of {wanted.name!r} "
            f"run code from there: protect it with `chmod -R go-w {directory}`",
        )


def _where(said: str, grounds: Mapping[Place, Ground]) -> str:
    places = [str(place) for place, ground in grounds.items() if said in (ground.passing, ground.writable)]
    return f"on {', '.join(sorted(places))}"


def listed(reasons: Mapping[NodeId, str]) -> str:
    return "; ".join(f"node {node}: {reason}" for node, reason in sorted(reasons.items()))
