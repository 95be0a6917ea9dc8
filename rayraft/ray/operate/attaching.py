"""`start` for a group that runs already."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from rayraft.errors import GroupExists, NoQuorum, NoSuchGroup, UpgradeFailed
from rayraft.machine.marks import marked_methods
from rayraft.raft.types import NodeId
from rayraft.ray.autoscaler import MachineRequest
from rayraft.ray.cluster import Cluster, Found, Origin
from rayraft.ray.names import find_supervisor
from rayraft.ray.operate.deadlines import expired, seconds_left
from rayraft.ray.operate.group import Reports, answered, founders, newest_of, running, serving_leader
from rayraft.ray.operate.places import current_record, places_of
from rayraft.ray.operate.provisioning import Shortfall
from rayraft.ray.operate.relocation import DiskFinder, relocate, stranded_nodes
from rayraft.ray.operate.repairing import wait_for_leader
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.operate.upgrades import differences
from rayraft.ray.spec import NodeReport
from rayraft.ray.survey import alive_machines, machine_in

log = logging.getLogger("rayraft")
SHOWN = 6  # at most so many parts of a class are named in a message
ATTACH_SECONDS = 2.0  # between two checks whether a group that does not serve yet still exists


def attach(options: StartOptions) -> Cluster | None:
    """Return the group of this name that runs already, as soon as it serves; None if there is none, or if it ends.

    Raises GroupExists if it is a different group, NoQuorum if it does not serve in time.
    """
    with MachineRequest() as request:
        return _attach(options, Rescue(request))


def _attach(options: StartOptions, rescue: Rescue) -> Cluster | None:
    while True:
        try:
            cluster = Cluster(options.name)
        except NoSuchGroup:
            return None
        if options.plant is not None:
            raise GroupExists(
                f"{options.name!r} runs already: a backup is restored as a new group, under a name that is free"
            )
        try:
            stuck = wait_for_leader(cluster, ATTACH_SECONDS)
        except NoQuorum as error:
            if not expired():
                rescue.attempt(cluster, cluster.reports(ATTACH_SECONDS))
                continue
            raise NoQuorum(
                f"{error}\nA group of this name runs, but does not serve. If its start was interrupted, end it with "
                f"`rayraft shutdown {options.name}` and start it again: no data is lost"
            ) from None
        reports = answered(cluster.reports())
        _check_same(cluster, reports, options)
        if find_supervisor(options.name) is None and rescue.attempt(cluster, reports):
            reports = answered(cluster.reports())
        cluster.found = Found(Origin.RUNNING, places_of(reports.values()), {}, stuck=str(stuck or ""))
        return cluster


class Rescue:
    """Does for a group whose machines were replaced what its supervisor would: it may have none."""

    def __init__(self, request: MachineRequest) -> None:
        self._request, self._finder = request, DiskFinder()

    def attempt(self, cluster: Cluster, reports: Reports) -> bool:
        """Move nodes to the machines that have their disks, and ask for more. Returns whether a node has moved."""
        record = current_record(cluster.name, reports)
        if record is None:
            return False
        rules, homes = record.template.placement, places_of(answered(reports).values(), record)
        record, up = replace(record, places={node: homes[node] for node in record.places}), alive_machines(rules.label)
        serving = running(reports)  # the supervisor alone moves nodes off draining machines
        stranded = [
            node for node in stranded_nodes(record.places, answered(reports), cluster.nodes, up) if node not in serving
        ]
        moves = self._finder.moves(record, stranded, up)
        for spec in moves.values():
            relocate(cluster, record, spec)
        down = [
            home
            for node, home in record.places.items()
            if node not in moves and not any(each.is_at(home) for each in up)
        ]
        if down and not self._request.count and serving_leader(reports) is None:
            self._request.ask(Shortfall(wanted=len(down), homes=down).selectors(rules))
        return bool(moves)


def _check_same(cluster: Cluster, reports: Mapping[NodeId, NodeReport], options: StartOptions) -> None:
    newest, first = newest_of(reports), founders(reports)
    if options.nodes not in (len(cluster.nodes), len(first)):
        raise GroupExists(
            f"a group {cluster.name!r} runs already, with {len(cluster.nodes)} nodes, not {options.nodes}: change that "
            f"with rayraft.connect({cluster.name!r}).cluster.scale({options.nodes}), or choose another name for a "
            "new group"
        )
    name = options.founding.name
    methods = {method: mark.is_command for method, mark in marked_methods(options.cls).items()}
    if newest.machine != name and newest.methods != methods and not options.upgrade:
        raise GroupExists(
            f"a group {cluster.name!r} runs already, with the class {newest.machine} (methods: "
            f"{', '.join(sorted(newest.methods))}), not {name}: choose another name, shut the group down with "
            f"rayraft.connect({cluster.name!r}).cluster.shutdown(), or upgrade it to a new version of its class with "
            f"rayraft.connect({cluster.name!r}).cluster.upgrade({name})"
        )
    for report in reports.values():
        if report.node_id in first and machine_in(options.data_dir, Path(report.directory).parent) is None:
            raise GroupExists(f"a group {cluster.name!r} runs already, in another data directory: {report.directory}")


def reconcile_code(cluster: Cluster, before: Found, options: StartOptions) -> None:
    """Upgrade a group that was founded earlier to the code that `start` was given, or warn that it runs other code.

    A group that was resumed is upgraded unless ``upgrade`` is False. One that runs already is upgraded only if it is
    True, because others use it; but also by default if it is stuck at a command, since it may be waiting for repaired
    code. Raises UpgradeFailed.
    """
    name, upgrade = options.cls.__name__, options.upgrade
    resumed, stuck = before.origin is not Origin.RUNNING, before.stuck
    found = newest_of(cluster.quick_reports()) if stuck else cluster.leader_report(seconds_left())[0]
    may_upgrade = upgrade or (upgrade is None and (resumed or bool(stuck)))
    is_other = found.machine != name and not upgrade
    changed = [] if is_other else differences(cluster, found.node_id, options.cls, options.template.machine)
    if stuck and not (may_upgrade and changed):
        log.error(f"{cluster.name!r} runs, but does not serve: {stuck}")
    parts = ", ".join(changed[:SHOWN]) + (f" and {len(changed) - SHOWN} more" if len(changed) > SHOWN else "")
    if is_other:
        log.warning(
            f"{cluster.name!r} goes on with its class {found.machine} (version {found.version}), not with {name}: to "
            f"change that, call handle.cluster.upgrade({name})"
        )
    elif changed and may_upgrade:
        try:
            version = cluster.upgrade(options.cls, without_absent=resumed and not stuck, timeout_s=seconds_left())
        except UpgradeFailed as error:
            if not resumed or newest_of(cluster.reports()).version != found.version:  # somebody else was faster
                raise
            cluster.shutdown()
            end = "\n" if "\n" in str(error) else ". "  # it may have code to paste
            raise UpgradeFailed(
                f"{error}{end}The group was shut down again: start(..., upgrade=False) resumes it with the old code"
            ) from None
        log.warning(
            f"{cluster.name!r} now runs the edited code of {name} (version {version}; edited: {parts}). What was done "
            "before stays as it was"
        )
    elif changed:
        log.warning(
            f"{cluster.name!r} goes on with the code of {name} that it has (version {found.version}), which differs "
            f"from yours (edited: {parts}): to use yours, call handle.cluster.upgrade({name}) or start(..., "
            "upgrade=True)"
        )
