"""Tracks which machine each node of a running group is on, from node reports and the Ray cluster's record."""

import logging
from collections.abc import Mapping

from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import gather, result_of
from rayraft.ray.admin.group import GroupActors, cluster_id_in
from rayraft.ray.discovery.registry import GroupRecord, find_record, make_record, save_record
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import Place
from rayraft.ray.reports import Reports, node_locations, received_reports, status_with_newest_log
from rayraft.ray.spec import NodeSpec

log = logging.getLogger("rayraft")
PUBLISH_LOCATIONS_TIMEOUT_SECONDS = 2.0  # timeout for a node to store its peers' locations


def current_group_record(group: str, reports: Reports) -> GroupRecord | None:
    """Return a running group's record, or None if it is missing or belongs to an earlier group with the same name."""
    record = find_record(group)
    return record if record is not None and cluster_id_in(reports) in ("", record.cluster_id) else None


def known_locations(group: str, reports: Reports) -> dict[NodeId, Place]:
    return node_locations(received_reports(reports).values(), current_group_record(group, reports))


def publish_locations(cluster: GroupActors, places: Mapping[NodeId, Place]) -> None:
    """Store ``places``, merged with the locations already known, on every reachable node."""
    known = {**known_locations(cluster.name, cluster.quick_reports()), **places}
    gather(
        {node: cluster.actor(node).note_places.remote(known) for node in cluster.nodes},
        PUBLISH_LOCATIONS_TIMEOUT_SECONDS,
    )


def record_members(cluster: GroupActors, places: Mapping[NodeId, Place] | None = None) -> None:
    """Save the members' locations on the Ray head, from their reports and ``places``. Failures are only logged."""
    try:
        reports = cluster.quick_reports()
        newest = status_with_newest_log(reports)
        source = next((report for report in received_reports(reports).values() if report.replica is not None), None)
        if newest is None or source is None or source.identity is None:
            return
        spec = result_of(cluster.actor(source.node_id).spec.remote(), PUBLISH_LOCATIONS_TIMEOUT_SECONDS)
        if isinstance(spec, NodeSpec):
            known = {**known_locations(cluster.name, reports), **(places or {})}
            members = {node: place for node, place in known.items() if newest.configuration.has_member(node)}
            save_record(make_record(spec, cluster_id_in(reports), members, alive_machines(spec.placement.label)))
    except Exception as error:
        log.debug("could not record the members of %r: %s", cluster.name, error)
