"""Check that the shards of an object agree about the moves between them, so that no key is missing or duplicated.

Shards from different moments may not: their disks or archives were copied during a reshard, or one was rolled back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from rayraft.machine.sharding.commands import ASSIGN_SHARD, ROUTING_TABLE
from rayraft.machine.sharding.routing_table import Table
from rayraft.sharding.operations import Plan, ShardCommand
from rayraft.sharding.resharding import decode_stored_table

MAX_ROUNDS: Final = 10  # shards that change in every round are being resharded, which needs them to agree


def find_stale_shards(count: int, initial_shards: int) -> Plan[list[int]]:
    """Return the shards that may be older than the others, or [] if the first ``count`` shards line up.

    A running reshard can change the shards between two reads. It never returns to an earlier state, so two equal rounds
    of reads show a state that existed at one moment.
    """
    previous: tuple[Table, dict[int, int], dict[int, str]] | None = None
    for _ in range(MAX_ROUNDS):
        table = decode_stored_table((yield ShardCommand(0, ROUTING_TABLE, (), is_query=True)), initial_shards)
        if previous is not None and not table.includes_move(max(previous[1].values())):
            return [0]
        assignments = {}
        for number in range(min(count, len(table.joined))):
            arguments = number, initial_shards, number >= initial_shards
            assignments[number] = yield ShardCommand(number, ASSIGN_SHARD, arguments)
        last_moves = {number: each["last"] for number, each in assignments.items()}
        phases = {number: each.get("phase", "") for number, each in assignments.items()}
        if behind := table.shards_behind(last_moves):
            return behind
        if len(table.joined) > count or table.is_consistent_with(last_moves, phases):
            return []
        if previous == (table, last_moves, phases):
            return _suspects(table, last_moves, phases)
        previous = table, last_moves, phases
    return []


def _suspects(table: Table, last_moves: Mapping[int, int], phases: Mapping[int, str]) -> list[int]:
    """Return the shards that are in the middle of a finished move, or else those that may disagree about a move."""
    unfinished = [
        number
        for number, last in last_moves.items()
        if last == table.joined[number] and not table.is_consistent_with({number: last}, phases)
    ]
    return unfinished or (sorted(last_moves) if table.move is None else sorted((table.move.source, table.move.target)))
