"""The `backup`, `backup-info` and `restore` commands."""

import datetime
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from rayraft.archive.options import Archive
from rayraft.archive.restore_time import parse_restore_time
from rayraft.archive.restoring import format_time
from rayraft.archive.urls import url_or_path
from rayraft.cli.common import (
    HELP_PANEL_BACKUP,
    GroupNameArgument,
    JsonFlag,
    NodeCountOption,
    RayAddressOption,
    ReplayCheckOption,
    add_cwd_to_path,
    argument,
    command,
    echo,
    find_class,
    flag,
    option,
    print_json,
    stdout_console,
)
from rayraft.client.handle import Handle
from rayraft.ray.admin.backup_urls import local_backup
from rayraft.ray.admin.cluster import Found
from rayraft.ray.session import ray_session
from rayraft.ray.settings import Settings
from rayraft.ray.sharding.backups import backup_files, verify_complete
from rayraft.ray.sharding.object_cluster import find_object
from rayraft.ray.startup.restore import restore as restore_group
from rayraft.sharding.handle import ShardedHandle
from rayraft.storage.backup import BackupHeader, verify_backup
from rayraft.util.console import format_size, plain
from rayraft.util.text import counted

BackupFileArgument = Annotated[
    str, argument("FILE", "Path of the backup on this machine, or an s3://, gs:// or az:// URL.")
]


@command(HELP_PANEL_BACKUP)
def backup(
    name: GroupNameArgument,
    file: BackupFileArgument,
    address: RayAddressOption = None,
    timeout: Annotated[float, option("SECONDS", "Timeout for the whole backup.", min=1.0)] = 3600.0,
    as_json: JsonFlag = False,
) -> None:
    """Back up a running group to a file or to object storage.

    The group keeps serving. The backup contains every command acknowledged before it started. An existing backup is
    replaced only once the new one is complete, and any other file is refused. Prints the same summary as
    `rayraft backup-info`. A sharded object is backed up to a directory or prefix with one file per shard.
    """
    target = url_or_path(file)
    with ray_session(address, local=False):
        taken = find_object(name).backup(file, timeout=timeout)
    if isinstance(taken, BackupHeader):
        headers = {str(target): taken}
    else:
        files = [_join(target, each.name) for each in backup_files(Path(), len(taken))]
        headers = dict(zip(files, taken.values(), strict=True))
    for into, header in headers.items():
        _print_summary(into, header, as_json)


@command(HELP_PANEL_BACKUP, "backup-info", "0 if the backup is intact, 1 if it is corrupt or unreadable.")
def backup_info(file: BackupFileArgument, as_json: JsonFlag = False) -> None:
    """Verify a backup and show its metadata.

    Reads the whole file and verifies its checksums. Does not run any code from the file or need a Ray cluster.
    """
    source = url_or_path(file)
    with local_backup(source) as path:
        if path.is_dir():
            headers = {_join(source, each.name): header for each, header in verify_complete(path).items()}
        else:
            headers = {str(source): verify_backup(path)}
    for each, header in headers.items():
        _print_summary(each, header, as_json)


@command(HELP_PANEL_BACKUP)
def restore(
    file: Annotated[
        str, argument("FILE", "A backup or an archive: a path on this machine, or an s3://, gs:// or az:// URL.")
    ],
    name: Annotated[str, option("NAME", "Name of the new group.")],
    data_dir: Annotated[
        Path,
        option(
            "DIR",
            "Data directory for the nodes, with the same path on every machine. Its subdirectories node-1, "
            "node-2, etc. must be missing or empty.",
        ),
    ],
    machine: Annotated[
        str | None,
        option(
            "MODULE:CLASS",
            "Class to upgrade the restored object to, such as shop.state:Shop. Default: keep the stored class.",
            "--class",
        ),
    ] = None,
    shards: Annotated[int | None, option("N", "Number of shards. Default: same as in the backup.", min=1)] = None,
    nodes: NodeCountOption = 3,
    allow_colocated: Annotated[
        bool,
        flag(
            "--allow-colocated",
            help="Let nodes share a machine if there are fewer machines than nodes. A single machine failure can "
            "then take the group down.",
        ),
    ] = False,
    allow_ephemeral: Annotated[
        bool,
        flag(
            "--allow-ephemeral",
            help="Restore without an archive to storage that will be deleted, such as an emptyDir volume or the disk "
            "of an autoscaled worker.",
        ),
    ] = False,
    address: RayAddressOption = None,
    at: Annotated[
        str | None,
        option(
            "TIME",
            'Restore an archive to this time, such as "2026-12-24 09:00" (local time), "2026-12-24 09:00:30 UTC" '
            "or a Unix time. Default: the latest state.",
        ),
    ] = None,
    archive: Annotated[
        str | None, option("URL", "Archive the new group to this location, which must be unused.")
    ] = None,
    retention_days: Annotated[
        float | None, option("DAYS", "How much history the new archive keeps. Default: 7.")
    ] = None,
    replay_check: ReplayCheckOption = None,
) -> None:
    """Start a new group from a backup or an archive.

    Only restore data that you trust: it contains the class, and loading it runs code. The current directory is added to
    the module search path. The group keeps running in the Ray cluster after this command exits.

    Restoring an archive does not affect the archive or the group that writes to it. `rayraft archive info` shows which
    times can be restored. Workflow runs and schedules are paused until `rayraft flows resume`.
    """
    restore_at = None if at is None else parse_restore_time(at)
    new_archive = _new_archive(archive, retention_days)
    add_cwd_to_path()
    with ray_session(address, local=False, starts_actors=True):
        cls = None if machine is None else find_class(machine)
        handle = restore_group(
            file,
            cls,
            name=name,
            shards=shards,
            nodes=nodes,
            data_dir=data_dir,
            allow_colocated=allow_colocated,
            allow_ephemeral=allow_ephemeral,
            at=restore_at,
            archive=new_archive,
            settings=None if replay_check is None else Settings(replay_check=replay_check.level),
        )
        groups = len(handle.cluster.numbers) if isinstance(handle, ShardedHandle) else 1
        found = handle.cluster.found
        Handle.close(handle)
    size = counted(nodes, "node") if groups == 1 else f"{groups} shards of {counted(nodes, 'node')} each"
    echo(f"{name} is running with {size}, restored from {file}{_restored_until(found, restore_at)}")
    if new_archive is not None:
        echo(f"{name} archives to {new_archive.url}")


def _new_archive(url: str | None, retention_days: float | None) -> Archive | None:
    if url is None:
        if retention_days is not None:
            raise typer.BadParameter("--retention-days applies to the new group's archive, so it requires --archive")
        return None
    return Archive(url) if retention_days is None else Archive(url, retention_days)


def _restored_until(found: Found | Mapping[int, Found] | None, requested: float | None) -> str:
    """Describe the time that an archive was restored to, shard by shard, or return "" for a backup."""

    def describe(group: Found | None) -> str:
        if group is None or (reached := group.restored_until) is None:
            return ""
        if requested is None or reached >= requested:
            return f" as of {format_time(reached)}"
        return f" as of {format_time(reached)}, where the archive ends (requested: {format_time(requested)})"

    if not isinstance(found, Mapping):
        return describe(found)
    return "".join(f"\n  shard {number}{text}" for number, group in found.items() if (text := describe(group)))


def _join(directory: str | Path, name: str) -> str:
    return str(directory / name) if isinstance(directory, Path) else f"{directory}/{name}"


def _print_summary(file: str, header: BackupHeader, as_json: bool) -> None:
    summary: dict[str, Any] = {
        "file": file,
        "group": header.group,
        "cluster id": header.cluster_id,
        "index": header.index,
        "term": header.term,
        "taken at": datetime.datetime.fromtimestamp(header.taken_at).astimezone().isoformat(timespec="seconds"),
        "class": header.machine_name,
        "rayraft": header.rayraft,
        "bytes": header.snapshot_bytes,
    }
    if as_json:
        print_json(summary)
        return
    summary["bytes"] = format_size(header.snapshot_bytes)
    for label, value in summary.items():
        stdout_console.print(plain(f"{label:>10} ", "dim"), plain(str(value)))
    stdout_console.print("[green]The backup is intact: all checksums match.[/]")
