"""Commands that repair an unavailable group: `retry`, `skip` and `recover`."""

from pathlib import Path
from typing import Annotated

import typer

from rayraft.cli.common import (
    HELP_PANEL_REPAIR,
    GroupNameArgument,
    RayAddressOption,
    ReplayCheckOption,
    SkipConfirmationFlag,
    argument,
    command,
    echo,
    flag,
    stdout_console,
)
from rayraft.errors import BadConfiguration, NoSuchGroup, RayraftError
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.poison_commands import retry_command, skip_command, stuck_command
from rayraft.ray.admin.refused_replay import retry_replay
from rayraft.ray.discovery.names import is_shard
from rayraft.ray.process.directory_lease import holding_leases
from rayraft.ray.reports import nodes_in_slow_command
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.object_cluster import find_groups, find_only_group
from rayraft.sharding.layout import SHARD_DIRECTORY_PREFIX
from rayraft.storage.guards.identity import IDENTITY_FILE
from rayraft.storage.recovery import plan_recovery
from rayraft.storage.recovery import recover as run_recovery
from rayraft.util.console import plain


@command(HELP_PANEL_REPAIR)
def retry(name: GroupNameArgument, address: RayAddressOption = None, replay_check: ReplayCheckOption = None) -> None:
    """Retry the command that a group is stuck on, or a replay that it refuses.

    A group is stuck when a poison command has crashed every node; `rayraft status` shows the command. Use this after
    fixing the cause of the crash, such as a library or a machine. To fix your class, use `rayraft upgrade`.

    If all running nodes refuse to replay their log, this restarts them. Use it after installing the old packages again,
    or with --replay-check, which then applies until the group is shut down.
    """
    with ray_session(address, local=False):
        if retry_replay(name, None if replay_check is None else replay_check.level):
            echo(f"{name} replayed its log and is available again")
            return
        stuck = retry_command(_stuck_group(name))
    echo(f"{name} applied {stuck.command} and is available again")


def _stuck_group(name: str) -> Cluster:
    """Return the only group of ``name``. Among several shards, the user names the one that is stuck."""
    try:
        return find_only_group(name)
    except NoSuchGroup:
        if any(stuck_command(group.status()) for group in find_groups(name)):
            raise
    raise RayraftError(f"no shard of {name!r} is stuck on a command or refuses a replay: see `rayraft status {name}`")


@command(HELP_PANEL_REPAIR)
def skip(
    name: GroupNameArgument,
    ignore_unreachable: Annotated[
        bool,
        flag(
            "--ignore-unreachable",
            help="Skip the command even if some nodes are unreachable. If one of them has applied it, its effect is "
            "undone.",
        ),
    ] = False,
    allow_acknowledged: Annotated[
        bool,
        flag(
            "--allow-acknowledged",
            help="Skip the command even if a node has applied it before, so it may have been acknowledged to its "
            "caller.",
        ),
    ] = False,
    yes: SkipConfirmationFlag = False,
    address: RayAddressOption = None,
) -> None:
    """Skip the command that a group is stuck on.

    A group is stuck when a poison command has crashed every node; `rayraft status` shows the command. Skipping is
    permanent: the command has no effect on any node, and its caller gets an error saying so. Asks for confirmation.

    This also removes a command that never returns, by killing the processes that run it.
    """
    with ray_session(address, local=False):
        cluster = find_only_group(name)
        reports = cluster.status()
        stuck = stuck_command(reports)
        occupied = nodes_in_slow_command(reports)
        if (stuck is not None or occupied) and not yes:
            if stuck is None:
                echo(f"node {occupied[0]}: {reports[occupied[0]]}")
            echo(f"{stuck.command if stuck else 'That command'} will be skipped permanently on every node.")
            if not typer.confirm("Skip it?"):
                raise typer.Exit(1)
        stuck = skip_command(cluster, ignore_unreachable=ignore_unreachable, allow_acknowledged=allow_acknowledged)
    echo(f"{name} skipped {stuck.command} and is available again")


@command(HELP_PANEL_REPAIR)
def recover(
    directories: Annotated[
        list[Path],
        argument(
            "DIR",
            "All surviving data directories from all machines: either the group's data_dir (containing node-1, "
            "node-2, etc.) or individual node directories. Recover one shard at a time.",
        ),
    ],
    yes: SkipConfirmationFlag = False,
) -> None:
    """Recover a group that has permanently lost a majority of its disks.

    This is a last resort: commands stored only on the lost disks are lost. Prints what will be kept and what may be
    lost, and asks for confirmation before changing anything. All nodes of the group must be stopped. Afterward, start
    the group with rayraft.start as shown in the output. A damaged disk, such as a file-by-file copy of a running node,
    is used as far as it is intact.

    Pass all surviving disks in a single invocation. Mount the disks of other machines here, or copy them here and copy
    them back afterward. Running this command once per machine creates separate groups that can never be merged.
    """
    nodes = [node for directory in directories for node in _node_directories(directory)]
    if shards := _list_shards(directories):
        echo(f"This covers only shard 0. Run this command separately for each other shard: {shards}")
    with holding_leases(nodes) as ensure_valid:
        plan = plan_recovery(nodes)
        for directory, reason in plan.unreadable_directories.items():
            stdout_console.print(plain("unusable:", "yellow"), plain(f"{directory}: {reason}"))
        echo(plan.explain())
        if not yes and not typer.confirm("Continue?"):
            raise typer.Exit(1)
        ensure_valid()  # the process may have been suspended at the prompt
        run_recovery(plan)
    group = plan.most_advanced_survivor.identity.group
    if is_shard(group) and not group.endswith("#0"):  # ``nodes`` describes only the first shard
        echo("Done. Start the object with rayraft.start, then scale it up with `rayraft scale`.")
        return
    voters = len(plan.configuration.voters)
    echo(f"Done. Start the group with rayraft.start(..., nodes={voters}), then scale it up with `rayraft scale`.")


def _list_shards(directories: list[Path]) -> str:
    return ", ".join(str(path) for each in directories for path in sorted(each.glob(f"{SHARD_DIRECTORY_PREFIX}*")))


def _node_directories(directory: Path) -> list[Path]:
    if (directory / IDENTITY_FILE).exists():
        return [directory]
    directories = sorted(directory.glob("node-*"))
    if not directories and (shards := _list_shards([directory])):
        raise BadConfiguration(f"{directory} holds a sharded object. Recover one shard at a time: {shards}")
    if not directories:
        raise BadConfiguration(f"{directory} is not a data directory: it does not contain node-1, node-2, etc.")
    return directories
