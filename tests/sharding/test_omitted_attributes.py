"""Indexes, caches and buffers that are not part of the state follow the rows through a reshard."""

from __future__ import annotations

import logging
import threading
from functools import cached_property
from typing import Any

import pytest

import rayraft
from rayraft import BadCall
from rayraft.machine.apply_context import APPLY_CONTEXT
from rayraft.machine.sharding.moves.commands import DECIDE_MOVE, PREPARE_RESHARD
from tests.sharding.test_attributes import KEYS, Object


@rayraft.by_key("bills")
class Indexed:
    def __init__(self, container: type = dict) -> None:
        self.__setstate__({"bills": container()})

    def __getstate__(self) -> Any:
        return {"bills": self.bills}

    def __setstate__(self, state: Any) -> None:
        self.bills, self.index, self.cache = state["bills"], {*state["bills"]}, {}

    @rayraft.command(key="customer")
    def order(self, customer: str) -> int:
        self.bills[customer] = self.bills[customer] + 1 if customer in self.index else 1
        self.index.add(customer)
        return self.bills[customer]


class Cached(Indexed):
    @rayraft.command(key="customer")
    def order(self, customer: str) -> int:
        self.bills[customer] = self.cache[customer] = (self.cache.get(customer) or self.bills.get(customer, 0)) + 1
        return self.bills[customer]


class Buffered(Indexed):
    def __getstate__(self) -> Any:
        return {"bills": self.bills | self.cache}

    @rayraft.command(key="customer")
    def order(self, customer: str) -> int:
        self.cache[customer] = (self.cache.get(customer) or self.bills.get(customer, 0)) + 1
        return self.cache[customer]


class Filtering(Indexed):
    def __getstate__(self) -> Any:
        return {"bills": {customer: self.bills[customer] for customer in sorted(self.index)}}


class Pruning(Indexed):
    def __getstate__(self) -> Any:
        for customer in self.bills.keys() - self.index:
            del self.bills[customer]
        return {"bills": self.bills}


@pytest.mark.parametrize("container", [dict, rayraft.DiskDict])
@pytest.mark.parametrize("cls", [Indexed, Cached])
def test_commands_do_not_overwrite_moved_rows(cls: type, container: type) -> None:
    shards = Object(cls, 1, container)
    for expected, count in enumerate((3, 1, 2, 3), 1):
        assert shards.order_all() == {expected}
        shards.reshard(count)
        assert shards.values("index") == [{*bills} for bills in shards.values("bills")]


def test_buffered_writes_move_with_their_keys() -> None:
    shards = Object(Buffered, 2)
    steps = shards.until(1, PREPARE_RESHARD)
    shards.order_all()
    list(steps)
    assert shards.order_all() == {2}


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
@pytest.mark.parametrize("cls", [Filtering, Pruning])
def test_rows_stay_if_their_new_shard_would_not_save_them(cls: type, before: int, after: int, is_resumed: bool) -> None:
    shards = Object(cls, before)
    shards.order_all()
    if is_resumed:
        shards.until(after, DECIDE_MOVE)
    with pytest.raises(BadCall, match="do not preserve the rows"):
        shards.reshard(after)
    shards.restart()
    assert shards.order_all() == {2}


def test_log_of_an_earlier_release_replays_without_reloads(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = Object(Indexed, 2)
    shards.order_all()
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    shards.reshard(1)
    assert shards.order_all() == {1, 2}


def test_reloading_object_moves_in_few_batches() -> None:
    shards = Object(Indexed)
    shards.order_all()
    assert sum(step.method == DECIDE_MOVE for step in shards.steps(2, first_slots=8)) == 3


def test_locks_loggers_and_cached_properties_need_no_reload() -> None:
    class Shop(Indexed):
        def __setstate__(self, state: Any) -> None:
            vars(self).update(state, lock=threading.Lock(), log=logging.getLogger("shop"))

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            self.bills[customer] = 1
            vars(self).pop("customers", None)

        @cached_property
        def customers(self) -> set[str]:
            return {*self.bills}

    shards = Object(Shop)
    shards.order_all()
    [lock] = shards.values("lock")
    for count in (1, 3, 1):
        shards.reshard(count)
        assert sorted(key for keys in shards.values("customers") for key in keys) == sorted(KEYS)
    assert shards.values("lock") == [lock]
