"""Plans where a stopped group's nodes start, based on the data found on each machine."""

import secrets
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import ray
from msgspec import structs

from rayraft.archive.start_decision import StartAction
from rayraft.errors import (
    BadConfiguration,
    DirectoryInUse,
    NoQuorum,
    NotEnoughMachines,
    WrongDirectory,
)
from rayraft.raft.quorum import majority
from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import format_node_reasons, spec_from_template
from rayraft.ray.admin.deadlines import poll, seconds_left
from rayraft.ray.admin.notices import warn_once
from rayraft.ray.discovery.names import is_shard, object_name_of, shard_number_of
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.formats.initial_class import may_replay_with
from rayraft.ray.machines.disk_survey import Disk, DiskKind, DiskSurvey, NodeDirectory, alive_machines
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import (
    Machine,
    Place,
    Placement,
    describe_missing_resources,
    eligible_machines,
    free_machines,
    plan,
    with_planned_nodes,
)
from rayraft.ray.machines.provisioning import MachineShortfall, explain_unusable_machines, wait_for_machines
from rayraft.ray.machines.storage_checks import is_in_working_dir
from rayraft.ray.machines.survey_tasks import survey
from rayraft.ray.session import session_name
from rayraft.ray.settings import invalid_group_size_error
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup.earlier_data import describe_earlier_data
from rayraft.ray.startup.ephemeral_storage import check_storage_lasts
from rayraft.ray.startup.initial_class import founding_machine, wrong_class_error
from rayraft.ray.startup.options import StartOptions
from rayraft.sharding.startup import not_sharded_error
from rayraft.storage.guards.identity import FoundingClass, Identity, cluster_creation_time, new_cluster_id

DISK_RELEASE_TIMEOUT_SECONDS = 5.0  # timeout for the processes of a just-stopped Ray cluster to release their disks
OUTSIDE_PLACEMENT_SURVEY_SECONDS = 30.0  # timeout for machines outside the placement to report their disks


@dataclass(frozen=True, slots=True)
class StartPlan:
    """Which nodes to start, and where."""

    options: StartOptions
    needs_bootstrap: bool  # whether to bootstrap: no disk shows that the group existed
    specs: list[NodeSpec]
    unavailable_nodes: dict[NodeId, str]  # the nodes that cannot start now, each with the reason
    unfinished_join_directories: dict[NodeId, str]  # directories of nodes that never became members and are not started
    nonstandard_directories: Mapping[NodeId, str]  # see `Answer`
    is_shard: bool = False  # shards are scaled and recovered one by one, so ``nodes`` need not match their logs

    @property
    def cluster_id(self) -> str:
        return self.options.spec_template.cluster_id

    @property
    def node_locations(self) -> dict[NodeId, Place]:
        return {spec.node_id: spec.home for spec in self.specs}


def survey_when_ready(options: StartOptions, shards: int = 1) -> DiskSurvey:
    """Call `survey_disks`, first waiting for any missing machines that may still join. New ``shards`` share them."""
    surveys = [survey_disks(options)]
    unchecked = [*surveys]

    def check() -> MachineShortfall:
        surveys[0] = unchecked.pop() if unchecked else survey_disks(options)
        return _machine_shortfall(adopt_actor_options(options, surveys), surveys[0], shards)

    rules = adopt_actor_options(options, surveys).spec_template.placement
    wait_for_machines(object_name_of(options.name), rules, check)
    return surveys[0]


def adopt_actor_options(options: StartOptions, surveys: Iterable[DiskSurvey]) -> StartOptions:
    """Apply the newest actor options on an object's disks, if it exists."""
    disks = [disk for each in surveys for disk in each.disks_of_kind(DiskKind.MEMBER)]
    newest = max(disks, key=lambda disk: disk.actor_options_version, default=None)
    if newest is None:
        return options
    return options.with_stored_actor_options(newest.actor_options, newest.actor_options_version)


def survey_disks(options: StartOptions) -> DiskSurvey:
    """Survey the machines for the group's data. Machines outside the placement are included if a disk is missing.

    Raises DirectoryInUse if the group is running in another Ray cluster, and NoQuorum.
    """
    options = options.with_actor_options({}, 0)  # only the disks show which ones apply
    session, name, rules = session_name(), options.name, options.spec_template.placement
    for _ in poll(DISK_RELEASE_TIMEOUT_SECONDS, pause=0.5):
        machines = alive_machines(rules.label)
        inside = eligible_machines(machines, rules)
        disk_survey = without_predecessors(name, survey(options.data_dir, inside, seconds_left(), group=name))
        if (outside := [machine for machine in machines if machine not in inside]) and not _all_disks_located(
            options, disk_survey
        ):
            disk_survey |= survey(
                options.data_dir,
                outside,
                min(OUTSIDE_PLACEMENT_SURVEY_SECONDS, seconds_left() / 2),
                strict=False,
                group=name,
            )
            _warn_about_unsurveyed(name, outside, disk_survey)
            disk_survey = without_predecessors(name, disk_survey)
        own = [
            disk for disk in disk_survey.disks_of_kind(DiskKind.MEMBER) if disk.identity and disk.identity.group == name
        ]
        held = [(disk.directory, disk.holder.address) for disk in own if disk.holder and disk.holder.session != session]
        if not session or not held:
            return disk_survey
    (directory, address), name = held[0], object_name_of(name)
    raise DirectoryInUse(
        f"{name!r} is already running in another Ray cluster at {address}, which uses {directory}: connect to it "
        f'with ray.init(address="{address}") and rayraft.connect({name!r}), or stop it '
        f"with `rayraft shutdown {name} --address {address}` and start it again"
    )


def without_predecessors(group: str, disk_survey: DiskSurvey) -> DiskSurvey:
    """Omit the disks of a shard that was removed and then added again while their machines were down.

    The newest group is the current one, which `start` verifies against the manifest. Disks of different objects, and
    those from before a recovery, stay in the survey to be reported.
    """
    found = [disk.identity for disk in disk_survey.disks_of_kind(DiskKind.MEMBER) if disk.identity is not None]
    if not is_shard(group) or not shard_number_of(group) or not found:
        return disk_survey
    newest = max(found, key=lambda identity: cluster_creation_time(identity.cluster_id))

    def is_current(directory: NodeDirectory) -> bool:
        identity = directory.identity
        return (
            identity is None
            or (identity.group, identity.object_id) != (group, newest.object_id)
            or identity.cluster_id == newest.recovered_from
            or cluster_creation_time(identity.cluster_id) >= cluster_creation_time(newest.cluster_id)
        )

    answers = {
        place: structs.replace(
            answer,
            directories=[*filter(is_current, answer.directories)],
            siblings=[*filter(is_current, answer.siblings)],
        )
        for place, answer in disk_survey.results_by_machine.items()
    }
    return DiskSurvey(answers, disk_survey.machines, disk_survey.machines_without_rayraft)


def _warn_about_unsurveyed(name: str, machines: Iterable[Machine], disk_survey: DiskSurvey) -> None:
    """A machine outside the placement must not block the start, but its silence does not prove that it has no data."""
    answered = {*disk_survey.results_by_machine, *disk_survey.machines_without_rayraft}
    if silent := ", ".join(machine.name for machine in machines if machine.place not in answered):
        warning = (
            f"some machines outside the placement of {object_name_of(name)!r} did not report their disks, so any of "
            f"its data there is ignored: {silent}"
        )
        warn_once(warning, warning)


def _all_disks_located(options: StartOptions, disk_survey: DiskSurvey) -> bool:
    """Return whether every node listed on the disks has been found and has a machine."""
    if not disk_survey.preferred_disks_of_kind(DiskKind.MEMBER):
        return False
    nodes = _nodes_to_resume(disk_survey)
    places = assign_machines(options.spec_template, nodes, disk_survey, disk_survey.recorded_locations())
    return {*nodes} <= {disk.node for disk in disk_survey.preferred_disks} & places.keys() and not _down_machines(
        places.values(), disk_survey
    )


def _machine_shortfall(options: StartOptions, disk_survey: DiskSurvey, shards: int = 1) -> MachineShortfall:
    """Return the machines that the group still needs in order to bootstrap, or to resume with a majority."""
    rules, record = options.spec_template.placement, find_record(options.name, options.data_dir)
    if disk_survey.has_first_shard_directory and not is_shard(options.name):
        return MachineShortfall()  # each shard waits for its own machines
    if not disk_survey.preferred_disks_of_kind(DiskKind.MEMBER):
        lack = MachineShortfall.for_new_nodes(options.nodes, disk_survey.machines, rules, shards=shards)
        has_existed = options.seed_disks is None and describe_earlier_data(options.name, options.data_dir, disk_survey)
        if has_existed or options.is_listed or not options.create:
            return lack._replace(
                expected_data_path=options.data_dir,
                down_machines=_down_machines(record.places.values() if record else (), disk_survey),
            )
        return lack
    nodes = _nodes_to_resume(disk_survey)
    places = assign_machines(options.spec_template, nodes, disk_survey, disk_survey.recorded_locations())
    down = _down_machines(places.values(), disk_survey)
    present = len(places) - len(down)
    size = len(record.places) if record is not None else _expected_size(options, disk_survey)
    wanted = min(len(nodes) - present, max(0, size - present))
    required = min(wanted, max(0, majority(size) - present))
    awaits_resources = bool(_nodes_without_resources(places, disk_survey, rules))
    return MachineShortfall(required, wanted, options.data_dir, down[::-1], awaits_resources)


def _nodes_without_resources(places: Mapping[NodeId, Place], disk_survey: DiskSurvey, rules: Placement) -> list[NodeId]:
    """Return the nodes whose machines are up, but cannot run their actors."""
    needs = Placement(actor_resources=rules.actor_resources, actor_labels=rules.actor_labels, allow_colocated=True)
    machines, nodes = disk_survey.machines, []
    with_disks = {disk.node for disk in disk_survey.preferred_disks_of_kind(DiskKind.MEMBER)}
    for node in sorted(places, key=lambda node: node not in with_disks):  # the others may be former members
        place = places[node]
        there = [machine for machine in machines if machine.is_at(place) and not machine.is_draining]
        if there and not free_machines(there, needs, ()):
            nodes.append(node)
        machines = with_planned_nodes(machines, [place])
    return nodes


def _is_shard(options: StartOptions, disk_survey: DiskSurvey) -> bool:
    return is_shard(options.name) or disk_survey.shard_count > 0


def _expected_size(options: StartOptions, disk_survey: DiskSurvey) -> int:
    """Estimate the size of a group whose logs have not been opened yet.

    The newest node's list of locations is the best guide, because an initial voter keeps listing the others.
    """
    if not _is_shard(options, disk_survey):
        return options.nodes
    newest = max(disk_survey.preferred_disks_of_kind(DiskKind.MEMBER), key=lambda disk: disk.node, default=None)
    listed = newest.places if newest is not None and newest.places else disk_survey.recorded_locations()
    removed = {disk.node for disk in disk_survey.preferred_disks_of_kind(DiskKind.REMOVED)}
    return len(listed.keys() - removed) or options.nodes


def _down_machines(places: Iterable[Place], disk_survey: DiskSurvey) -> list[Place]:
    return [place for place in places if not any(machine.is_at(place) for machine in disk_survey.machines)]


def plan_shards(
    groups: Sequence[StartOptions], surveys: Sequence[DiskSurvey], actions: Sequence[StartAction]
) -> dict[str, StartPlan]:
    """Call `plan_start` for each shard of an object, with the resources that the earlier ones leave."""
    plans: dict[str, StartPlan] = {}
    for options, found, action in zip(groups, surveys, actions, strict=True):
        machines = found.machines
        if options.spec_template.placement.actor_resources:
            machines = with_planned_nodes(machines, [spec.home for each in plans.values() for spec in each.specs])
        left = DiskSurvey(found.results_by_machine, machines, found.machines_without_rayraft)
        plans[options.name] = plan_start(options, left, action)
    return plans


def plan_start(options: StartOptions, disk_survey: DiskSurvey, action: StartAction) -> StartPlan:
    """Place the group's nodes. Raises WrongDirectory, BadConfiguration, NotEnoughMachines or NoQuorum."""
    with explain_unusable_machines(disk_survey.machines_without_rayraft):
        planned = (_plan_resume if action is StartAction.RESUME else _plan_bootstrap)(options, disk_survey)
    check_storage_lasts(options, disk_survey, planned.node_locations.values(), is_new=planned.needs_bootstrap)
    return planned


def directory_in_use_error(directories: str) -> WrongDirectory:
    return WrongDirectory(
        f"a backup can only be restored to empty directories, and these are in use: {directories}. Choose another "
        "data_dir, or empty them on every machine if they are left over from an interrupted restore"
    )


def check_owner(options: StartOptions, disk_survey: DiskSurvey) -> None:
    """Raise WrongDirectory if a directory belongs to a group with a different name."""
    if is_shard(options.name) and not shard_number_of(options.name) and disk_survey.has_unsharded_data:
        raise not_sharded_error(object_name_of(options.name))
    for disk in disk_survey.disks_of_kind(DiskKind.UNFINISHED, DiskKind.FOUNDING, DiskKind.MEMBER):
        identity = disk.identity
        if identity is not None and identity.group != options.name:
            owner, name = object_name_of(identity.group), object_name_of(options.name)
            if owner == name:
                raise WrongDirectory(
                    f"{disk.directory} belongs to node {identity.node_id} of {identity.group!r}, not of "
                    f"{options.name!r}: move it back to its own shard's directory"
                )
            raise WrongDirectory(
                f"{disk.directory} belongs to node {identity.node_id} of the group {identity.group!r}, not to "
                f"{options.name!r}, and a group cannot be renamed: start it with name={owner!r}, or choose another "
                f"data_dir for a new group. To clone it under another name while {owner!r} is running, call "
                f'rayraft.connect({owner!r}).cluster.backup("FILE"), then rayraft.restore("FILE", name={name!r}, '
                "data_dir=...) with an empty directory"
            )


def _initial_class(options: StartOptions, disk_survey: DiskSurvey) -> bytes:
    """Return the pickled initial class, after validating the class passed to `start`.

    Validation is skipped if the group may have been upgraded. If the initial class differs and only some nodes have
    stored it, return the stored class. Raises BadConfiguration.
    """
    disks = disk_survey.disks_of_kind(DiskKind.MEMBER)
    founded = [disk.identity.founding for disk in disks if disk.identity and disk.identity.founding]
    is_upgraded = any(disk.keeps_class for disk in disk_survey.disks_of_kind(DiskKind.MEMBER, DiskKind.REMOVED))
    # A shard that was seeded with an upgraded class has no such mark. The first shard has checked the given class.
    is_later_shard = options.name.partition("#")[2] not in ("", "0")
    is_upgraded |= is_later_shard and options.is_listed and all(each.kept for each in founded)
    if is_upgraded or check_initial_class(
        options.name, options.class_description, founded, accepts_edits=bool(options.upgrade)
    ):
        return options.spec_template.machine
    for disk in disks:
        if disk.identity and disk.identity.founding and disk.identity.founding.kept:
            task = submit_on_machine(disk.place, founding_machine, disk.directory, max_retries=3)
            founding: bytes | None = ray.get(task, timeout=seconds_left())
            if founding is not None:
                return founding
    raise NoQuorum(
        f"the class of {options.name!r} is stored on a node that has become unreachable: start the group again"
    )


def _plan_bootstrap(options: StartOptions, disk_survey: DiskSurvey) -> StartPlan:
    """Place the nodes of a group to be bootstrapped. An earlier attempt may have been interrupted."""
    if is_in_working_dir(options.data_dir):
        raise BadConfiguration(
            f"data_dir is {options.data_dir}, inside the working_dir of a Ray job. Ray creates a new directory for "
            "every version of the code, so the next job would start without data. Use the absolute path of a "
            f'permanent directory, such as data_dir="/var/lib/rayraft/{options.name}"'
        )
    if options.nodes % 2 == 0:
        raise invalid_group_size_error(options.nodes)
    begun = _identities(disk_survey)
    for identity in begun.values():
        if len(identity.voters) != options.nodes:
            raise BadConfiguration(
                f"bootstrapping {options.name!r} with {len(identity.voters)} nodes was interrupted: start it with "
                f"nodes={len(identity.voters)}, or delete {options.data_dir} on its machines (it contains no data "
                "yet)"
            )
    founders = range(1, options.nodes + 1)
    leftovers = {
        disk.node: f"its directory {disk.directory} is a leftover, so move it out of data_dir"
        for disk in disk_survey.preferred_disks_of_kind(DiskKind.UNFINISHED, DiskKind.REMOVED)
        if disk.node in founders
    }
    if leftovers:
        raise NoQuorum(f"cannot bootstrap {options.name!r}: {format_node_reasons(leftovers)}")
    places = assign_machines(options.spec_template, sorted(begun), disk_survey, {})
    if homeless := sorted(begun.keys() - places.keys()):
        raise _no_machine_error(options, homeless, disk_survey)
    rest = [node for node in founders if node not in places]
    places |= plan(options.name, rest, disk_survey.machines, options.spec_template.placement, places)
    cluster_id = next((identity.cluster_id for identity in begun.values()), options.cluster_id or new_cluster_id())
    options = _with_ancestry(options, cluster_id).with_template(launch="")
    specs = [_node_spec(options.spec_template, node, places[node], disk_survey) for node in founders]
    return StartPlan(options, True, specs, {}, _unfinished_joins(disk_survey, founders), {})


def _plan_resume(options: StartOptions, disk_survey: DiskSurvey) -> StartPlan:
    """Place each node of an existing group on the machine that has its disk."""
    cluster_id = _cluster_id_to_resume(options, disk_survey)
    recovered_from = {identity.recovered_from for identity in _identities(disk_survey).values()} - {""}
    options = _with_ancestry(options, cluster_id, *recovered_from).with_template(launch=secrets.token_hex(8))
    options = options.with_template(copy_id=disk_survey.copy_id(new_id=options.spec_template.launch))
    options = options.with_template(seed_key=max(identity.seed_key for identity in _identities(disk_survey).values()))
    template = replace(options.spec_template, machine=_initial_class(options, disk_survey))
    nodes = _nodes_to_resume(disk_survey)
    places = assign_machines(template, nodes, disk_survey, disk_survey.recorded_locations())
    present = [node for node, place in places.items() if not _down_machines([place], disk_survey)]
    homeless = [
        node for node in nodes if node not in present and any(disk.node == node for disk in disk_survey.preferred_disks)
    ]
    quorum = majority(min(_expected_size(options, disk_survey), len(nodes)))
    if homeless and len(present) < quorum:
        raise _no_machine_error(options, homeless, disk_survey)
    absent = {node: "its disk was not found, and no machine is free" for node in nodes if node not in places}
    absent |= dict.fromkeys(homeless, "no free machine allowed by the placement has its disk")
    starved = _nodes_without_resources(places, disk_survey, template.placement)
    if starved and len({*present} - {*starved}) < quorum:
        raise NotEnoughMachines(
            f"nodes {starved} of {options.name!r} cannot start where their disks are: "
            f"{describe_missing_resources(disk_survey.machines, template.placement)}. Once it runs, "
            "cluster.replace_node(node, machine=...) moves a node"
        )
    specs = []
    for node, place in places.items():
        if node in starved:
            absent[node] = f"its machine {place} cannot supply its actor options"
            continue
        spec = _node_spec(template, node, place, disk_survey)
        if not any(machine.is_at(place) for machine in disk_survey.machines):
            absent[node] = f"its machine {place} is down"
        elif (tenant := _directory_owner(disk_survey, spec)) != node:
            absent[node] = f"its disk is missing: {spec.directory} contains the data of node {tenant}"
            continue
        specs.append(spec)
    return StartPlan(
        options,
        False,
        specs,
        absent,
        _unfinished_joins(disk_survey, nodes),
        disk_survey.nonstandard_directories,
        _is_shard(options, disk_survey),
    )


def _with_ancestry(options: StartOptions, cluster_id: str, *parents: str) -> StartOptions:
    """Return the options with the group's cluster ID and all of its known ancestors."""
    ancestors = [*parents, *options.ancestors]
    for record in (find_record(options.name, options.data_dir), find_record(options.name)):
        if record is not None and record.cluster_id in (cluster_id, *ancestors):
            ancestors += record.template.ancestors
    return options.with_template(cluster_id=cluster_id, ancestors=tuple(dict.fromkeys(ancestors)))


def _cluster_id_to_resume(options: StartOptions, disk_survey: DiskSurvey) -> str:
    """Return the disks' cluster ID. Raises WrongDirectory if this Ray cluster last ran another group in ``data_dir``.

    The record exposes foreign disks even if none of the group's own is in sight. An archive has its own lineage check.
    """
    identity, record = next(iter(_identities(disk_survey).values())), find_record(options.name, options.data_dir)
    if record is None or options.archive or record.cluster_id in (identity.cluster_id, identity.recovered_from):
        return identity.cluster_id
    raise WrongDirectory(
        f"this Ray cluster last ran {options.name!r} in {options.data_dir} as cluster {record.cluster_id}, but the "
        "directories there belong to another group with the same name "
        f"({_directories_of(identity.cluster_id, disk_survey.disks)}): attach the right volumes, or run `rayraft "
        f"forget {object_name_of(options.name)}` first to start that group instead"
    )


def _nodes_to_resume(disk_survey: DiskSurvey) -> list[NodeId]:
    """Return the nodes that may be members. The actual membership is recorded only in their logs."""
    identities, seen = _identities(disk_survey), {(disk.node, disk.place) for disk in disk_survey.preferred_disks}
    founders = {voter for identity in identities.values() for voter in identity.voters}
    clusters = {identity.cluster_id for identity in identities.values()}
    out = {
        disk.node
        for disk in disk_survey.preferred_disks_of_kind(DiskKind.UNFINISHED, DiskKind.REMOVED)
        if disk.identity and disk.identity.cluster_id in clusters  # another group's disk says nothing about this node
    }
    # No directory was found for these nodes on their recorded machines. Another machine may have a leftover.
    unseen = {node for node, place in disk_survey.recorded_locations().items() if (node, place) not in seen}
    return sorted((founders | identities.keys()) - out | unseen)


def _node_spec(template: NodeSpec, node: NodeId, place: Place, disk_survey: DiskSurvey) -> NodeSpec:
    """Return a node's spec. Its directory may be named after another node or another machine."""
    spec = spec_from_template(template, node, place)
    directories = (disk.directory for disk in disk_survey.preferred_disks if (disk.node, disk.place) == (node, place))
    return replace(spec, directory=next(directories, spec.directory))


def _no_machine_error(options: StartOptions, nodes: Collection[NodeId], disk_survey: DiskSurvey) -> NotEnoughMachines:
    seen_by = sorted({str(disk.place) for disk in disk_survey.preferred_disks if disk.node in nodes})
    allowed = [machine.name for machine in eligible_machines(disk_survey.machines, options.spec_template.placement)]
    return NotEnoughMachines(
        f"{options.name!r} has no machine for node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}: the data is "
        f"visible on {', '.join(seen_by)}, and placement allows {', '.join(allowed) or 'no machine that is up'}. Add "
        f"machines that mount {options.data_dir} and increase start_timeout, change placement, or pass "
        "allow_colocated=True to let nodes share a machine"
    )


def _directory_owner(disk_survey: DiskSurvey, spec: NodeSpec) -> NodeId:
    """Return the node whose data is in ``spec``'s directory, or ``spec``'s own node if the directory has none."""
    there = [disk for disk in disk_survey.disks if disk.place == spec.home and disk.identity is not None]
    return next((disk.node for disk in there if spec.directory in (disk.directory, *disk.also)), spec.node_id)


def _unfinished_joins(disk_survey: DiskSurvey, nodes: Collection[NodeId]) -> dict[NodeId, str]:
    """Return the directories of nodes that never finished joining, excluding ``nodes``, which are started."""
    return {
        disk.node: disk.directory
        for disk in disk_survey.preferred_disks_of_kind(DiskKind.UNFINISHED)
        if disk.node not in nodes
    }


def _identities(disk_survey: DiskSurvey) -> dict[NodeId, Identity]:
    """Return the identities of the nodes that may start. Raises WrongDirectory if they belong to different groups."""
    disks = disk_survey.preferred_disks_of_kind(DiskKind.FOUNDING, DiskKind.MEMBER)
    identities = {disk.node: disk.identity for disk in disks if disk.identity is not None}
    clusters = {disk.identity.cluster_id for disk in disks if disk.identity is not None}
    for identity in identities.values():
        if identity.recovered_from in clusters:
            raise WrongDirectory(
                f"the group was recovered ({_directories_of(identity.cluster_id, disks)}), but data_dir also has "
                f"directories from before the recovery ({_directories_of(identity.recovered_from, disks)}). Move those "
                "out of data_dir: starting them would undo every write since the recovery"
            )
    if len(clusters) > 1:
        most, count = Counter(identity.cluster_id for identity in identities.values()).most_common(1)[0]
        outliers = sorted({disk.directory for disk in disks if disk.identity and disk.identity.cluster_id != most})
        raise WrongDirectory(
            "the data directories belong to different groups with the same name "
            f"({'; '.join(_directories_of(cluster, disks) for cluster in sorted(clusters))}): keep the directories "
            "of the group you want, and move the others out of data_dir"
            + (f". The majority excludes {', '.join(outliers)}" if count >= majority(len(identities)) else "")
        )
    return identities


def _directories_of(cluster_id: str, disks: Iterable[Disk]) -> str:
    own = {
        (disk.directory, disk.file): disk for disk in disks if disk.identity and disk.identity.cluster_id == cluster_id
    }
    where = ", ".join(f"{disk.directory} on {disk.place}" for disk in own.values())
    seconds = cluster_creation_time(cluster_id)
    created = time.strftime(", created %Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds)) if seconds else ""
    return f"cluster {cluster_id}{created}: {where}"


def assign_machines(
    template: NodeSpec, nodes: Sequence[NodeId], disk_survey: DiskSurvey, recorded: Mapping[NodeId, Place]
) -> dict[NodeId, Place]:
    """Assign each previously started node to a machine that has its disk.

    A directory visible from several machines is on a shared file system. A node stays on its ``recorded`` machine,
    unless the placement excludes that machine and another one can take the node. A node whose disk has moved gets a new
    machine only if the placement allows it, and otherwise waits for its old one. A node without a disk stays on its
    recorded machine, whether that is up or down. A node that was never recorded gets a free machine, if there is one,
    where it reports its disk as lost.

    Raises WrongDirectory if a node has two different disks, or has several copies of one disk and no recorded machine
    to decide between them. An old copy lacks the votes and entries that the node has acknowledged since.
    """
    usable = disk_survey.preferred_disks_of_kind(DiskKind.UNREADABLE, DiskKind.FOUNDING, DiskKind.MEMBER)
    homes: dict[NodeId, Place] = {}
    choices: dict[NodeId, list[Machine]] = {}
    fallbacks: dict[NodeId, Place] = {}
    allowed = {machine.place for machine in eligible_machines(disk_survey.machines, template.placement)}
    for node in nodes:
        disks, home = [disk for disk in usable if disk.node == node], recorded.get(node)
        if len({disk.identity.disk_id for disk in disks if disk.identity is not None}) > 1:
            raise _conflicting_disks_error(template.group, node, disks, home)
        seen_by = [machine for machine in disk_survey.machines if any(disk.place == machine.place for disk in disks)]
        at_home = {machine.place for machine in seen_by if home is not None and machine.is_at(home)}
        right = [disk for disk in disks if disk.place in at_home or not at_home]
        files = {disk.file for disk in right}
        if len(files - {0}) > 1:
            raise _conflicting_disks_error(template.group, node, right, home)
        same_file = {disk.place for disk in disks if disk.file in files}
        if home is not None and (not seen_by or at_home & allowed):
            homes[node] = home
            continue
        choices[node] = (
            [machine for machine in seen_by if machine.place in same_file] if seen_by else disk_survey.machines
        )
        if home is not None and (at_home or _down_machines([home], disk_survey)):
            fallbacks[node] = home
    for node in sorted(choices, key=lambda node: (len(choices[node]), node)):
        try:
            homes |= plan(template.group, [node], choices[node], template.placement, homes, disk_survey.machines)
        except NotEnoughMachines:
            if node in fallbacks:
                homes[node] = fallbacks[node]
    return dict(sorted(homes.items()))


def _conflicting_disks_error(group: str, node: NodeId, disks: Iterable[Disk], home: Place | None) -> WrongDirectory:
    disks = sorted(disks, key=lambda disk: (disk.place.value, disk.directory))
    machines = list(dict.fromkeys(str(disk.place) for disk in disks))
    several = f"a directory on several machines ({', '.join(machines)})"
    has = several if len(machines) > 1 else f"several directories on machine {machines[0]}"
    directories = ", ".join(dict.fromkeys(disk.directory for disk in disks))
    remembered = f"the group's disks record its machine as {home}; " if home is not None else ""
    return WrongDirectory(
        f"node {node} of {group!r} has {has} ({directories}): only one is current, and the others are copies or "
        f"leftovers. Move those out of data_dir: {remembered}the current one is usually named node-{node}, and has the "
        "most recently written log"
    )


def check_initial_class(
    group: str, given: FoundingClass, recorded: Iterable[FoundingClass], *, accepts_edits: bool = False
) -> bool:
    """Return whether a group that was never upgraded may be started with the class ``given``.

    ``recorded`` lists the initial classes described on the group's disks. Raises BadConfiguration if ``given`` has a
    different name. See also `may_replay_with`.
    """
    recorded = list(recorded)
    for known in recorded:
        if known.name != given.name:
            raise wrong_class_error(group, known, given)
    return may_replay_with(group, given, recorded, accepts_edits=accepts_edits)
