"""The `archive info`, `archive verify` and `archive flush` commands."""

import math
import time
from typing import Annotated

import msgspec
import typer
from rich.text import Text

from rayraft.archive.inspection import (
    ArchiveInfo,
    DamagedArchiveInfo,
    WriterState,
    describe_archive,
    describe_damaged_archive,
    find_chains,
)
from rayraft.archive.options import SECONDS_PER_DAY
from rayraft.archive.restoring import format_time
from rayraft.archive.verification import ArchiveVerdict, verify_archive
from rayraft.cli.common import (
    HELP_PANEL_BACKUP,
    GroupNameArgument,
    JsonFlag,
    RayAddressOption,
    argument,
    command,
    echo,
    fail,
    option,
    print_json,
    stdout_console,
    subcommands,
)
from rayraft.errors import DamagedArchive
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.object_cluster import find_object
from rayraft.util.console import format_size
from rayraft.util.text import counted

archive_app = subcommands("archive", HELP_PANEL_BACKUP, "Inspect, verify and flush a continuous archive.")
ArchiveUrlArgument = Annotated[
    str, argument("URL", "Location of the archive: an s3://, gs:// or az:// URL, or a directory.")
]
RETENTION_UNITS = (("day", SECONDS_PER_DAY), ("hour", 3600), ("second", 1))
WRITER_DESCRIPTIONS = {
    WriterState.LIVE: "appears to be live",
    WriterState.RELEASED: "shut down and released the archive",
    WriterState.RETIRED: "has switched to another archive, or switched archiving off",
    WriterState.EXPIRED: "appears to have crashed or lost access to the store",
}


@command(None, "info", "0 on success, 1 if the archive is missing or unreadable, 2 on a usage error.", archive_app)
def info(url: ArchiveUrlArgument, as_json: JsonFlag = False) -> None:
    """Show what an archive contains and which times it can restore.

    Reads only a few headers, so it does not detect most damage: use `rayraft archive verify` for that. Does not run any
    code from the archive or need a Ray cluster. A sharded object has one section per shard.
    """
    infos, damaged = [], []
    for chain in find_chains(url):
        try:
            infos.append(describe_archive(chain, time.time()))
        except DamagedArchive as error:
            damaged.append(describe_damaged_archive(chain, error))
    if as_json:
        print_json(msgspec.to_builtins({"archives": infos, "damaged": damaged}))
    else:
        for number, rows in enumerate([*map(_info_rows, infos), *map(_damage_rows, damaged)]):
            if number:
                stdout_console.print()
            for label, value in rows:
                stdout_console.print(Text.assemble((f"{label:>10}", "dim"), "  ", value))
    if damaged:
        fail(f"{damaged[0].error}. `rayraft archive verify` lists all damage")


@command(
    None, "verify", "0 if the archive is intact, 1 if it is damaged or unreadable, 2 on a usage error.", archive_app
)
def verify(url: ArchiveUrlArgument, as_json: JsonFlag = False) -> None:
    """Read a whole archive and list every damaged or missing object.

    Verifies the checksums of all retained records and snapshots, and that the log has no holes. Does not run any code
    from the archive or need a Ray cluster. The group can keep running.
    """
    verdicts = []
    for chain in find_chains(url):
        verdicts.append(verify_archive(chain))
        if not as_json:
            _print_verdict(verdicts[-1])
    damaged, is_restorable = sum(len(each.damage) for each in verdicts), all(v.latest_restorable for v in verdicts)
    if as_json:
        archives = msgspec.to_builtins(verdicts)
        print_json({"intact": not damaged, "latest_restorable": is_restorable, "archives": archives})
    elif damaged:
        fail(
            f"the archive has {counted(damaged, 'damaged or missing object')}. Recover "
            f"{'it' if damaged == 1 else 'them'} from the store's versioning or a copy"
        )
    elif is_restorable:
        stdout_console.print("[green]The archive is intact: all checksums match.[/]")
    if damaged or not is_restorable:
        raise typer.Exit(1)


@command(None, "flush", group=archive_app)
def flush(
    name: GroupNameArgument,
    timeout: Annotated[float, option("SECONDS", "How long to wait for the upload.", min=1.0)] = 60.0,
    address: RayAddressOption = None,
) -> None:
    """Wait until a running group has archived all acknowledged commands.

    Run this before you delete a cluster without shutting its groups down.
    """
    with ray_session(address, local=False):
        cluster = find_object(name)
        started = time.time()
        cluster.flush_archive(timeout)
    echo(f"{name} has archived every command acknowledged before {format_time(started)}")


def _info_rows(info: ArchiveInfo) -> list[tuple[str, str]]:
    rows = [
        ("archive", info.url),
        ("group", info.group),
        ("class", f"{info.class_name} (version {info.class_version})"),
        ("epoch", str(info.epoch)),
    ]
    if info.restorable_from is None or info.restorable_until is None or info.snapshot_index is None:
        rows.append(("restorable", "nothing: the first snapshot has not been uploaded"))
    else:
        # The start is rounded up, so that `restore --at` accepts it.
        start = min(math.ceil(info.restorable_from), info.restorable_until)
        snapshot = f"at index {info.snapshot_index:,}, {format_size(info.snapshot_bytes)}"
        records = counted(info.records_since_snapshot, "record")
        rows += [
            ("restorable", f"{format_time(start)} to {format_time(info.restorable_until)}"),
            *(("except", f"{format_time(low)} to {format_time(math.ceil(high))}") for low, high in info.gaps),
            ("snapshot", snapshot if info.snapshot_index else "none yet; the log starts from the initial object"),
            ("log", f"up to index {info.last_index:,}; a restore replays {records}"),
        ]
    unit, seconds = next((each for each in RETENTION_UNITS if info.retention_s >= each[1]), RETENTION_UNITS[-1])
    amount = f"{info.retention_s / seconds:g}"
    return [
        *rows,
        ("retention", f"{amount} {unit}{'s' * (amount != '1')}" if info.retention_s else "not recorded yet"),
        ("writer", WRITER_DESCRIPTIONS[info.writer]),
        ("last write", format_time(info.last_write)),
    ]


def _damage_rows(info: DamagedArchiveInfo) -> list[tuple[str, str]]:
    if info.group is None or info.newest_intact_time is None:
        return [("archive", info.url), ("damaged", "no record is readable")]
    newest = f"the newest readable record is from {format_time(info.newest_intact_time)}"
    return [("archive", info.url), ("group", info.group), ("damaged", newest)]


def _print_verdict(verdict: ArchiveVerdict) -> None:
    checked = f"{counted(verdict.records, 'record')} and {counted(verdict.snapshots, 'snapshot')}"
    stdout_console.print(Text(f"{verdict.url}: checked {checked} ({format_size(verdict.bytes_read)})"))
    for each in verdict.damage:
        needed = " (needed for the latest state)" if each.affects_latest else ""
        stdout_console.print(Text.assemble("  ", (each.name, "red"), f" {each.problem}{needed}"))
    if verdict.latest_restorable and verdict.latest_time is not None:
        stdout_console.print(f"  The latest state, as of {format_time(verdict.latest_time)}, can be restored.")
    elif any(each.affects_latest for each in verdict.damage):
        stdout_console.print("  [red]The latest state cannot be restored.[/]")
    else:
        stdout_console.print("  [red]Nothing can be restored: the first snapshot has not been uploaded.[/]")
