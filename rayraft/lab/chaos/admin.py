"""Admin operations that start, change and read the object of a chaos run, whether or not it is sharded.

Each operation runs in its own Ray driver on one of the machines.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import rayraft
from rayraft.errors import CommandTimeout, MembershipRefused, RayraftError, StateDiverged
from rayraft.lab.chaos.bulk import BULK_PREFIX, damaged_blocks, load_blocks
from rayraft.lab.chaos.disk_store import DISK_STORE_CLASS_VERSIONS
from rayraft.lab.chaos.machines import wait_for
from rayraft.lab.chaos.store import STORE_CLASS_VERSIONS
from rayraft.ray.cluster import Cluster, find_cluster
from rayraft.ray.names import list_groups, shard_number_of, shard_numbers_in
from rayraft.ray.placement import PlacementLike
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeReport
from rayraft.ray.spread.cluster import ShardedCluster, groups_of

OBJECT_NAME: Final = "chaos"
RESHARD_TIMEOUT_SECONDS: Final = 200.0


def _find_cluster() -> Cluster | ShardedCluster:
    return ShardedCluster(OBJECT_NAME) if shard_numbers_in(list_groups(), OBJECT_NAME) else find_cluster(OBJECT_NAME)


def _groups() -> list[Cluster]:
    running = list_groups()
    return [find_cluster(name, running) for name in groups_of(OBJECT_NAME, running)]


def start_group(
    placement: PlacementLike, nodes: int, shards: int | None, data: Path, settings: Settings, on_disk: bool = False
) -> None:
    rayraft.start(
        (DISK_STORE_CLASS_VERSIONS if on_disk else STORE_CLASS_VERSIONS)[0],
        name=OBJECT_NAME,
        nodes=nodes,
        shards=shards,
        data_dir=data,
        placement=placement,
        settings=settings,
        start_timeout_s=300,
    ).close()


def load_bulk_data() -> None:
    with rayraft.connect(OBJECT_NAME, timeout_s=60) as handle:
        load_blocks(handle)


# --- operations on one group ------------------------------------------------------------------------------------------


def replace_member(group: str, node: int, machine: str) -> int:
    """Replace ``node`` with a new node on the same machine, and return the new ID."""
    return find_cluster(group).replace_node(node, machine=machine, timeout_s=100)


def replace_if_member(group: str, node: int, machine: str) -> None:
    """Replace ``node`` if it is still a member. This completes a replacement that was interrupted."""
    if node in find_cluster(group).configuration().members():
        replace_member(group, node, machine)


def rescale(group: str, nodes: Sequence[tuple[int, str]]) -> None:
    """Remove the given (node, machine) pairs, then add a new node on each of those machines."""
    cluster = find_cluster(group)
    for node, _ in nodes:
        cluster.remove_node(node)
    for _, machine in nodes:
        cluster.add_node(machine=machine)


def transfer_leadership(group: str, to: int) -> None:
    find_cluster(group).transfer_leadership(to, timeout_s=60)


# --- operations on the whole object -----------------------------------------------------------------------------------


def scale_to(nodes: int) -> None:
    _find_cluster().scale(nodes, timeout_s=200)


def restart_nodes() -> None:
    _find_cluster().restart_nodes(timeout_s=200)


def upgrade_class(on_disk: bool = False) -> str:
    """Switch the replicated object to the other of its two class versions, and return the class name and version."""
    reports = [report for group in _groups() for report in group.reports().values() if isinstance(report, NodeReport)]
    versions = DISK_STORE_CLASS_VERSIONS if on_disk else STORE_CLASS_VERSIONS
    other = versions[(max(report.version for report in reports) + 1) % len(versions)]
    return f"{other.__name__}, version {_find_cluster().upgrade(other)}"


def reshard(shards: int) -> None:
    """Reshard the object to ``shards`` shards, retrying if a fault interrupts the operation."""
    deadline = time.monotonic() + RESHARD_TIMEOUT_SECONDS
    while True:
        try:
            return ShardedCluster(OBJECT_NAME).reshard(shards, timeout_s=deadline - time.monotonic())
        except RayraftError:
            if time.monotonic() > deadline:
                raise
            time.sleep(1.0)


def rebalance() -> int:
    return ShardedCluster(OBJECT_NAME).rebalance(timeout_s=RESHARD_TIMEOUT_SECONDS)


def wait_until_no_leftovers() -> None:
    """Wait until every node of every group is a voter, with no learners or extra actors. Raise BedError on timeout."""

    def tidy() -> bool:
        clusters = _groups()
        memberships = [(cluster.configuration(), sorted(cluster.nodes)) for cluster in clusters]
        return not any(each.learners or nodes != sorted(each.voters) for each, nodes in memberships)

    wait_for(tidy, 100.0, "an interrupted operation left learners or extra nodes behind", every_s=0.5)


def digests() -> dict[int, dict[int, tuple[int, str]]]:
    """Return (applied index, state digest) by shard and node. The clients must have stopped."""
    by_shard = {}
    for group in _groups():
        with contextlib.suppress(StateDiverged, CommandTimeout):  # the digests reveal any mismatch
            group.wait_until_equal(60)
        by_shard[shard_number_of(group.name)] = group.digests()
    return by_shard


def read_final_state() -> dict[str, Any]:
    """Return all items except the bulk data."""
    with rayraft.connect(OBJECT_NAME, timeout_s=60) as handle:
        return dict(handle.scan_range(end=BULK_PREFIX))


def _try_transfer(cluster: Cluster, node: int) -> bool:
    """A transfer is refused if its target is busy for an election timeout, as it may be just after a fault."""
    try:
        cluster.transfer_leadership(node, timeout_s=60)
    except MembershipRefused:
        return False
    return True


def find_damaged_blocks() -> list[str]:
    """Read all bulk data from every node's own disk, and return the damaged blocks. The clients must have stopped."""
    cluster, damaged = find_cluster(OBJECT_NAME), []
    with rayraft.connect(OBJECT_NAME, timeout_s=60) as handle:
        for node in sorted(cluster.configuration().voters):
            wait_for(partial(_try_transfer, cluster, node), 60.0, f"node {node} did not become the leader")
            damaged += [f"{block} is damaged on node {node}" for block in damaged_blocks(handle)]
    return damaged
