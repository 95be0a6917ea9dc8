"""The index of a dict or set has every key, however the container has changed, and looks few of them up."""

from datetime import datetime, timedelta
from random import Random
from typing import Any

import numpy
import pytest

from rayraft.machine.sharding.moves.index import MemoryIndex
from rayraft.machine.sharding.moves.partitions import slot_for_row
from tests.machine.sharding.test_moves import Mail
from tests.machine.shards import Shards


def built_index(container: Any) -> MemoryIndex:
    index = MemoryIndex(container)
    index.scan(len(container) + 1)
    return index


def indexed_keys(index: MemoryIndex, container: Any) -> set[Any]:
    index.compare(container)
    return {*index.keys(container, {*map(slot_for_row, container)})}


@pytest.mark.parametrize("kind", [dict.fromkeys, set])
def test_index_finds_keys_that_were_added_among_deleted_and_reinserted_ones(kind: Any) -> None:
    rng = Random(0)
    keys = [(f"user-{number % 7}", datetime(2020, 1, 1) + timedelta(number)) for number in range(300)]
    container = kind(keys[:5])
    index = built_index(container)
    for step in range(len(keys)):
        for key in rng.choices(keys[: step + 1], k=rng.randrange(3)):
            container.update(kind([key]))
        if container and rng.random() < 0.6:
            key = rng.choice([*container])
            (container.remove if kind is set else container.pop)(key)
            container.update(kind([key] * rng.randrange(2)))
        assert indexed_keys(index, container) == {*container}


def test_index_accepts_keys_that_cannot_be_compared() -> None:
    index = built_index({numpy.int64(1): None})
    assert indexed_keys(index, {(1, 2): None}) == {(1, 2)}


def test_reshard_does_not_look_up_every_key_for_each_move(monkeypatch: pytest.MonkeyPatch) -> None:
    looked_up: list[Any] = []
    catch_up = MemoryIndex.catch_up

    def counting(index: MemoryIndex, keys: list[Any]) -> None:
        looked_up.extend(keys)
        catch_up(index, keys)

    monkeypatch.setattr(MemoryIndex, "catch_up", counting)
    shards = Shards(Mail)
    shards.machines[0]._object.rows.update(dict.fromkeys(range(1_000), 0))
    list(shards.steps(2, first_slots=256))
    moved = len(shards.machines[1]._object.rows)
    assert 0 < moved < 1_000
    assert len(looked_up) == 1_000 + moved
