"""Attaches `start` to a group that is already running."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from rayraft.errors import (
    DamagedLog,
    GroupExists,
    LostDisk,
    NoQuorum,
    NoSuchGroup,
    RayraftError,
    ReplayRefused,
    StorageError,
    UpgradeFailed,
    WrongGroup,
)
from rayraft.machine.api.decorators import command_flags, marked_methods
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import map_concurrently, result_of
from rayraft.ray.admin.cluster import Cluster, Found, Origin
from rayraft.ray.admin.deadlines import deadline_expired, independent_deadline, seconds_left
from rayraft.ray.admin.group import initial_voters, newest_class_report, serving_leader
from rayraft.ray.admin.locations import current_group_record
from rayraft.ray.admin.poison_commands import replay_refusal, wait_for_leader
from rayraft.ray.admin.relocation import DiskFinder, expected_locations, relocate, stranded_nodes
from rayraft.ray.admin.upgrades import code_differences, stored_class_differences, upgrade_built_in_class
from rayraft.ray.constructor_arguments import ignored_arguments_warning
from rayraft.ray.control.policy import Supervision
from rayraft.ray.discovery.names import find_supervisor, is_shard, object_name_of, shard_number_of
from rayraft.ray.dispatch import call_node
from rayraft.ray.machines.autoscaler import MachineRequest
from rayraft.ray.machines.disk_survey import alive_machines, machine_name_in
from rayraft.ray.machines.provisioning import MachineShortfall
from rayraft.ray.reports import Reports, node_locations, received_reports, running_replicas
from rayraft.ray.sharding.upgrading import finish_upgrade, upgrade_shards
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup.options import StartOptions

log = logging.getLogger("rayraft")
MAX_CHANGED_NAMES_SHOWN = 6  # maximum number of changed class members named in a message
ARGUMENT_COMPARISON_SECONDS = 10.0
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
            (request.replenish if request.count else request.submit)(selectors)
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
    if is_first and options.nodes not in (count := len(cluster.nodes), len(voters)):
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


def reconcile_code(groups: Mapping[Cluster, Found], options: StartOptions) -> None:
    """Upgrade an existing object to the code passed to `start`, or warn that it runs different code.

    ``groups`` has all its shards, in order. If nothing is edited, an interrupted upgrade of the shards is finished.
    Raises UpgradeFailed or NoQuorum. The caller then stops the shards that it has started, but not a single group.
    """
    first, found = next(iter(groups)), [*groups.values()]
    name, is_sharded = object_name_of(first.name), len(groups) > 1 or is_shard(first.name)
    is_resumed, is_stuck = all(each.origin is not Origin.RUNNING for each in found), any(each.stuck for each in found)
    # By default, a running object keeps its code for its other clients, unless it is stuck and may await a fix.
    may_upgrade = (is_resumed or is_stuck) if options.upgrade is None else options.upgrade
    ignore_unreachable = is_resumed and not is_stuck

    def compare(group: Cluster) -> tuple[NodeReport, list[str]]:
        return _edits_to_apply(group, groups[group], options, may_upgrade)

    compared = [group for group in groups if _should_compare(groups[group], options)]
    results = map_concurrently(compare, compared) if is_sharded else [*map(compare, compared)]
    edits = [*dict.fromkeys(part for _, parts in results for part in parts)]
    try:
        if not edits:
            if is_sharded:
                finish_upgrade([*groups])
            return
        if is_sharded:
            version = upgrade_shards([*groups], options.cls, ignore_unreachable=ignore_unreachable)
        else:
            version = first.upgrade(options.cls, ignore_unreachable=ignore_unreachable, timeout=seconds_left())
    except UpgradeFailed as error:
        if not may_upgrade:
            log.error(f"{name!r}: {error}")  # not raised, because correcting the data takes a handle
            return
        if not is_resumed:
            raise
        if not is_sharded:
            [(before, _)] = results
            if newest_class_report(first.status()).version != before.version:
                raise  # another client has upgraded it, and is using it
            first.shutdown()
        raise _shut_down_again_error(error) from None
    _log_upgrade(name, options.cls, version, edits)


def upgrade_restored_class(groups: Sequence[Cluster]) -> None:
    """Bring a restored object of a built-in class up to date, now that its stored code has replayed its log."""
    first = groups[0]

    def upgrade_to(cls: type) -> None:
        if len(groups) > 1 or is_shard(first.name):
            upgrade_shards(groups, cls, ignore_unreachable=True)
        else:
            first.upgrade(cls, ignore_unreachable=True, timeout=seconds_left())

    try:
        upgrade_built_in_class(groups, upgrade_to)
    except UpgradeFailed as error:  # not raised, because the data is restored and can be read
        log.error(f"{object_name_of(first.name)!r} was restored, but keeps its stored code: {error}")


def warn_about_changed_arguments(cluster: Cluster, found: Found, options: StartOptions) -> None:
    """Ask a node of the first shard whether the object was created from other arguments. This never fails a start."""
    if options.arguments is None or found.origin is Origin.NEW or found.stuck:
        return
    with contextlib.suppress(RayraftError), independent_deadline(ARGUMENT_COMPARISON_SECONDS):
        report = cluster.leader_report(seconds_left())[0]
        given = pickle_with_visitor(options.arguments)
        changed = result_of(call_node(cluster.actor(report.node_id), "changed_arguments", given))
        if isinstance(changed, Exception):
            log.debug("could not compare the arguments of %r: %s", cluster.name, changed)
        elif changed:
            log.warning("%s", ignored_arguments_warning(object_name_of(cluster.name), changed))


def _should_compare(found: Found, options: StartOptions) -> bool:
    """Return False for a group that has just got the caller's class, or that is to keep the class of its backup."""
    if options.restore_from or options.backup_class:
        return options.upgrade is not False
    return found.origin is not Origin.NEW


def _edits_to_apply(
    cluster: Cluster, before: Found, options: StartOptions, may_upgrade: bool
) -> tuple[NodeReport, list[str]]:
    """Return a report of the group's class, and the edits that call for an upgrade. Warn about any other edits."""
    name, stuck = options.cls.__name__, before.stuck
    report = newest_class_report(cluster.quick_reports()) if stuck else cluster.leader_report(seconds_left())[0]
    is_other = report.machine != name and not options.upgrade
    founding = options.spec_template.machine
    strict = may_upgrade and not stuck  # the repair of a stuck group needs a handle, even if its nodes hang
    changed = [] if is_other else code_differences(cluster, report.node_id, options.cls, founding, strict=strict)
    if may_upgrade and not (changed or is_other):
        changed = stored_class_differences(cluster, report.node_id, options.cls)
    if stuck and not (may_upgrade and changed):
        log.error(f"{cluster.name!r} is running but unavailable: {stuck}")
    if is_other:
        log.warning(
            f"{cluster.name!r} keeps running its class {report.machine} (version {report.version}), not {name}: to "
            f"switch, call handle.cluster.upgrade({name})"
        )
    elif changed and not may_upgrade:
        log.warning(
            f"{cluster.name!r} keeps running its stored code for {name} (version {report.version}), which differs "
            f"from yours (edited: {_format_edits(changed)}): to use yours, call handle.cluster.upgrade({name}) or "
            "start(..., upgrade=True)"
        )
    return report, changed if may_upgrade else []


def _format_edits(changed: Sequence[str]) -> str:
    hidden = len(changed) - MAX_CHANGED_NAMES_SHOWN
    return ", ".join(changed[:MAX_CHANGED_NAMES_SHOWN]) + (f" and {hidden} more" if hidden > 0 else "")


def _log_upgrade(name: str, cls: type, version: int, changed: Sequence[str]) -> None:
    log.warning(
        f"{name!r} now runs the edited code of {cls.__name__} (version {version}; edited: {_format_edits(changed)}). "
        "Commands that were already applied are not affected"
    )


def _shut_down_again_error(error: UpgradeFailed) -> UpgradeFailed:
    end = "\n" if "\n" in str(error) else ". "  # the message may end with code to paste
    return UpgradeFailed(
        f"{error}{end}The group was shut down again: start(..., upgrade=False) resumes it with the old code"
    )
