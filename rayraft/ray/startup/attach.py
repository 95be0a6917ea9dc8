"""Attaches `start` to a group that is already running."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from rayraft.errors import GroupExists, LostDisk, NoQuorum, NoSuchGroup, UpgradeFailed, WrongGroup
from rayraft.machine.marks import command_flags, marked_methods
from rayraft.raft.types import NodeId
from rayraft.ray.autoscaler import MachineRequest
from rayraft.ray.cluster import Cluster, Found, Origin
from rayraft.ray.names import find_supervisor, object_name_of
from rayraft.ray.operate.deadlines import deadline_expired, seconds_left
from rayraft.ray.operate.group import initial_voters, newest_class_report, serving_leader
from rayraft.ray.operate.locations import current_group_record
from rayraft.ray.operate.provisioning import MachineShortfall
from rayraft.ray.operate.relocation import DiskFinder, relocate, stranded_nodes
from rayraft.ray.operate.repairing import wait_for_leader
from rayraft.ray.operate.upgrades import code_differences, stored_class_differences
from rayraft.ray.reports import Reports, node_locations, received_reports, running_replicas
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.survey import alive_machines, machine_name_in

log = logging.getLogger("rayraft")
MAX_CHANGED_NAMES_SHOWN = 6  # maximum number of changed class members named in a message
GROUP_EXISTS_CHECK_SECONDS = 2.0  # interval between checks that an unavailable group still exists


def attach(options: StartOptions) -> Cluster | None:
    """Wait until the running group with this name is available and return it. Return None if there is no such group.

    A group that shuts down during the wait also yields None. Raises GroupExists if the running group does not match
    ``options``, and NoQuorum if it does not become available in time.
    """
    with MachineRequest() as request:
        return _attach(options, StrandedNodeRelocator(request))


def _attach(options: StartOptions, rescue: StrandedNodeRelocator) -> Cluster | None:
    while True:
        try:
            cluster = Cluster(options.name)
        except NoSuchGroup:
            return None
        if options.seed_disks is not None or options.restore_from is not None:
            raise GroupExists(
                f"{options.name!r} is already running: a backup is restored as a new group, so choose an unused name"
            )
        try:
            stuck = wait_for_leader(cluster, GROUP_EXISTS_CHECK_SECONDS)
        except WrongGroup:  # another client's bootstrap failed, and a new one has begun
            continue
        except (NoQuorum, LostDisk) as error:  # the missing disks may be on other machines
            if not deadline_expired():
                with contextlib.suppress(WrongGroup):
                    rescue.attempt(cluster, cluster.reports(GROUP_EXISTS_CHECK_SECONDS))
                continue
            raise NoQuorum(
                f"{error}\nA group with this name is running but unavailable. If its startup was interrupted, stop "
                f"it with `rayraft shutdown {options.name}` and start it again; no data will be lost"
            ) from None
        reports = received_reports(cluster.reports())
        _check_same_group(cluster, reports, options)
        if find_supervisor(options.name) is None and rescue.attempt(cluster, reports):
            reports = received_reports(cluster.reports())
        cluster.found = Found(Origin.RUNNING, node_locations(reports.values()), {}, stuck=str(stuck or ""))
        return cluster


class StrandedNodeRelocator:
    """Relocates the nodes of a group whose machines were replaced, because the group may have no supervisor to
    do so.
    """

    def __init__(self, request: MachineRequest) -> None:
        self._machine_request, self._disk_finder = request, DiskFinder()

    def attempt(self, cluster: Cluster, reports: Reports) -> bool:
        """Move nodes to the machines that have their disks, and request more machines. Return whether any node
        moved.
        """
        record = current_group_record(cluster.name, reports)
        if record is None:
            return False
        rules, homes = record.template.placement, node_locations(received_reports(reports).values(), record)
        record, up = replace(record, places={node: homes[node] for node in record.places}), alive_machines(rules.label)
        serving = running_replicas(reports)  # only the supervisor moves nodes off draining machines
        stranded = [
            node
            for node in stranded_nodes(record.places, received_reports(reports), cluster.nodes, up)
            if node not in serving
        ]
        moves = self._disk_finder.find_moves(record, stranded, up)
        for spec in moves.values():
            relocate(cluster, record, spec)
        down = [
            home
            for node, home in record.places.items()
            if node not in moves and not any(each.is_at(home) for each in up)
        ]
        if down and serving_leader(reports) is None:
            request = self._machine_request
            selectors = MachineShortfall(desired_count=len(down), down_machines=down).selectors(rules)
            (request.replenish if request.count else request.submit)(selectors)
        return bool(moves)


def _check_same_group(cluster: Cluster, reports: Mapping[NodeId, NodeReport], options: StartOptions) -> None:
    newest, voters = newest_class_report(reports), initial_voters(reports)
    for report in reports.values():
        if report.node_id in voters and machine_name_in(options.data_dir, Path(report.directory).parent) is None:
            raise GroupExists(
                f"group {cluster.name!r} is already running in another data directory: {report.directory}"
            )
    if options.nodes not in (count := len(cluster.nodes), len(voters)):
        whole = object_name_of(cluster.name)  # resizing only one shard is never the fix
        raise GroupExists(
            f"group {whole!r} is already running with {count} nodes, not {options.nodes}: pass nodes={count}, resize "
            f"it with rayraft.connect({whole!r}).cluster.scale({options.nodes}), or choose another name for a new group"
        )
    name = options.class_description.name
    methods = command_flags(marked_methods(options.cls))
    if newest.machine != name and newest.methods != methods and not options.upgrade:
        raise GroupExists(
            f"group {cluster.name!r} is already running with the class {newest.machine} (methods: "
            f"{', '.join(sorted(newest.methods))}), not {name}: choose another name, shut the group down with "
            f"rayraft.connect({cluster.name!r}).cluster.shutdown(), or upgrade it to a new version of its class with "
            f"rayraft.connect({cluster.name!r}).cluster.upgrade({name})"
        )


def reconcile_code(cluster: Cluster, before: Found, options: StartOptions) -> None:
    """Upgrade an existing group to the code passed to `start`, or warn that the group runs different code.

    A resumed group is upgraded unless ``upgrade`` is False. A running group may have other clients, so it is upgraded
    only if ``upgrade`` is True. The exception is a group stuck on a command, which is upgraded by default because it
    may be waiting for a fix. Raises UpgradeFailed or NoQuorum.
    """
    name, upgrade = options.cls.__name__, options.upgrade
    resumed, stuck = before.origin is not Origin.RUNNING, before.stuck
    report = newest_class_report(cluster.quick_reports()) if stuck else cluster.leader_report(seconds_left())[0]
    may_upgrade = upgrade or (upgrade is None and (resumed or bool(stuck)))
    is_other = report.machine != name and not upgrade
    founding = options.spec_template.machine
    strict = may_upgrade and not stuck  # the repair of a stuck group needs a handle, even if its nodes hang
    changed = [] if is_other else code_differences(cluster, report.node_id, options.cls, founding, strict=strict)
    if may_upgrade and not (changed or is_other):
        changed = stored_class_differences(cluster, report.node_id, options.cls)
    if stuck and not (may_upgrade and changed):
        log.error(f"{cluster.name!r} is running but unavailable: {stuck}")
    parts = ", ".join(changed[:MAX_CHANGED_NAMES_SHOWN]) + (
        f" and {len(changed) - MAX_CHANGED_NAMES_SHOWN} more" if len(changed) > MAX_CHANGED_NAMES_SHOWN else ""
    )
    if is_other:
        log.warning(
            f"{cluster.name!r} keeps running its class {report.machine} (version {report.version}), not {name}: to "
            f"switch, call handle.cluster.upgrade({name})"
        )
    elif changed and may_upgrade:
        try:
            version = cluster.upgrade(options.cls, ignore_unreachable=resumed and not stuck, timeout_s=seconds_left())
        except UpgradeFailed as error:
            # Another client upgraded it first.
            if not resumed or newest_class_report(cluster.reports()).version != report.version:
                raise
            cluster.shutdown()
            end = "\n" if "\n" in str(error) else ". "  # the message may end with code to paste
            raise UpgradeFailed(
                f"{error}{end}The group was shut down again: start(..., upgrade=False) resumes it with the old code"
            ) from None
        log.warning(
            f"{cluster.name!r} now runs the edited code of {name} (version {version}; edited: {parts}). Commands "
            "that were already applied are not affected"
        )
    elif changed:
        log.warning(
            f"{cluster.name!r} keeps running its stored code for {name} (version {report.version}), which differs "
            f"from yours (edited: {parts}): to use yours, call handle.cluster.upgrade({name}) or start(..., "
            "upgrade=True)"
        )
