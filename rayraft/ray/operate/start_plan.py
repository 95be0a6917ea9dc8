"""Where the nodes of a group that does not run have to start, by what its machines have stored.

This decides whether `start` founds the group or resumes it.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import ray

from rayraft.errors import (
    BadConfiguration,
    DirectoryInUse,
    LostDisk,
    NoQuorum,
    NoSuchGroup,
    NotEnoughMachines,
    WrongDirectory,
)
from rayraft.raft.quorum import majority
from rayraft.raft.types import NodeId
from rayraft.ray.founding import check_founding, founding_machine
from rayraft.ray.ground import is_in_job
from rayraft.ray.names import is_shard, whole_of
from rayraft.ray.operate.actors import listed, spec_like
from rayraft.ray.operate.deadlines import poll, seconds_left
from rayraft.ray.operate.earlier_data import earlier_data
from rayraft.ray.operate.provisioning import Shortfall, naming_unusable, wait_for_machines
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.operate.start_warnings import warn_about_machines
from rayraft.ray.placement import Machine, Place, eligible, plan
from rayraft.ray.registry import find_record
from rayraft.ray.session import session_name
from rayraft.ray.settings import bad_size
from rayraft.ray.spec import NodeSpec
from rayraft.ray.survey import Disk, DiskKind, Survey, alive_machines
from rayraft.ray.surveying import survey
from rayraft.storage.identity import Identity, founded_at

RELEASE_SECONDS = 5.0  # for the processes of a Ray cluster that has just ended to release their disks
OUTSIDE_SECONDS = 30.0  # for machines outside the placement to report their disks


@dataclass(frozen=True, slots=True)
class StartPlan:
    """Which nodes to start, and where."""

    options: StartOptions
    is_new: bool  # the group is to be founded: no disk shows that it was
    specs: list[NodeSpec]
    absent: dict[NodeId, str]  # the nodes that do not start now, and why
    unfinished: dict[NodeId, str]  # the directories of nodes that never became members, and are not started
    aside: Mapping[NodeId, str]  # see `Answer`
    cluster_id: str = ""  # of a group that resumes

    @property
    def places(self) -> dict[NodeId, Place]:
        return {spec.node_id: spec.home for spec in self.specs}


def survey_when_ready(options: StartOptions) -> Survey:
    """Do as `survey_disks`, after waiting for the machines that the group lacks if there is hope for them."""
    surveys: list[Survey] = []

    def check() -> Shortfall:
        surveys[:] = [survey_disks(options)]
        return _shortfall(options, surveys[0])

    wait_for_machines(whole_of(options.name), options.template.placement, check)
    return surveys[0]


def survey_disks(options: StartOptions) -> Survey:
    """Ask the machines what they have stored of the group. Those outside the placement only if a disk is missing.

    Raises DirectoryInUse if another Ray cluster runs it, and NoQuorum.
    """
    session, name, rules = session_name(), options.name, options.template.placement
    for _ in poll(RELEASE_SECONDS, pause=0.5):
        machines = alive_machines(rules.label)
        inside = eligible(machines, rules)
        found = survey(options.data_dir, inside, seconds_left(), group=name)
        if (outside := [machine for machine in machines if machine not in inside]) and not _is_complete(options, found):
            found |= survey(
                options.data_dir, outside, min(OUTSIDE_SECONDS, seconds_left() / 2), strict=False, group=name
            )
        own = [disk for disk in found.all_of(DiskKind.MEMBER) if disk.identity and disk.identity.group == name]
        held = [(disk.directory, disk.holder.address) for disk in own if disk.holder and disk.holder.session != session]
        if not session or not held:
            return found
    directory, address = held[0]
    raise DirectoryInUse(
        f"{name!r} runs already, in another Ray cluster, at {address}, which uses {directory}: "
        f'use it from here with ray.init(address="{address}") and then rayraft.connect({name!r}), or end it there '
        f"with `rayraft shutdown {name} --address {address}`, and start it again"
    )


def _is_complete(options: StartOptions, found: Survey) -> bool:
    """Return whether every node that the disks name has been found, and has a machine."""
    if not found.best_of(DiskKind.MEMBER):
        return False
    nodes = _nodes_to_resume(found)
    places = settle(options.template, nodes, found, found.recorded())
    return {*nodes} <= {disk.node for disk in found.best} & places.keys() and not _down(places.values(), found)


def _shortfall(options: StartOptions, found: Survey) -> Shortfall:
    """Return which machines the group lacks to bootstrap, or to resume with a majority."""
    rules, record = options.template.placement, find_record(options.name, options.data_dir)
    if found.shards and not is_shard(options.name):
        return Shortfall()  # each shard waits for its own
    if not found.best_of(DiskKind.MEMBER):
        lack = Shortfall.of(options.nodes, found.machines, rules)
        if _earlier_data(options, found) or not options.create:
            return lack._replace(
                expected=options.data_dir, homes=_down(record.places.values() if record else (), found)
            )
        return lack
    nodes = _nodes_to_resume(found)
    places = settle(options.template, nodes, found, found.recorded())
    down = _down(places.values(), found)
    present = len(places) - len(down)
    size = len(record.places) if record is not None else options.nodes
    wanted = min(len(nodes) - present, max(0, size - present))
    return Shortfall(min(wanted, max(0, majority(size) - present)), wanted, options.data_dir, down[::-1])


def _down(places: Iterable[Place], found: Survey) -> list[Place]:
    return [place for place in places if not any(machine.is_at(place) for machine in found.machines)]


def plan_start(options: StartOptions, found: Survey) -> StartPlan:
    """Decide by the disks whether to found or resume the group, and where its nodes start.

    Raises WrongDirectory, BadConfiguration, NotEnoughMachines, LostDisk, NoSuchGroup, and NoQuorum.
    """
    if is_shard(options.name) and found.in_whole:
        raise is_whole(whole_of(options.name))
    _check_owner(options, found)
    with naming_unusable(found.unusable):
        planned = (_plan_resuming if found.best_of(DiskKind.MEMBER) else _plan_founding)(options, found)
    warn_about_machines(options, found, planned.places.values())
    return planned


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


def _check_owner(options: StartOptions, found: Survey) -> None:
    """Raise WrongDirectory if a directory belongs to a group of another name."""
    for disk in found.all_of(DiskKind.UNFINISHED, DiskKind.FOUNDING, DiskKind.MEMBER):
        identity = disk.identity
        if identity is not None and identity.group != options.name:
            owner, name = whole_of(identity.group), whole_of(options.name)
            raise WrongDirectory(
                f"{disk.directory} belongs to node {identity.node_id} of the group {identity.group!r}, not to "
                f"{options.name!r}, and a group keeps its name: start it with name={owner!r}, or choose another "
                f"data_dir for a new group. To copy it under another name, while {owner!r} runs: "
                f'rayraft.connect({owner!r}).cluster.backup("FILE"), then rayraft.restore("FILE", name={name!r}, '
                "data_dir=...), with an empty directory"
            )


def _founding_class(options: StartOptions, found: Survey) -> bytes:
    """Check the class that `start` was given, unless the group may have been upgraded to another one. Return it.

    If only some nodes have kept the founding class, and it is another one, return that. Raises BadConfiguration.
    """
    disks = found.all_of(DiskKind.MEMBER)
    founded = [disk.identity.founding for disk in disks if disk.identity and disk.identity.founding]
    is_upgraded = any(disk.keeps_class for disk in found.all_of(DiskKind.MEMBER, DiskKind.REMOVED))
    if is_upgraded or check_founding(options.name, options.founding, founded):
        return options.template.machine
    for disk in disks:
        if disk.identity and disk.identity.founding and disk.identity.founding.kept:
            task = ray.remote(num_cpus=0)(founding_machine).options(**disk.place.options())
            founding: bytes | None = ray.get(task.remote(disk.directory), timeout=seconds_left())
            if founding is not None:
                return founding
    raise NoQuorum(f"the class of {options.name!r} was kept by a node that is away by now: start it again")


def _earlier_data(options: StartOptions, found: Survey) -> str:
    """Return what shows that the group existed, although none of its disks was found; empty if nothing does."""
    return "" if options.plant is not None else earlier_data(options.name, options.data_dir, found)


def _plan_founding(options: StartOptions, found: Survey) -> StartPlan:
    """Place the nodes of a group that is to be founded. An earlier attempt may have been interrupted."""
    if evidence := _earlier_data(options, found):
        raise LostDisk(f"{options.name!r} existed before, so it is not started empty: {evidence}")
    if not options.create:
        raise NoSuchGroup(
            f"no machine has data of {options.name!r} in {options.data_dir} (asked: "
            f"{', '.join(machine.name for machine in found.machines) or 'none'}), and create=False forbids a new "
            "group: check data_dir and its volumes, or bootstrap the group once with create=True"
        )
    if is_in_job(options.data_dir):
        raise BadConfiguration(
            f"data_dir is {options.data_dir}, in the working_dir of a Ray job: Ray creates a new folder for every "
            "version of the code, so the next job would start without data. Choose a permanent directory, with its "
            f'absolute path, as in data_dir="/var/lib/rayraft/{options.name}"'
        )
    if options.nodes % 2 == 0:
        raise bad_size(options.nodes)
    begun = _identities(found)
    for identity in begun.values():
        if len(identity.voters) != options.nodes:
            raise BadConfiguration(
                f"founding {options.name!r} with {len(identity.voters)} nodes was interrupted: start it with "
                f"nodes={len(identity.voters)}, or remove {options.data_dir} on its machines, which contains no "
                "data yet"
            )
    founders = range(1, options.nodes + 1)
    leftovers = {
        disk.node: f"its directory {disk.directory} is a leftover, move it out of the data_dir"
        for disk in found.best_of(DiskKind.UNFINISHED, DiskKind.REMOVED)
        if disk.node in founders
    }
    if leftovers:
        raise NoQuorum(f"{options.name!r} cannot be founded: {listed(leftovers)}")
    places = settle(options.template, sorted(begun), found, {})
    if homeless := sorted(begun.keys() - places.keys()):
        raise _no_machine_for(options, homeless, found)
    rest = [node for node in founders if node not in places]
    places |= plan(options.name, rest, found.machines, options.template.placement, places)
    specs = [_spec(options.template, node, places[node], found) for node in founders]
    return StartPlan(options, True, specs, {}, _unfinished(found, founders), {})


def _plan_resuming(options: StartOptions, found: Survey) -> StartPlan:
    """Place the nodes of a group that was founded before: each one where its disk is."""
    if options.plant is not None:
        raise in_use(options.data_dir)
    template = replace(options.template, machine=_founding_class(options, found))
    nodes = _nodes_to_resume(found)
    places = settle(template, nodes, found, found.recorded())
    present = [node for node, place in places.items() if not _down([place], found)]
    homeless = [node for node in nodes if node not in present and any(disk.node == node for disk in found.best)]
    if homeless and len(present) < majority(min(options.nodes, len(nodes))):
        raise _no_machine_for(options, homeless, found)
    absent = {node: "no disk of it was found, and no machine is free" for node in nodes if node not in places}
    absent |= dict.fromkeys(homeless, "no free machine that placement allows has its disk")
    specs = []
    for node, place in places.items():
        spec = _spec(template, node, place, found)
        if not any(machine.is_at(place) for machine in found.machines):
            absent[node] = f"its machine {place} is away"
        elif (tenant := _tenant(found, spec)) != node:
            absent[node] = f"its disk is gone: {spec.directory} contains that of node {tenant}"
            continue
        specs.append(spec)
    cluster_id = next(iter(_identities(found).values())).cluster_id
    return StartPlan(options, False, specs, absent, _unfinished(found, nodes), found.aside, cluster_id)


def _nodes_to_resume(found: Survey) -> list[NodeId]:
    """Return the nodes that may be members. Only their logs know which are."""
    identities, seen = _identities(found), {(disk.node, disk.place) for disk in found.best}
    founders = {voter for identity in identities.values() for voter in identity.voters}
    out = {disk.node for disk in found.best_of(DiskKind.UNFINISHED, DiskKind.REMOVED)}
    # These live on a machine where no directory of theirs was found. There may be a leftover on another one.
    unseen = {node for node, place in found.recorded().items() if (node, place) not in seen}
    return sorted((founders | identities.keys()) - out | unseen)


def _spec(template: NodeSpec, node: NodeId, place: Place, found: Survey) -> NodeSpec:
    """Return the spec of a node. Its directory may have the name of another node, or of another machine."""
    spec = spec_like(template, node, place)
    directories = (disk.directory for disk in found.best if (disk.node, disk.place) == (node, place))
    return replace(spec, directory=next(directories, spec.directory))


def _no_machine_for(options: StartOptions, nodes: Collection[NodeId], found: Survey) -> NotEnoughMachines:
    seen_by = sorted({str(disk.place) for disk in found.best if disk.node in nodes})
    allowed = [machine.name for machine in eligible(found.machines, options.template.placement)]
    return NotEnoughMachines(
        f"{options.name!r} has no machine for node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}: the data is "
        f"visible on {', '.join(seen_by)}, and placement allows {', '.join(allowed) or 'no machine that is up'}. Add "
        f"machines that mount {options.data_dir} and give them a longer start_timeout_s, change placement, or pass "
        "allow_colocated=True to let nodes share a machine"
    )


def _tenant(found: Survey, spec: NodeSpec) -> NodeId:
    """Return the node whose disk is in the directory of ``spec``; the node of ``spec`` if there is none."""
    there = [disk for disk in found.disks if disk.place == spec.home and disk.identity is not None]
    return next((disk.node for disk in there if spec.directory in (disk.directory, *disk.also)), spec.node_id)


def _unfinished(found: Survey, nodes: Collection[NodeId]) -> dict[NodeId, str]:
    """Return the directories of nodes whose joining was interrupted, except for ``nodes``, which start."""
    return {disk.node: disk.directory for disk in found.best_of(DiskKind.UNFINISHED) if disk.node not in nodes}


def _identities(found: Survey) -> dict[NodeId, Identity]:
    """Return the identities of the nodes that may start. Raises WrongDirectory unless they are of one group."""
    disks = found.best_of(DiskKind.FOUNDING, DiskKind.MEMBER)
    identities = {disk.node: disk.identity for disk in disks if disk.identity is not None}
    clusters = {disk.identity.cluster_id for disk in disks if disk.identity is not None}
    if len(clusters) > 1:
        raise WrongDirectory(
            f"the data directories belong to different groups of the same name "
            f"({'; '.join(_directories_of(cluster, disks) for cluster in sorted(clusters))}): keep those of the group "
            "that you want, and move the others out of the data_dir"
        )
    return identities


def _directories_of(cluster_id: str, disks: Iterable[Disk]) -> str:
    own = {
        (disk.directory, disk.file): disk for disk in disks if disk.identity and disk.identity.cluster_id == cluster_id
    }
    where = ", ".join(f"{disk.directory} on {disk.place}" for disk in own.values())
    seconds = founded_at(cluster_id)
    created = time.strftime(", created %Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds)) if seconds else ""
    return f"cluster {cluster_id}{created}: {where}"


def settle(
    template: NodeSpec, nodes: Sequence[NodeId], found: Survey, recorded: Mapping[NodeId, Place]
) -> dict[NodeId, Place]:
    """Return the places of nodes that were started before: each one where its disk is.

    A directory that several machines see is on a file system that they share. A node stays where it was ``recorded``,
    unless the placement excludes that machine and another one can take it. A node whose disk has moved gets a machine
    only as the placement allows, or else waits for its old one. A node without a disk stays where it was recorded,
    whether that machine is up or away. If it was never recorded it gets a free machine, if there is one, where it will
    report that its disk is lost.

    Raises WrongDirectory if a node has two disks, or copies of one disk, unless it is recorded on which machine the
    node lives: an old copy lacks what its node has promised since.
    """
    usable = found.best_of(DiskKind.UNREADABLE, DiskKind.FOUNDING, DiskKind.MEMBER)
    homes: dict[NodeId, Place] = {}
    choices: dict[NodeId, list[Machine]] = {}
    fallbacks: dict[NodeId, Place] = {}
    allowed = {machine.place for machine in eligible(found.machines, template.placement)}
    for node in nodes:
        disks, home = [disk for disk in usable if disk.node == node], recorded.get(node)
        if len({disk.identity.disk_id for disk in disks if disk.identity is not None}) > 1:
            raise _differ(template.group, node, disks, home)
        seen_by = [machine for machine in found.machines if any(disk.place == machine.place for disk in disks)]
        at_home = {machine.place for machine in seen_by if home is not None and machine.is_at(home)}
        right = [disk for disk in disks if disk.place in at_home or not at_home]
        files = {disk.file for disk in right}
        if len(files - {0}) > 1:
            raise _differ(template.group, node, right, home)
        same_file = {disk.place for disk in disks if disk.file in files}
        if home is not None and (not seen_by or at_home & allowed):
            homes[node] = home
            continue
        choices[node] = [machine for machine in seen_by if machine.place in same_file] if seen_by else found.machines
        if home is not None and (at_home or _down([home], found)):
            fallbacks[node] = home
    for node in sorted(choices, key=lambda node: (len(choices[node]), node)):
        try:
            homes |= plan(template.group, [node], choices[node], template.placement, homes, found.machines)
        except NotEnoughMachines:
            if node in fallbacks:
                homes[node] = fallbacks[node]
    return dict(sorted(homes.items()))


def _differ(group: str, node: NodeId, disks: Iterable[Disk], home: Place | None) -> WrongDirectory:
    disks = sorted(disks, key=lambda disk: (disk.place.value, disk.directory))
    machines = list(dict.fromkeys(str(disk.place) for disk in disks))
    several = f"a directory on several machines ({', '.join(machines)})"
    has = several if len(machines) > 1 else f"several directories on machine {machines[0]}"
    directories = ", ".join(dict.fromkeys(disk.directory for disk in disks))
    remembered = f"the group's disks remember that it lives on {home}; " if home is not None else ""
    return WrongDirectory(
        f"node {node} of {group!r} has {has}, which differ: only one is right, the others are copies or leftovers "
        f"({directories}). Move those out of the data_dir: {remembered}the log of the right one was written last "
        "(compare the times of the files in it)"
    )
