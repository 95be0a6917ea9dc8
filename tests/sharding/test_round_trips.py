"""The round trips of a resharding plan, counted in virtual time."""

from collections import Counter
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from msgspec.msgpack import encode

from rayraft.machine.sharding.attributes.commands import READ_SEED, SURVEY_ATTRIBUTES, AttributeSurvey
from rayraft.machine.sharding.commands import ASSIGN_SHARD, DESCRIBE_SHARD, FINISH_MOVES, IDENTIFY_SHARD, MANIFEST
from rayraft.machine.sharding.moves.commands import (
    BEGIN_SENDING,
    PREPARE_RESHARD,
    READ_PAGE,
    STORE_PAGE,
    MoveStatus,
    Readiness,
)
from rayraft.machine.sharding.moves.state import MOVED, RECEIVED, SENDING
from rayraft.machine.sharding.routing_table import HOLD_TABLE, ROUTING_TABLE, decode_table
from rayraft.sharding.broadcast_fence import QUICK_MOVE_SECONDS
from rayraft.sharding.operations import CommandTimer, Concurrently, Pause, ShardCommand
from rayraft.sharding.resharding import MAX_MOVE_BYTES, SMALL_MOVE_BYTES, TARGET_MOVE_SECONDS, reshard_concurrently
from rayraft.sharding.router import _poll_delay
from tests.planted import caught_by

KEYS_PER_SHARD, BYTES_PER_SLOT, EXPORT_SECONDS_PER_SLOT = 200_000, 10_000, 0.0005


class Shards:
    """Reshards from four shards to eight, where every command has the same latency.

    Once keys move, most commands also wait for about ``queueing`` seconds behind those of other callers.
    """

    def __init__(
        self,
        latency: float,
        bytes_per_slot: int = BYTES_PER_SLOT,
        *,
        queueing: float = 0.0,
        seconds_per_slot: float = EXPORT_SECONDS_PER_SLOT,
    ) -> None:
        self.seconds_per_slot, rng = seconds_per_slot, Random(0)
        self.pauses: list[tuple[float, float]] = []  # the start of each, and its duration
        self.bytes_per_slot, self.slots, self.largest_move = bytes_per_slot, 0, 0
        self.now, self.longest_export, self.table = 0.0, 0.0, b""
        self.manifest = b""
        self.round_trips: Counter[str] = Counter()
        self.indexed: Counter[int] = Counter()
        plan = reshard_concurrently(4, 8, lambda: self.now)
        result: Any = None
        while True:
            try:
                operation = plan.send(result)
            except StopIteration:
                break
            result = None
            if isinstance(operation, Pause):
                self.pauses.append((self.now, operation.seconds))
                self.now += operation.seconds
            elif isinstance(operation, (ShardCommand, Concurrently)):
                commands = operation.commands if isinstance(operation, Concurrently) else [operation]
                is_queued = self.slots and rng.random() < 0.95
                self.now += latency + (queueing * rng.uniform(0.7, 1.3) if is_queued else 0.0)
                self.round_trips[commands[0].method] += 1
                results: Any = [self.apply(command) for command in commands]
                result = results if isinstance(operation, Concurrently) else results[0]
        assert decode_table(self.table).settled

    def apply(self, command: ShardCommand) -> Any:
        if command.method == ROUTING_TABLE:
            self.table = self.table if command.is_query else command.args[1] or self.table
            return self.table
        if command.method == MANIFEST:
            self.manifest = self.manifest if command.is_query else command.args[1]
            return self.manifest
        if command.method == IDENTIFY_SHARD:
            return command.args
        if command.method in (READ_SEED, HOLD_TABLE):
            return b""
        if command.method == DESCRIBE_SHARD:
            return [command.group, 4]
        if command.method == SURVEY_ATTRIBUTES:
            return encode(AttributeSurvey("Store", b"", {}, has_merge_hook=False, has_keys=command.group < 4))
        if command.method == PREPARE_RESHARD:
            self.indexed[command.group] += command.args[0]
            return encode(Readiness(self.indexed[command.group] >= KEYS_PER_SHARD or command.group >= 4))
        if command.method == BEGIN_SENDING:
            self.slots = len(command.args[1])
        if command.method == READ_PAGE:
            seconds = self.slots * self.seconds_per_slot
            self.now, self.longest_export = self.now + seconds, max(self.longest_export, seconds)
            self.largest_move = max(self.largest_move, self.slots * self.bytes_per_slot)
            return {"data": bytes(self.slots * self.bytes_per_slot), "rows": self.slots, "compared": 0}
        if command.method == ASSIGN_SHARD:
            return {"last": 0}
        return encode(MoveStatus({BEGIN_SENDING: SENDING, STORE_PAGE: RECEIVED}.get(command.method, MOVED)))

    def moves_and_pauses(self) -> list[tuple[float, float]]:
        """Return the duration of each move but the first, with that of the pause after it."""
        return [(start - sum(previous), seconds) for previous, (start, seconds) in pairwise(self.pauses)]


def test_high_latency_does_not_shrink_reshard_batches() -> None:
    near, far = Shards(0.001), Shards(0.2)
    assert far.round_trips[READ_PAGE] < near.round_trips[READ_PAGE] / 2
    assert near.longest_export <= 1.01 * TARGET_MOVE_SECONDS
    assert far.longest_export <= 1.01 * 0.2


def test_queueing_behind_other_callers_does_not_shrink_reshard_batches() -> None:
    idle, busy = Shards(0.001), Shards(0.001, queueing=0.012)
    assert busy.round_trips[READ_PAGE] < 1.5 * idle.round_trips[READ_PAGE]
    assert busy.longest_export < 1.5 * TARGET_MOVE_SECONDS


def test_slow_class_gets_small_batches_and_long_pauses() -> None:
    slow = Shards(0.001, queueing=0.012, seconds_per_slot=0.01)
    assert slow.largest_move <= SMALL_MOVE_BYTES
    assert all(pause >= 0.99 * (move - QUICK_MOVE_SECONDS) for move, pause in slow.moves_and_pauses())


def test_pauses_after_quick_moves_are_short_but_no_waiting_query_misses_one() -> None:
    moves = Shards(0.001).moves_and_pauses()
    assert all(0.99 * _poll_delay(move) <= pause < move / 2 for move, pause in moves)


def test_reshard_batches_are_limited_by_bytes() -> None:
    assert MAX_MOVE_BYTES / 2 < Shards(1.0, bytes_per_slot=20_000).largest_move <= MAX_MOVE_BYTES


def test_reshard_sends_its_control_commands_to_all_shards_in_parallel() -> None:
    round_trips = Shards(0.1).round_trips
    assert (round_trips[PREPARE_RESHARD], round_trips[ASSIGN_SHARD], round_trips[FINISH_MOVES]) == (5 + 2, 1, 1)


@pytest.mark.long
def test_planted_bug_that_counts_network_latency_as_reshard_processing_time_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    work = CommandTimer.work_seconds.fget
    monkeypatch.setattr(CommandTimer, "work_seconds", property(lambda self: work(self) + sum(self.latency.values())))
    caught_by(test_high_latency_does_not_shrink_reshard_batches)
