"""Shards from different moments of a reshard are either refused, or hold every key exactly once."""

import io
import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import pytest

import rayraft
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.state import object_state
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.routes import initial_shard_for_slot, slot_for_key
from rayraft.machine.sharding.routing_table import decode_stored_table
from rayraft.sharding.operations import ShardCommand, run_plan
from rayraft.sharding.resharding import reshard
from rayraft.sharding.startup import find_stale_shards
from tests.machine.support import ask, run

KEYS = [f"key/{number}" for number in range(40)]


class Shards:
    """Two shards with keys, and an empty third one."""

    def __init__(self, snapshots: Sequence[bytes] = ()) -> None:
        self.machines = [ObjectMachine(rayraft.KeyValue) for _ in range(3)]
        for number, machine in enumerate(self.machines):
            if snapshots:
                machine.restore(io.BytesIO(snapshots[number]))
            run(machine, ASSIGN_SHARD, number, 2, number == 2)
        for key in () if snapshots else KEYS:
            run(self.machines[initial_shard_for_slot(slot_for_key(key), 2)], "put", key, 1)

    def execute(self, command: ShardCommand) -> Any:
        return (ask if command.is_query else run)(self.machines[command.group], command.method, *command.args)

    @property
    def count(self) -> int:
        return len(decode_stored_table(self.machines[0].services.shard.table, 2).joined)

    def stale(self) -> list[int]:
        return run_plan(find_stale_shards(self.count, 2), self.execute)

    def resharding(self, groups: int) -> Iterator[None]:
        plan, result = reshard(2, groups, lambda: 0.0, first_slots=1 << 20), None
        with suppress(StopIteration):
            while True:
                operation = plan.send(result)
                result = self.execute(operation) if isinstance(operation, ShardCommand) else None
                yield

    def snapshots(self) -> list[bytes]:
        streams = [io.BytesIO() for _ in self.machines]
        for machine, stream in zip(self.machines, streams, strict=True):
            machine.save(stream)
        return [stream.getvalue() for stream in streams]


@cache
def history() -> list[list[bytes]]:
    """Return the shards' snapshots after each step of a reshard to three."""
    shards = Shards()
    return [shards.snapshots() for _ in shards.resharding(3)]


def test_no_shard_is_reported_stale_at_any_step_of_a_reshard() -> None:
    shards = Shards()
    for _ in itertools.chain(shards.resharding(3), shards.resharding(1), shards.resharding(3)):
        assert shards.stale() == []


@pytest.mark.long
@pytest.mark.parametrize("steps_per_read", [1, 2, 5])
def test_staleness_check_passes_while_a_reshard_runs_concurrently(steps_per_read: int) -> None:
    for head_start in range(len(history())):
        shards = Shards()
        steps = shards.resharding(3)

        def execute(command: ShardCommand, shards: Shards = shards, steps: Iterator[None] = steps) -> Any:
            list(itertools.islice(steps, steps_per_read))
            return shards.execute(command)

        list(itertools.islice(steps, head_start))
        assert run_plan(find_stale_shards(shards.count, 2), execute) == []


@pytest.mark.long
def test_mix_of_shard_snapshots_from_a_reshard_is_accepted_only_if_it_has_each_key_once() -> None:
    refused = accepted = 0
    for snapshots in itertools.product(*(dict.fromkeys(each) for each in zip(*history(), strict=True))):
        shards = Shards(snapshots)
        if shards.stale():
            refused += 1
        elif shards.count == 3:
            accepted += 1
            list(shards.resharding(3))
            assert sorted(key for each in shards.machines for key in object_state(each._object)) == sorted(KEYS)
    assert refused > accepted > 0


@pytest.mark.parametrize("old", range(3))
def test_staleness_check_identifies_the_outdated_shard(old: int) -> None:
    assert Shards([history()[0 if number == old else -1][number] for number in range(3)]).stale() == [old]


def test_reshard_rejects_a_new_shard_with_data_from_a_later_reshard() -> None:
    shards = Shards([*history()[0][:2], history()[-1][2]])
    assert shards.stale() == []
    with pytest.raises(rayraft.BadConfiguration, match="shard 2 has data from a reshard"):
        list(shards.resharding(3))
