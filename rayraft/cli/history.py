"""The `history` command."""

import heapq
import math
import os
import re
import time
from collections import deque
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NamedTuple

import typer

from rayraft.archive.inspection import find_chains, gaps_after
from rayraft.archive.restore_time import parse_restore_time
from rayraft.archive.urls import is_url, normalize_url
from rayraft.cli.common import (
    HELP_PANEL_MONITORING,
    JsonFlag,
    RayAddressOption,
    argument,
    command,
    echo,
    option,
    print_json,
)
from rayraft.cli.log_sources import LogSource, archived_log, leaders_log
from rayraft.cli.logged_calls import CallFinder, LoggedCall, calls_method, describe_call
from rayraft.errors import BadConfiguration
from rayraft.machine.wire.requests import TIMER_SESSION, CommandBatch, decode_batch
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import EntryKind
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.object_cluster import find_groups
from rayraft.ray.startup.archived import is_sharded_archive
from rayraft.util.text import counted, printable

# A repeated request, or a fragment, is understood only after earlier entries. This many are read before those listed.
CONTEXT_ENTRIES: Final = 1_000
UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


class Row(NamedTuple):
    group: str
    entry: int
    time_ms: int
    is_estimate: bool
    call: LoggedCall
    repeats_key: bool
    earlier_at_same_time: int  # the commands before it that a restore by time cannot separate from it


class Search(NamedTuple):
    method: str | None
    since_ms: float
    limit: int


@command(HELP_PANEL_MONITORING)
def history(
    name: Annotated[str, argument("NAME", "Name of a running group, or the URL or directory of an archive.")],
    method: Annotated[str | None, option("NAME", "Only show calls of this method.", "--method")] = None,
    since: Annotated[
        str | None, option("TIME", "Only show commands since this time, such as 10m, 2h or any time that --at accepts.")
    ] = None,
    limit: Annotated[int, option("N", "Show the newest N commands.", min=1)] = 20,
    as_json: JsonFlag = False,
    address: RayAddressOption = None,
) -> None:
    """List recent commands with their times, arguments and callers.

    The newest is last. A running group shows what is still in its leader's log. An archive goes back to the start of
    its retention, and needs no Ray cluster. Nothing is unpickled. The log has no results, so a listed command may have
    raised an exception or been refused.

    `rayraft restore --at` includes the commands up to and at its time. The last line has the time that restores to just
    before the last listed command.
    """
    search = Search(method, -math.inf if since is None else _parse_since(since) * 1000, limit)
    if is_url(name) or "/" in name or (os.path.isdir(name) and is_sharded_archive(normalize_url(name)) is not None):
        report = read_history([archived_log(chain) for chain in find_chains(name)], search)
    else:
        with ray_session(address, local=False):
            report = read_history([leaders_log(cluster) for cluster in find_groups(name)], search)
    if as_json:
        print_json(report)
    else:
        _print_report(report)


def _parse_since(text: str) -> float:
    if match := re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", text):
        return time.time() - float(match[1]) * UNIT_SECONDS[match[2]]
    try:
        return parse_restore_time(text)
    except BadConfiguration:
        raise typer.BadParameter(
            f'--since takes an age such as 30s, 10m, 2h or 1d, or a past time such as "2026-12-24 09:00", not {text!r}'
        ) from None


def read_history(sources: list[LogSource], search: Search) -> dict[str, Any]:
    """Return the output of --json."""
    found = [_newest_rows(source, search) for source in sources]
    rows = list(heapq.merge(*found, key=lambda row: row.time_ms))  # keeps each log's order, even if its clock jumped
    return {"commands": [_describe(row) for row in rows[-search.limit :]], "logs": [*map(_extent, sources)]}


def _newest_rows(source: LogSource, search: Search) -> deque[Row]:
    """Read ever longer tails of the log, until one has all the rows. Sessions can only be followed forward."""
    length = CONTEXT_ENTRIES
    while True:
        start = source.last - length
        rows, start_ms = _rows_from(source, start, search)
        if len(rows) == search.limit or start <= source.first or start_ms < search.since_ms:
            return rows
        length *= 4


def _rows_from(source: LogSource, start: int, search: Search) -> tuple[deque[Row], float]:
    """Return the newest matching rows from the entry at ``start`` on, and the time of the last entry before it."""
    rows = deque[Row](maxlen=search.limit)
    keys = set[str | None]()
    finder, next_index, start_ms = CallFinder(), 0, math.inf
    last_ms = same_time_count = 0
    for entry in source.entries_from(max(source.first, start - CONTEXT_ENTRIES)):
        if entry.index != next_index:
            finder = CallFinder()
        next_index = entry.index + 1
        if entry.kind is EntryKind.REPAIR:
            repair = decode_repair(entry.data)
            kept = (row for row in rows if (row.entry, row.call.position) != (repair.index, repair.skipped))
            rows = deque(kept, search.limit)
        if entry.kind is not EntryKind.COMMAND or not (batch := decode_batch(entry.data)).time:  # 0 ends a restored log
            continue
        time_ms = _time_ms(batch, source)
        if time_ms != last_ms:
            last_ms, same_time_count = time_ms, 0
        if entry.index < start:
            start_ms = time_ms
        for call in finder.calls_in(entry, batch):
            is_in_range = entry.index >= start and time_ms >= search.since_ms
            if is_in_range and (search.method is None or calls_method(call.item, search.method)):
                repeats_key = call.key is not None and call.key in keys
                rows.append(
                    Row(source.group, entry.index, time_ms, not batch.wall_time, call, repeats_key, same_time_count)
                )
            keys.add(call.key)
            same_time_count += 1
    return rows, start_ms


def _time_ms(batch: CommandBatch, source: LogSource) -> int:
    """A built-in class without an archive logs only log time, which pauses while the whole group is down."""
    return batch.wall_time or batch.time + round(source.clock_offset * 1000)


def _describe(row: Row) -> dict[str, Any]:
    method, arguments = describe_call(row.call.item)
    return {
        "group": row.group,
        "index": row.entry,
        "time": row.time_ms / 1000,
        "time_is_estimate": row.is_estimate,
        "before": None if row.is_estimate else (row.time_ms - 1) / 1000,
        "earlier_at_same_time": row.earlier_at_same_time,
        "method": method,
        "arguments": arguments,
        "caller": "leader" if row.call.session == TIMER_SESSION else f"{row.call.session:016x}",
        "idempotency_key": row.call.key,
        "repeats_key": row.repeats_key,
    }


def _extent(source: LogSource) -> dict[str, Any]:
    batches = (decode_batch(each.data) for each in source.entries_from(source.first) if each.kind is EntryKind.COMMAND)
    first_time = next((_time_ms(batch, source) / 1000 for batch in batches if batch.time), None)
    gaps = gaps_after(source.gaps, first_time or 0.0)
    return {"group": source.group, "first_index": source.first, "first_time": first_time, "gaps": gaps}


def _format_time(seconds: float) -> str:
    """Format a time so that `parse_restore_time` returns exactly the same one, in any time zone."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _print_report(report: dict[str, Any]) -> None:
    commands, logs = report["commands"], report["logs"]
    for each in commands:
        shard = f"{each['group']}  " if len(logs) > 1 else ""
        when = "~" * each["time_is_estimate"] + _format_time(each["time"])
        line = f"{shard}{each['index']:>7}  {when}  {each['method']}({each['arguments']})  by {each['caller']}"
        if each["idempotency_key"] is not None:
            line += f", {'repeated ' * each['repeats_key']}key {each['idempotency_key']!r}"
        echo(printable(line))
    echo("" if commands else "No commands found.")
    for log in logs:
        start = "" if log["first_time"] is None else f", at {_format_time(log['first_time'])}"
        gaps = "".join(f", except {_format_time(low)} to {_format_time(high)}" for low, high in log["gaps"])
        echo(f"The history of {log['group']} goes back to index {log['first_index']}{start}{gaps}.")
    if commands and (last := commands[-1])["before"] is not None:
        if count := last["earlier_at_same_time"]:
            echo(f"A restore without the last command also lacks {counted(count, 'earlier command')} of the same time.")
        echo(f"To restore an archive to just before the last command, use --at {_format_time(last['before'])}")
