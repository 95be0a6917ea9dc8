"""Indexes, caches and buffers that are not part of the state follow the rows through a reshard."""

import copyreg
import logging
import re
import threading
from collections import deque
from contextlib import nullcontext, suppress
from functools import cache, cached_property
from types import SimpleNamespace
from typing import Any

import numpy
import pytest

import rayraft
from rayraft import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.sharding.attributes.reloading import MAX_QUICK_SEARCH_REFERENCES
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
        return {"bills": {customer: self.bills[customer] for customer in sorted(self.index) if customer in self.bills}}


class Pruning(Indexed):
    def __getstate__(self) -> Any:
        for customer in self.bills.keys() - self.index:
            del self.bills[customer]
        return {"bills": self.bills}


class Warmed(Buffered):
    def __setstate__(self, state: Any) -> None:
        self.bills, self.cache = state["bills"], dict(state["bills"])


class Absent(Indexed):
    def __setstate__(self, state: Any) -> None:
        vars(self).update(state)
        if self.bills:
            self.index = {*self.bills}

    @rayraft.command(key="customer")
    def order(self, customer: str) -> int:
        self.index = getattr(self, "index", None) or set()
        return super().order(customer)


class Blanked(Absent):
    def __getstate__(self) -> Any:
        return {"bills": self.bills, "index": None}

    def __rayraft_split__(self) -> dict[str, Any]:
        return {"index": None}

    def __rayraft_merge__(self, other: Any) -> None:
        pass


class Forgetful(dict):
    def __reduce__(self) -> Any:
        return Forgetful, ()


@rayraft.by_key("bills")
class WithHelper:
    def __init__(self) -> None:
        self.bills, self.cache = {}, Forgetful()

    order = Cached.order


@pytest.mark.parametrize("cls", [Absent, Blanked, WithHelper])
def test_attribute_may_be_unset_or_have_its_own_hooks(cls: type) -> None:
    shards = Object(cls)
    for expected, count in enumerate((3, 1, 2), 1):
        assert shards.order_all() == {expected}
        shards.reshard(count)


class Enclosed:
    def __init__(self, items: list[Any]) -> None:
        self.get = lambda position: items[position]

    def __getitem__(self, position: int) -> Any:
        return self.get(position)


class Registered(dict):
    pass


@rayraft.by_key("bills")
class Striped:
    def __init__(self, cache: type, container: type, depth: int, stripes: int) -> None:
        self.bills, self.caches, self.depth = {}, container([cache() for _ in range(stripes)]), depth
        for _ in range(depth):
            self.caches = SimpleNamespace(inner=self.caches)

    @rayraft.command(key="customer")
    def order(self, customer: str) -> int:
        caches = self.caches
        for _ in range(self.depth):
            caches = caches.inner
        self.bills[customer] = caches[-1][customer] = (caches[-1].get(customer) or self.bills.get(customer, 0)) + 1
        return self.bills[customer]


class StripedWithHooks(Striped):
    def __rayraft_split__(self) -> dict[str, Any]:
        return {"caches": [Registered()]}

    def __rayraft_merge__(self, other: Any) -> None:
        pass


@pytest.mark.parametrize(
    ("cls", "shape"),
    [
        (Striped, (Forgetful, list, 0, 128)),
        (Striped, (Forgetful, deque, 0, 1)),
        (Striped, (Forgetful, tuple, 20, 1)),
        (Striped, (Forgetful, numpy.array, 0, 2)),
        (Striped, (Forgetful, Enclosed, 0, 1)),
        (StripedWithHooks, (Registered, list, 0, 1)),
    ],
)
def test_cache_is_found_anywhere_in_an_attribute(cls: type, shape: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(copyreg.dispatch_table, Registered, lambda _: (Registered, ()))
    shards = Object(cls, 1, *shape)
    for expected, count in enumerate((3, 1, 2), 1):
        assert shards.order_all() == {expected}
        shards.reshard(count)


class Report:
    def __init__(self, bills: dict[str, int]) -> None:
        self.bills = bills

    @property
    @cache  # noqa: B019
    def total(self) -> int:
        return len(self.bills)


@rayraft.by_key("bills")
class Reporting:
    def __init__(self, prices: int = 0) -> None:
        self.bills: dict[str, int] = {}
        self.report, self.prices = Report(self.bills), [1] * prices

    @rayraft.command(key="customer")
    def order(self, customer: str) -> None:
        self.bills[customer] = 1


def test_memoized_property_of_a_helper_is_cleared() -> None:
    shards = Object(Reporting)
    shards.order_all()
    for count in (1, 3, 1):
        shards.reshard(count)
        assert sum(report.total for report in shards.values("report")) == len(KEYS)


class LazyIndex:
    def __init__(self, owner: Any) -> None:
        self.owner, self.itself = owner, self

    @cached_property
    def customers(self) -> set[str]:
        return {*self.owner.bills}


class OmittedLazyIndex(LazyIndex):
    def __getstate__(self) -> Any:
        return {"owner": self.owner}


class UnhashedIndex:
    def __init__(self, owner: Any) -> None:
        self.customers: set[str] = set()

    def __rayraft_digest__(self) -> Any:
        return ()


@rayraft.by_key("bills")
class WithIndex:
    def __init__(self, index: type) -> None:
        self.bills: dict[str, int] = {}
        self.index = index(self)

    @rayraft.command(key="customer")
    def order(self, customer: str) -> int:
        self.bills[customer] = self.bills[customer] + 1 if customer in self.index.customers else 1
        self.index.customers.add(customer)
        return self.bills[customer]


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
@pytest.mark.parametrize("index", [LazyIndex, UnhashedIndex, OmittedLazyIndex])
def test_index_that_digests_skip_is_refused_unless_it_is_rebuilt(index: type, before: int, after: int) -> None:
    shards = Object(WithIndex, before, index)
    shards.order_all()
    with nullcontext() if index is OmittedLazyIndex else pytest.raises(BadCall, match=r"WithIndex\.index"):
        shards.reshard(after)
    assert shards.order_all() == {2}


class Tariff:
    @cached_property
    def fees(self) -> dict[str, int]:
        return {"order": 1}

    @cached_property
    def weekend(self) -> Tariff:
        return Tariff()


@rayraft.by_key("bills")
class WithTariff:
    def __init__(self, increase: int) -> None:
        self.bills: dict[str, int] = {}
        self.tariff, self.increase = Tariff(), increase

    @rayraft.command(key="customer")
    def order(self, customer: str) -> None:
        self.tariff.weekend.fees["order"] += self.increase
        self.bills[customer] = self.tariff.weekend.fees["order"]


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
@pytest.mark.parametrize("increase", [0, 1])
def test_cached_property_of_a_helper_needs_hooks_only_if_it_holds_data(increase: int, before: int, after: int) -> None:
    shards = Object(WithTariff, before, increase)
    shards.order_all()
    with pytest.raises(BadCall, match=r"WithTariff\.tariff") if increase else nullcontext():
        shards.reshard(after)
    assert len(shards.table.joined) == (before if increase else after)


def test_rows_stay_if_a_cache_would_restore_them_on_their_old_shard() -> None:
    shards = Object(Warmed)
    shards.order_all()
    shards.restart()
    with pytest.raises(BadCall, match="would still save the rows"):
        shards.reshard(2)
    assert shards.order_all() == {2}


@pytest.mark.parametrize(("step", "outcome"), [(PREPARE_RESHARD, BadCall), (DECIDE_MOVE, RollbackFailed)])
def test_failed_reload_never_leaves_a_stale_index(step: str, outcome: type, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: Any, state: Any) -> None:
        raise OSError("too many open files")

    shards = Object(Indexed, 2)
    shards.order_all()
    steps = shards.until(1, step)
    monkeypatch.setattr(shards.machines[1].cls, "__setstate__", fail)
    with pytest.raises(outcome, match=r"cannot be reloaded.*too many open files"):
        list(steps)


def test_buffer_is_flushed_once_beside_a_cached_property() -> None:
    class Shop(Buffered):
        def __getstate__(self) -> Any:
            self.bills.update({customer: self.bills.get(customer, 0) + 1 for customer in self.cache})
            self.cache = {}
            return {"bills": self.bills}

        @cached_property
        def currency(self) -> str:
            return "EUR"

    shards = Object(Shop)
    shards.order_all()
    assert shards.values("currency") == ["EUR"]
    shards.machines[0].digest()
    shards.restart()
    assert shards.order_all() == {2}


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


@pytest.mark.parametrize(("cls", "argument"), [(Indexed, dict), (Reporting, MAX_QUICK_SEARCH_REFERENCES)])
def test_object_moves_in_few_batches_if_each_reloads_or_searches_it(cls: type, argument: Any) -> None:
    shards = Object(cls, 1, argument)
    shards.order_all()
    assert sum(step.method == DECIDE_MOVE for step in shards.steps(2, first_slots=8)) == 3


def test_locks_and_memoized_results_need_no_reload() -> None:
    @rayraft.by_key("bills")
    class Shop:
        def __init__(self) -> None:
            self.bills: dict[str, int] = {}
            self.lock, self.log, self.pattern = threading.Lock(), logging.getLogger("shop"), re.compile("a")

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            self.bills[customer] = 1
            with suppress(AttributeError):
                del self.customers

        @cached_property
        def customers(self) -> set[str]:
            return self.find()

        @cache  # noqa: B019
        def find(self) -> set[str]:
            return {*self.bills}

    shards = Object(Shop)
    shards.order_all()
    [lock] = shards.values("lock")
    for count in (1, 3, 1):
        shards.reshard(count)
        assert sorted(key for keys in shards.values("customers") for key in keys) == sorted(KEYS)
    assert shards.values("lock") == [lock]
