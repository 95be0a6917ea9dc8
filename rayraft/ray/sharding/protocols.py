"""Tell whether a shard may be sent commands that earlier releases do not know."""

from __future__ import annotations

from collections.abc import Iterable

from rayraft.ray.admin.actors import map_concurrently
from rayraft.ray.admin.deadlines import seconds_left
from rayraft.ray.admin.group import GroupActors, serving_leader
from rayraft.ray.admin.poison_commands import is_stuck
from rayraft.ray.reports import received_reports, status_with_newest_log
from rayraft.ray.wire import MANIFEST_PROTOCOL


def supports_manifest(groups: Iterable[GroupActors]) -> bool:
    """Execute `SupportsManifest`. A member that does not respond may run an earlier release, and would diverge."""
    return all(map_concurrently(_all_members_support_manifest, groups))


def _all_members_support_manifest(group: GroupActors) -> bool:
    group.refresh()
    reports = group.status()
    status = status_with_newest_log(reports) if is_stuck(reports) else serving_leader(reports)
    status = status or group.leader_report(seconds_left())[1]
    current = {node for node, report in received_reports(reports).items() if report.protocol >= MANIFEST_PROTOCOL}
    return current.issuperset(status.configuration.members())
