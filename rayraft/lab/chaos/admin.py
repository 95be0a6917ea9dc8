"""Admin operations that start, change and read the object of a chaos run, whether or not it is sharded.

They run in a Ray driver on one of the machines.
"""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from rayraft.archive.inspection import find_chains
from rayraft.archive.options import Archive
from rayraft.archive.verification import verify_archive
from rayraft.connecting import connect
from rayraft.errors import DamagedArchive, MembershipRefused, RayraftError, StateDiverged, WrongArchive
from rayraft.gateway.actor import start_detached
from rayraft.gateway.certificates import ServerCertificate
from rayraft.gateway.server import GatewayConfig
from rayraft.gateway.tokens import TokenSet, parse_tokens
from rayraft.gateway.url import DEFAULT_PORT
from rayraft.lab.chaos.bulk import BULK_PREFIX, damaged_blocks, load_blocks
from rayraft.lab.chaos.disk_store import DISK_STORE_CLASS_VERSIONS
from rayraft.lab.chaos.store import STORE_CLASS_VERSIONS
from rayraft.lab.chaos.testbed.machines import HEAD, selector, wait_for
from rayraft.ray.admin.cluster import Cluster, find_cluster
from rayraft.ray.discovery.names import list_groups, shard_number_of, shard_numbers_in
from rayraft.ray.machines.placement import PlacementLike
from rayraft.ray.settings import Settings
from rayraft.ray.sharding.cluster import ShardedCluster, groups_of
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.restore import restore
from rayraft.ray.startup.start import start
from rayraft.sharding.handle import ShardedHandle

OBJECT_NAME: Final = "chaos"
RESTORED_NAME: Final = "restored"
RESHARD_TIMEOUT_SECONDS: Final = 200.0
ARCHIVE_RETENTION_DAYS: Final = 4 / (24 * 60)  # four minutes, so that objects expire during a run


def _find_cluster() -> Cluster | ShardedCluster:
    return ShardedCluster(OBJECT_NAME) if shard_numbers_in(list_groups(), OBJECT_NAME) else find_cluster(OBJECT_NAME)


def _groups() -> list[Cluster]:
    running = list_groups()
    return [find_cluster(name, running) for name in groups_of(OBJECT_NAME, running)]


def start_group(
    placement: PlacementLike,
    nodes: int,
    shards: int | None,
    data: Path,
    settings: Settings,
    on_disk: bool,
    archive: Path | None,
) -> None:
    start(
        (DISK_STORE_CLASS_VERSIONS if on_disk else STORE_CLASS_VERSIONS)[0],
        name=OBJECT_NAME,
        nodes=nodes,
        shards=shards,
        data_dir=data,
        placement=placement,
        allow_ephemeral=True,
        upgrade=False,  # a run switches between the versions
        settings=settings,
        archive=None if archive is None else Archive(archive, retention_days=ARCHIVE_RETENTION_DAYS),
        start_timeout=300,
    ).close()


def load_bulk_data() -> None:
    with connect(OBJECT_NAME, timeout=60) as handle:
        load_blocks(handle.options(chunked=True) if isinstance(handle, ShardedHandle) else handle)


def start_gateway(host: str, token: str, certificate: Path, key: Path) -> None:
    """Do the same as ``rayraft gateway --detach``."""
    tokens = TokenSet(parse_tokens(token), None)
    start_detached(GatewayConfig(host, DEFAULT_PORT, tokens, ServerCertificate(certificate, key), allows_plain=False))


# --- operations on one group ------------------------------------------------------------------------------------------


def replace_member(group: str, node: int, machine: str) -> int:
    """Replace ``node`` with a new node on the same machine, and return the new ID."""
    return find_cluster(group).replace_node(node, machine=machine, timeout=100)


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
    find_cluster(group).transfer_leadership(to, timeout=60)


# --- operations on the whole object -----------------------------------------------------------------------------------


def scale_to(nodes: int) -> None:
    _find_cluster().scale(nodes, timeout=200)


def restart_nodes() -> None:
    _find_cluster().restart_nodes(timeout=200)


def upgrade_class(on_disk: bool = False) -> str:
    """Switch the replicated object to the other of its two class versions, and return the class name and version."""
    reports = [report for group in _groups() for report in group.status().values() if isinstance(report, NodeReport)]
    versions = DISK_STORE_CLASS_VERSIONS if on_disk else STORE_CLASS_VERSIONS
    other = versions[(max(report.version for report in reports) + 1) % len(versions)]
    return f"{other.__name__}, version {_find_cluster().upgrade(other)}"


def reshard(shards: int) -> None:
    """Reshard the object to ``shards`` shards, retrying if a fault interrupts the operation."""
    deadline = time.monotonic() + RESHARD_TIMEOUT_SECONDS
    while True:
        try:
            return ShardedCluster(OBJECT_NAME).reshard(shards, timeout=deadline - time.monotonic())
        except RayraftError:
            if time.monotonic() > deadline:
                raise
            time.sleep(1.0)


def rebalance() -> int:
    return ShardedCluster(OBJECT_NAME).rebalance(timeout=RESHARD_TIMEOUT_SECONDS)


def wait_until_no_leftovers() -> None:
    """Wait until every node of every group is a voter, with no learners or extra actors. Raise BedError on timeout."""

    def tidy() -> bool:
        clusters = _groups()
        memberships = [(cluster.configuration(), sorted(cluster.nodes)) for cluster in clusters]
        return not any(each.learners or nodes != sorted(each.voters) for each, nodes in memberships)

    wait_for(tidy, 100.0, "an interrupted operation left learners or extra nodes behind", every_s=0.5)


def digests() -> dict[int, dict[int, tuple[int, str]]]:
    """Return (applied index, state digest) by shard and node. The clients must have stopped.

    Raise CommandTimeout if the nodes do not reach the same index.
    """
    by_shard = {}
    for group in _groups():
        try:
            states = group.wait_until_equal(120)
        except StateDiverged:
            states = group.digests()
        by_shard[shard_number_of(group.name)] = states
    return by_shard


def read_final_state(name: str = OBJECT_NAME) -> dict[str, Any]:
    """Return all items except the bulk data."""
    with connect(name, timeout=60) as handle:
        return dict(handle.scan_range(end=BULK_PREFIX))


def _try_transfer(cluster: Cluster, node: int) -> bool:
    """A transfer is refused if its target is busy for an election timeout, as it may be just after a fault."""
    try:
        cluster.transfer_leadership(node, timeout=60)
    except MembershipRefused:
        return False
    return True


def find_damaged_blocks(replica: int) -> list[str]:
    """Make voter number ``replica`` of each group its leader, read all bulk data, and return the damaged blocks."""
    leaders = []
    for group in _groups():
        voters = sorted(group.configuration().voters)
        node = voters[replica % len(voters)]
        wait_for(partial(_try_transfer, group, node), 60.0, f"node {node} of {group.name} did not become the leader")
        leaders.append(f"node {node} of {group.name}")
    with connect(OBJECT_NAME, timeout=60) as handle:
        return [f"{block} is damaged on {' or '.join(leaders)}" for block in damaged_blocks(handle)]


def find_archive_damage(archive: Path) -> list[str]:
    """Do the same as ``rayraft archive verify``, and describe each damaged or missing object."""
    verdicts = map(verify_archive, find_chains(str(archive)))
    return [f"{verdict.url}/{each.name} {each.problem}" for verdict in verdicts for each in verdict.damage]


def compare_restored_copy(archive: Path, data: Path, on_disk: bool) -> list[str]:
    """Restore the archive into a new object, and describe how that differs from the original."""
    before = read_final_state()
    _find_cluster().flush_archive()
    try:
        copy = restore(
            archive,
            name=RESTORED_NAME,
            nodes=1,
            data_dir=data,
            placement=selector([HEAD]),
            allow_ephemeral=True,
            supervise=False,
            timeout=60,
        )
    except (DamagedArchive, WrongArchive) as error:
        return [f"the archive cannot be restored: {error}"]
    with copy:
        keys = differing_keys(before, read_final_state(RESTORED_NAME), read_final_state())
        return [f"{key} differs after a restore" for key in (*keys, *(damaged_blocks(copy) if on_disk else ()))]


def differing_keys(before: Mapping[str, Any], copy: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return the keys in which ``copy`` differs, except those that a timed-out command has changed in the meantime."""
    return [key for key in sorted({*before, *copy}) if before.get(key) == after.get(key) != copy.get(key)]
