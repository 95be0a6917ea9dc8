"""Attaches `start` to a group that is already running."""

import contextlib
import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from rayraft.errors import (
    DamagedLog,
    GroupExists,
    LostDisk,
    NoQuorum,
    NoSuchGroup,
    ReplayRefused,
    StorageError,
    WrongGroup,
)
from rayraft.machine.api.decorators import command_flags, marked_methods
from rayraft.raft.types import NodeId
from rayraft.ray.admin.cluster import Cluster, Found, Origin
from rayraft.ray.admin.deadlines import deadline_expired, independent_deadline
from rayraft.ray.admin.group import initial_voters, newest_class_report, serving_leader
from rayraft.ray.admin.locations import current_group_record
from rayraft.ray.admin.poison_commands import replay_refusal, wait_for_leader
from rayraft.ray.admin.relocation import DiskFinder, expected_locations, relocate, stranded_nodes
from rayraft.ray.control.policy import Supervision
from rayraft.ray.discovery.names import find_supervisor, is_shard, object_name_of, shard_number_of
from rayraft.ray.machines.autoscaler import MachineRequest
from rayraft.ray.machines.disk_survey import alive_machines, machine_name_in
from rayraft.ray.machines.provisioning import MachineShortfall
from rayraft.ray.reports import Reports, node_locations, received_reports, running_replicas
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup.options import StartOptions

log = logging.getLogger("rayraft")
GROUP_EXISTS_CHECK_SECONDS = 2.0  # interval between checks that an unavailable group still exists


def attach(options: StartOptions) -> Cluster | None:
    """Wait until the running group with this name is available and return it. Return None if there is no such group.

    A group that shuts down during the wait also yields None. So does one whose nodes all refuse their log: it is
    stopped, because only new processes have the caller's packages and settings. Raises GroupExists if the running group
    does not match ``options``, and NoQuorum if it does not become available in time.
    """
    with MachineRequest() as request:
        return _attach(options, StrandedNodeRelocator(request))


def _attach(options: StartOptions, rescue: StrandedNodeRelocator) -> Cluster | None:
    while True:
        try:
            cluster = Cluster(options.name)
        except NoSuchGroup:
            return None
        if options.is_restore:
            raise GroupExists(
                f"{options.name!r} is already running: a backup is restored as a new group, so choose an unused name "
                "and an empty data_dir"
            )
        try:
            stuck = wait_for_leader(cluster, GROUP_EXISTS_CHECK_SECONDS)
        except WrongGroup:  # another client's bootstrap failed, and a new one has begun
            continue
        except ReplayRefused:
            with independent_deadline():
                reports = received_reports(cluster.status())
            if replay_refusal(reports):  # otherwise another client has relaunched it meanwhile
                _check_same_group(cluster, reports, options)
                log.warning(f"the nodes of {options.name!r} refuse to replay their log, so they are started again")
                cluster._terminate()
                return None
            continue
        except DamagedLog as error:
            advice = advice_for_unavailable_group(options.name, cluster.status(GROUP_EXISTS_CHECK_SECONDS))
            raise type(error)(f"{error}\nA group with this name is running but unavailable. {advice}") from None
        except (NoQuorum, LostDisk) as error:  # the missing disks may be on other machines
            if not deadline_expired():
                with contextlib.suppress(WrongGroup):
                    rescue.attempt(cluster, cluster.status(GROUP_EXISTS_CHECK_SECONDS))
                continue
            with independent_deadline():
                advice = advice_for_unavailable_group(options.name, cluster.status(GROUP_EXISTS_CHECK_SECONDS))
            raise NoQuorum(f"{error}\nA group with this name is running but unavailable. {advice}") from None
        reports = received_reports(cluster.status())
        _check_same_group(cluster, reports, options)
        if find_supervisor(options.name) is None and rescue.attempt(cluster, reports):
            reports = received_reports(cluster.status())
        cluster.found = Found(Origin.RUNNING, node_locations(reports.values()), {}, stuck=str(stuck or ""))
        return cluster


def advice_for_unavailable_group(group: str, reports: Reports) -> str:
    """Say what to do next. It promises nothing about the data, because a silent node may have lost its disk too."""
    restart = f"stop it with `rayraft shutdown {object_name_of(group)}` and start it again"
    lost = [
        node
        for node, report in received_reports(reports).items()
        if report.state is NodeState.BLANK or (report.replica is None and isinstance(report.error, StorageError))
    ]
    if not lost:
        return f"Fix any cause named above. If it stays unavailable, {restart}, which resumes it from its disks"
    return (
        f"The directories of nodes {lost} are missing, empty or unusable. Bring back any that held data, then "
        f"{restart}. If they are lost, only an archive, a backup or `rayraft recover` on the other disks can restore it"
    )


class StrandedNodeRelocator:
    """Relocates the nodes of a group whose machines were replaced, unless a supervisor is there to do so.

    Two processes that relocate at once could put two voters on one machine.
    """

    def __init__(self, request: MachineRequest) -> None:
        self._machine_request, self._disk_finder = request, DiskFinder()

    def attempt(self, cluster: Cluster, reports: Reports) -> bool:
        """Move nodes to the machines that have their disks, and request more machines. Return whether any node
        moved.
        """
        stored = current_group_record(cluster.name, reports)
        if stored is None:
            return False
        rules, homes = stored.template.placement, node_locations(received_reports(reports).values(), stored)
        record, up = replace(stored, places={node: homes[node] for node in stored.places}), alive_machines(rules.label)
        serving = running_replicas(reports)  # only the supervisor moves nodes off draining machines
        stranded = [
            node
            for node in stranded_nodes(record.places, received_reports(reports), cluster.nodes, up)
            if node not in serving
        ]
        if not stranded or isinstance(cluster.supervision(), Supervision):
            return False
        moves = self._disk_finder.find_moves(record, stranded, up)
        for spec in moves.values():
            relocate(cluster, record, spec, expected_locations(stored, moves))
        down = [
            home
            for node, home in record.places.items()
            if node not in moves and not any(each.is_at(home) for each in up)
        ]
        if down and serving_leader(reports) is None:
            request = self._machine_request
            selectors = MachineShortfall(desired_count=len(down), down_machines=down).selectors(rules)
            if request.count:
                request.replenish(selectors)
            else:
                request.submit(selectors, rules.actor_resources)
        return bool(moves)


def _check_same_group(cluster: Cluster, reports: Mapping[NodeId, NodeReport], options: StartOptions) -> None:
    newest, voters = newest_class_report(reports), initial_voters(reports)
    for report in reports.values():
        if report.node_id in voters and machine_name_in(options.data_dir, Path(report.directory).parent) is None:
            raise GroupExists(
                f"group {cluster.name!r} is already running in another data directory: {report.directory}. Pass its "
                "data_dir to connect to it, or choose another name for a new group"
            )
    whole = object_name_of(cluster.name)  # changing only one shard is never the fix
    is_first = not is_shard(cluster.name) or shard_number_of(cluster.name) == 0  # the others may have any size
    count = len(cluster.nodes)
    # Only the initial voters know the initial size, and they may all be down or replaced.
    if is_first and voters and options.nodes not in (count, len(voters)):
        resize = f" resize it with rayraft.connect({whole!r}).cluster.scale({options.nodes}),"
        raise GroupExists(
            f"group {whole!r} is already running with {count} nodes, not {options.nodes}: pass nodes={count},"
            f"{resize if options.nodes % 2 else ''} or choose another name and data_dir for a new group"
        )
    name = options.class_description.name
    methods = command_flags(marked_methods(options.cls))
    if newest.machine != name and newest.methods != methods and not options.upgrade:
        raise GroupExists(
            f"group {cluster.name!r} is already running with the class {newest.machine} (methods: "
            f"{', '.join(sorted(newest.methods))}), not {name}: choose another name and data_dir for a new group, "
            f"or upgrade it with rayraft.connect({whole!r}).cluster.upgrade({name})"
        )
