"""Admin commands for a group: `restart`, `upgrade`, `snapshot`, `shutdown`, `start`, `destroy` and `forget`."""

import json
from pathlib import Path
from typing import Annotated, Any

import typer
import yaml

from rayraft.cli.common import (
    HELP_PANEL_ESSENTIALS,
    HELP_PANEL_OPERATIONS,
    GroupNameArgument,
    JsonFlag,
    RayAddressOption,
    SkipConfirmationFlag,
    TimeoutOption,
    argument,
    command,
    echo,
    find_class,
    flag,
    option,
    print_json,
    stdout_console,
    was_given,
)
from rayraft.cli.progress import progress_line
from rayraft.errors import BadConfiguration
from rayraft.machine.user_class import unwrap_user_class
from rayraft.ray.admin.cluster import forget as forget_object
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.admin.environments import checked_runtime_env
from rayraft.ray.discovery.registry import locate_object
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.ray.sharding.object_cluster import find_groups, find_object, shut_down_object
from rayraft.ray.startup.options import resolve_data_dir
from rayraft.ray.startup.resuming import resume
from rayraft.sharding.layout import check_group_name
from rayraft.util.console import plain
from rayraft.util.text import decode_text


@command(HELP_PANEL_OPERATIONS)
def restart(
    name: GroupNameArgument,
    allow_downtime: Annotated[
        bool,
        flag(
            "--allow-downtime",
            help="Restart a node even if the group loses its quorum meanwhile. Required for groups of one or two "
            "nodes.",
        ),
    ] = False,
    timeout: TimeoutOption = 600.0,
    address: RayAddressOption = None,
    runtime_env: Annotated[
        Path | None,
        option(
            "FILE",
            "Switch the group to this runtime environment: a YAML or JSON file, as for `ray job submit`.",
            exists=True,
            dir_okay=False,
        ),
    ] = None,
) -> None:
    """Perform a rolling restart of all nodes.

    Use this after installing a new version of rayraft or a library. Each node is restarted only after the previous one
    is back and has caught up. The leader is restarted last. Then a KeyValue, DiskKeyValue or Coordinator is upgraded to
    the installed version of its class.
    """
    environment = None if runtime_env is None else _read_runtime_env(runtime_env)
    # Pass it as the job's environment, because Ray only uploads local directories for a job.
    with ray_session(address, local=False, runtime_env=environment), progress_line() as progress:
        find_object(name).restart_nodes(
            allow_downtime=allow_downtime,
            timeout=timeout,
            on_progress=progress,
            runtime_env=None if environment is None else {},
        )
    echo(f"restarted every node of {name}")


def _read_runtime_env(path: Path) -> dict[str, Any]:
    try:
        content = _parse_json_or_yaml(decode_text(path.read_bytes(), "it"))
        environment = checked_runtime_env({} if content is None else content)
    except (yaml.YAMLError, BadConfiguration) as error:
        raise BadConfiguration(f"{path} is not a valid runtime environment: {error}") from None
    if content != {} and not any(environment.values()):
        raise BadConfiguration(
            f"{path} sets nothing, so the nodes would lose the packages and variables of their current runtime "
            "environment. To keep it, omit --runtime-env. To clear it, write {} in the file"
        )
    return environment


def _parse_json_or_yaml(text: str) -> Any:
    try:
        return json.loads(text)  # first, because YAML rejects tabs and misreads escaped surrogate pairs
    except ValueError:
        return yaml.safe_load(text)


@command(HELP_PANEL_OPERATIONS)
def upgrade(
    name: GroupNameArgument,
    machine: Annotated[
        str, argument("MODULE:CLASS", "The new class, such as shop.state:Shop. The current directory is searched too.")
    ],
    ignore_unreachable: Annotated[
        bool,
        flag(
            "--ignore-unreachable",
            help="Proceed even if some nodes are unreachable. They may be unable to load the class.",
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        flag("--dry-run", help="Only try the upgrade, and show what it would change and how the source differs."),
    ] = False,
    address: RayAddressOption = None,
) -> None:
    """Upgrade the object's class without downtime.

    The new class inherits the object's attributes, or rebuilds the object in the class method __rayraft_migrate__(cls,
    old). Every node first tries the migration on a copy of its state; if any node fails, nothing is changed. A group
    that is stuck on a command applies that command with the new class.
    """
    with ray_session(address, local=False):
        given = find_class(machine)
        result = find_object(name).upgrade(given, ignore_unreachable=ignore_unreachable, dry_run=dry_run)
    cls = unwrap_user_class(given)
    if dry_run:
        echo(f"{name} can be upgraded to {cls.__name__}. Nothing was changed\n{result}".removesuffix("\n"))
    else:
        echo(f"{name} now runs {cls.__name__} (class version {result})")


@command(HELP_PANEL_OPERATIONS, exit_codes="0 if at least one node took a snapshot, 1 if none did, 2 on a usage error.")
def snapshot(name: GroupNameArgument, address: RayAddressOption = None) -> None:
    """Take a snapshot and compact the log on every node.

    Nodes also do this automatically. Use this command to free disk space or speed up the next start. Nodes take their
    snapshots one at a time, the leader last. Prints which nodes succeeded and why any others failed.
    """
    with ray_session(address, local=False):
        clusters = {group._display_name: group for group in find_groups(name)}
        failures = [cluster.take_snapshot() for cluster in clusters.values()]
    saved = False
    for (group, cluster), failed in zip(clusters.items(), failures, strict=True):
        for node, reason in failed.items():
            stdout_console.print(
                plain(f"node {node} did not take a snapshot:", "yellow"), plain(" ".join(reason.split()))
            )
        if done := [node for node in cluster.nodes if node not in failed]:
            saved = True
            echo(f"{group}: took a snapshot on node{'s' * (len(done) > 1)} {', '.join(map(str, done))}")
    if not saved:
        raise typer.Exit(1)


@command(
    HELP_PANEL_ESSENTIALS,
    exit_codes="0 on success, 1 on failure or if the archive may be incomplete, 2 on a usage error.",
)
def shutdown(
    context: typer.Context,
    name: GroupNameArgument,
    address: RayAddressOption = None,
    timeout: Annotated[
        float,
        option(
            "SECONDS",
            "How long to wait for each step: the snapshot, the last upload and the nodes. Without this option, "
            "the snapshot has no limit while it makes progress.",
            min=1.0,
        ),
    ] = 30.0,
    as_json: JsonFlag = False,
) -> None:
    """Stop a group and keep its data on disk.

    To start the group again with all its data, run `rayraft start`, or call rayraft.start with the same name and
    data_dir.

    The nodes first take a snapshot, so that the next start replays nothing and may use other packages. If they cannot,
    the group still stops, with a warning, and "snapshot" is false in the output of --json.

    A group with an archive first uploads its last commands. If that fails, the group still stops, and the command
    reports the error. Keep the data directories in that case, because only they contain those commands.
    """
    with ray_session(address, local=False):
        has_snapshot = shut_down_object(name, timeout if was_given(context, "timeout") else None)
    if as_json:
        print_json({"name": name, "snapshot": has_snapshot})
    else:
        echo(f"{name} is shut down{'; its data directories are kept' if has_snapshot else ' without a snapshot'}")


DataDirOption = Annotated[
    str | None, option("DIR", "The group's data_dir. By default, the one that it last had in this Ray cluster.")
]


@command(HELP_PANEL_OPERATIONS)
def start(
    name: GroupNameArgument,
    data_dir: DataDirOption = None,
    address: RayAddressOption = None,
    timeout: TimeoutOption = 120.0,
) -> None:
    """Resume a stopped group from its data, with its stored class and actor options.

    It gets the settings and the placement that it last had in this Ray cluster. In another Ray cluster, pass
    --data-dir; it then gets the defaults. The packages that its class imports must be installed here and on its
    machines. To create a group, or to change its settings or runtime environment, call rayraft.start.
    """
    check_group_name(name)
    directory = None if data_dir is None else str(resolve_data_dir(data_dir))
    with ray_session(address, local=False), resume(name, directory, timeout) as handle:
        found = handle.cluster.found
    echo(f"{name}: {next(iter(found.values())).origin.value if isinstance(found, dict) else found}")


@command(HELP_PANEL_OPERATIONS, exit_codes="0 on success, 1 on failure or if you decline, 2 on a usage error.")
def destroy(
    name: GroupNameArgument,
    data_dir: DataDirOption = None,
    yes: SkipConfirmationFlag = False,
    address: RayAddressOption = None,
    timeout: TimeoutOption = 120.0,
) -> None:
    """Stop a group and delete its data on every machine.

    Asks for confirmation first. Only the group's own node directories are deleted: backups, archives and all other
    files stay. If a machine cannot be reached, the command names it and fails. Run it again once the machine is back.
    """
    check_group_name(name)
    with ray_session(address, local=False):
        directory, first = locate_object(name, None if data_dir is None else str(resolve_data_dir(data_dir)))
        if not yes and not typer.confirm(f"Delete all data of {name} in {directory}, on every machine?"):
            raise typer.Exit(1)
        with deadline(timeout):
            ShardedCluster(name, first.cluster_id if first else "")._destroy(directory)
    echo(f"{name} is stopped, and has no data left in {directory}")


@command(HELP_PANEL_OPERATIONS)
def forget(name: GroupNameArgument, address: RayAddressOption = None) -> None:
    """Forget a stopped group's data location, so that it can start empty.

    rayraft.start refuses to bootstrap a group whose data was on machines that have left the cluster. Use this command
    if that data is lost or no longer needed. No files are deleted.
    """
    with ray_session(address, local=False):
        was_known = forget_object(name)
    echo(f"forgot the data location of {name}" if was_known else f"this Ray cluster has no record of {name}")
