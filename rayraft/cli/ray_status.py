"""The `list` command, and the part of `status` that needs Ray."""

from collections.abc import Mapping

from rayraft.cli.common import HELP_PANEL_ESSENTIALS, JsonFlag, RayAddressOption, command, echo, print_json, print_table
from rayraft.cli.durable_actors import LISTING_TIMEOUT_SECONDS, with_durable_actors
from rayraft.connecting import connect
from rayraft.errors import BadConfiguration
from rayraft.ray.admin.actors import map_concurrently
from rayraft.ray.admin.cluster import Cluster, find_cluster
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.admin.machine_lookup import locate_group, machines_labelled
from rayraft.ray.admin.machine_status import GroupOnMachines, MachineStatus, ObjectStatus
from rayraft.ray.control.policy import Supervision
from rayraft.ray.discovery.names import display_name, is_shard, list_groups
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import MACHINE_LABEL, majority_zone, zones_of
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.cluster import ShardedCluster, groups_of


@command(HELP_PANEL_ESSENTIALS, "list")
def list_(address: RayAddressOption = None, as_json: JsonFlag = False) -> None:
    """List the running groups and their nodes."""
    with ray_session(address, local=False):
        running = list_groups()
    groups = {display_name(running, group): nodes for group, nodes in running.items()}
    if as_json:
        print_json(groups)
    elif not groups:
        echo("no groups are running in this Ray cluster")
    else:
        print_table(("group", "nodes"), [(name, ", ".join(map(str, nodes))) for name, nodes in groups.items()])


def fetch_status(name: str, address: str | None) -> ObjectStatus:
    with ray_session(address, local=False):
        found = _fetch_groups(name)
        return (
            found
            if is_shard(name)
            else with_durable_actors(found, lambda: connect(name, timeout=LISTING_TIMEOUT_SECONDS))
        )


def _fetch_groups(name: str) -> ObjectStatus:
    groups = groups_of(name)
    if len(groups) > 1:
        shards = ShardedCluster(name).table().groups
        clusters = {group: find_cluster(group) for group in groups}
        statuses = {group: GroupStatus(cluster.status()) for group, cluster in clusters.items()}
        answers = dict(zip(groups, map_concurrently(Cluster.supervision, clusters.values()), strict=True))
        by_shard = {group: each for group, each in answers.items() if isinstance(each, Supervision)}
        located = {group: locate_group(clusters[group].name, statuses[group], answers[group]) for group in groups}
        machines = _machine_status(name, located, shards)
        warnings = _zone_failure_warnings(statuses) + machines.colocation_warnings()
        return ObjectStatus(name, statuses, shards, answers[groups[0]], warnings, machines, by_shard)
    cluster = find_cluster(groups[0])
    statuses = {name: GroupStatus(cluster.status())}
    warnings, supervision = _zone_failure_warnings(statuses), cluster.supervision()
    shards = 1 if is_shard(name) else cluster._shard_count
    if shards > 1:
        warnings.append(f"only the first of the {shards} shards of {name} is running")
    machines = _machine_status(name, {name: locate_group(cluster.name, statuses[name], supervision)}, shards)
    warnings += machines.colocation_warnings()
    return ObjectStatus(name, statuses, shards, supervision, warnings, machines)


def _machine_status(name: str, groups: Mapping[str, GroupOnMachines], shards: int) -> MachineStatus:
    """A shard that is not running may have data on any machine, so the answers must not claim to cover it."""
    subject = name if len(groups) >= shards else f"the running part of {name}"
    return MachineStatus(subject, groups, machines_labelled)


def _zone_failure_warnings(groups: Mapping[str, GroupStatus]) -> list[str]:
    """Return a warning for each group that would lose its quorum if a single zone failed."""
    try:
        machines = alive_machines(MACHINE_LABEL)
    except BadConfiguration as error:  # two machines have the same name
        return [str(error)]
    warnings = []
    for name, group in groups.items():
        zones = zones_of(group.voter_machines, machines)
        if zone := majority_zone(group.voter_machines, zones):
            count = sum(each == zone for each in zones.values())
            warnings.append(
                f"zone {zone} holds {count} of the {len(group.voter_machines)} voters of {name}, so losing it "
                "stops the group: move nodes to other zones with `rayraft replace NAME NODE --machine MACHINE`"
            )
    return warnings
