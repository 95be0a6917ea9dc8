"""The `backup`, `backup-info` and `restore` commands."""

from __future__ import annotations

import datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.markup import escape

from rayraft.archive.urls import url_or_path
from rayraft.cli.common import (
    HELP_PANEL_BACKUP,
    GroupNameArgument,
    JsonFlag,
    NodeCountOption,
    RayAddressOption,
    add_cwd_to_path,
    command,
    find_class,
    flag,
    plural,
    print_json,
    stdout_console,
)
from rayraft.console import format_size
from rayraft.ray.cluster import find_cluster
from rayraft.ray.operate.backup import local_backup, take_backup
from rayraft.ray.restore import restore as restore_group
from rayraft.ray.session import ray_session
from rayraft.ray.spread.backups import backup_files, verify_complete
from rayraft.ray.spread.cluster import ShardedCluster, groups_of
from rayraft.spread.handle import ShardedHandle
from rayraft.storage.backup import BackupHeader, verify_backup

BackupFileArgument = Annotated[
    str, typer.Argument(metavar="FILE", help="Path of the backup on this machine, or an s3://, gs:// or az:// URL.")
]


@command(HELP_PANEL_BACKUP)
def backup(
    name: GroupNameArgument,
    file: BackupFileArgument,
    address: RayAddressOption = None,
    timeout: Annotated[float, typer.Option(metavar="SECONDS", help="Timeout for the whole backup.", min=1.0)] = 3600.0,
    as_json: JsonFlag = False,
) -> None:
    """Back up a running group to a file or to object storage.

    The group keeps serving. The backup contains every command acknowledged before it started. An existing file is
    replaced only once the new one is complete. Prints the same summary as `rayraft backup-info`. A sharded object is
    backed up to a directory or prefix with one file per shard.
    """
    target = url_or_path(file)
    with ray_session(address, local=False):
        if groups_of(name) == [name]:
            headers = {str(target): take_backup(find_cluster(name), file, timeout_s=timeout)}
        else:
            taken = ShardedCluster(name).backup(file, timeout_s=timeout)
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
    file: BackupFileArgument,
    name: Annotated[str, typer.Option(metavar="NAME", help="Name of the new group.")],
    data_dir: Annotated[
        Path,
        typer.Option(
            metavar="DIR",
            help="Data directory for the nodes, with the same path on every machine. Its subdirectories node-1, "
            "node-2, etc. must be missing or empty.",
        ),
    ],
    machine: Annotated[
        str | None,
        typer.Option(
            "--class",
            metavar="MODULE:CLASS",
            help="Class of the object, such as shop.state:Shop. Default: the class in the backup. Use this option if "
            "that class cannot be loaded here.",
        ),
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of shards. With 1, the object is a single shard that can be resharded later. Default: same "
            "as in the backup.",
            min=1,
        ),
    ] = None,
    nodes: NodeCountOption = 3,
    allow_colocated: Annotated[
        bool,
        flag(
            "--allow-colocated",
            help="Let nodes share a machine if there are fewer machines than nodes. A single machine failure can "
            "then take the group down.",
        ),
    ] = False,
    address: RayAddressOption = None,
) -> None:
    """Start a new group from a backup.

    Only restore files that you trust: the backup contains the class, and loading it runs code. The current directory is
    added to the module search path. The group keeps running in the Ray cluster after this command exits.
    """
    add_cwd_to_path()
    with ray_session(address, local=False):
        cls = None if machine is None else find_class(machine)
        handle = restore_group(
            file, cls, name=name, shards=shards, nodes=nodes, data_dir=data_dir, allow_colocated=allow_colocated
        )
        groups = len(handle.cluster.numbers) if isinstance(handle, ShardedHandle) else 1
        handle.close()
    size = plural(nodes, "node") if groups == 1 else f"{groups} shards of {plural(nodes, 'node')} each"
    typer.echo(f"{name} is running with {size}, restored from {file}")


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
        stdout_console.print(f"[dim]{label:>10}[/]  {escape(str(value))}")
    stdout_console.print("[green]The backup is intact: all checksums match.[/]")
