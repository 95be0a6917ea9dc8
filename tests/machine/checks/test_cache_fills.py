"""A query that only fills a cache is served, and one that writes in a similar way is refused."""

import random
import uuid
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy
import pytest

from rayraft import DiskDict
from rayraft.errors import BadCall
from rayraft.machine.api.decorators import command, query
from rayraft.machine.checks import query_guard
from rayraft.machine.objects import ObjectMachine
from tests.machine.support import ask, run


@dataclass(slots=True)
class Stock:
    counts: Any = field(default_factory=lambda: defaultdict(int))


class Shop:
    def __init__(self) -> None:
        self.prices = {"tea": 3, "jam": 5}
        self.table: Any = {}
        self.groups: Any = defaultdict(set)
        self.lazy: Any = None
        self.best, self.is_stale = 0, True
        self.stock = Stock()
        self.branches: Any = defaultdict(Stock)
        self.total, self.total_version = 0, -1
        self.queue: list[int] = []
        self.weights = numpy.zeros(2)

    @command
    def do(self, work: Callable[..., Any]) -> None:
        work(self)

    @query
    def look(self, name: str, *args: Any) -> Any:
        return getattr(self, name)(*args)

    @query
    def sum_of_prices(self) -> int:
        if self.total_version != len(self.prices):
            self.total, self.total_version = sum(self.prices.values()), len(self.prices)
        return self.total

    @query
    def next_number(self) -> int:
        self.total += 1
        self.total_version += 1
        return self.total

    def memo(self, item: str) -> Any:
        if item not in self.table:
            self.table[item] = [self.prices[item] * 2]
        return self.table[item]

    def fibonacci(self, number: int) -> Any:
        if number not in self.table:
            self.table[number] = number if number < 2 else self.fibonacci(number - 1) + self.fibonacci(number - 2)
        return self.table[number]

    def two_levels(self, item: str, count: int) -> Any:
        totals = self.table.setdefault(item, {})
        if count not in totals:
            totals[count] = self.prices[item] * count
        return totals[count]

    def by_price(self, price: int) -> Any:
        if self.lazy is None:
            self.lazy = {price: item for item, price in self.prices.items()}
        return self.lazy.get(price)

    def sample(self) -> Any:
        self.by_price(0)
        return random.choice([*self.lazy.values()]) in self.prices

    def connect(self) -> Any:
        if self.lazy is None:
            self.lazy = (price for price in self.prices.values())  # it cannot be pickled
        return self.lazy.gi_running

    def highest(self) -> int:
        if self.is_stale:
            self.best, self.is_stale = max(self.prices.values()), False
        return self.best

    def in_stock(self, item: str) -> Any:
        return self.stock.counts[item], len(self.groups[item])

    def in_branch(self, item: str) -> Any:
        return self.branches["north"].counts[item]

    def restock(self, item: str) -> None:
        self.branches["north"].counts[item] = 9

    def put(self, key: str) -> None:
        self.table[key] = {"is_new": True}

    def add_once(self, key: str) -> bool:
        is_new = key not in self.table
        self.table.setdefault(key, 1)
        return is_new

    def count(self, key: str) -> Any:
        self.table[key] = self.table.get(key, 0) + 1
        return self.table[key]

    def number(self, key: str) -> Any:
        return self.table.setdefault(key, len(self.table))

    def token(self, key: str) -> Any:
        return self.table.setdefault(key, uuid.uuid4().hex)

    def claim(self, owner: str) -> Any:
        self.lazy = self.lazy or owner
        return self.lazy

    def bid(self, amount: int) -> int:
        self.best = max(self.best, amount + 1)
        return self.best

    def tag(self, key: str) -> None:
        self.table.setdefault(key, set()).add("new")

    def join(self, key: str) -> None:
        self.groups[key].add("ann")

    def reprice(self, item: str) -> None:
        self.prices[item] += 1

    def visit(self, user: int) -> None:
        self.table[user]["visits"] += 1

    def visits(self, user: int, page: str) -> Any:
        return self.table[user][page]

    def train(self) -> None:
        self.weights += 1

    def take(self) -> int | None:
        return self.queue.pop() if self.queue else None


CACHES = [
    (("memo", "tea"), [6]),
    (("fibonacci", 10), 55),
    (("two_levels", "tea", 2), 6),
    (("by_price", 5), "jam"),
    (("by_price", 4), None),
    (("sample",), True),
    (("connect",), False),
    (("highest",), 5),
    (("in_stock", "tea"), (0, 0)),
    (("in_branch", "tea"), 0),
]
WRITES = ["put", "add_once", "count", "number", "token", "claim", "tag", "join", "reprice", "restock"]


def shop(queued: int) -> ObjectMachine:
    machine = ObjectMachine(Shop)
    run(machine, "do", lambda self: self.queue.extend(range(queued)))
    return machine


@pytest.mark.parametrize("queued", [0, 20_000])
@pytest.mark.parametrize(("call", "result"), CACHES)
def test_query_that_fills_a_cache_is_served(call: tuple[Any, ...], result: Any, queued: int) -> None:
    machine = shop(queued)
    before = machine.digest()
    assert [ask(machine, "look", *call) for _ in range(5)] == [result] * 5
    assert machine.digest() == before


@pytest.mark.parametrize("queued", [0, 20_000])
@pytest.mark.parametrize("call", [*((name, "tea") for name in WRITES), ("bid", 7)])
def test_write_that_resembles_a_cache_is_refused(call: tuple[Any, ...], queued: int) -> None:
    machine = shop(queued)
    before = machine.digest()
    with pytest.raises(BadCall, match="changes the object"):
        ask(machine, "look", *call)
    assert machine.digest() == before


def test_cache_with_a_version_is_served_and_two_counters_are_not() -> None:
    machine = shop(0)
    assert [ask(machine, "sum_of_prices") for _ in range(5)] == [8] * 5
    with pytest.raises(BadCall, match="changes the object"):
        ask(machine, "next_number")


def test_query_may_change_what_getstate_omits() -> None:
    class Remedied(Shop):
        def __getstate__(self) -> dict[str, Any]:
            return {name: value for name, value in vars(self).items() if name != "table"}

        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state, table={})

    machine = ObjectMachine(Remedied)
    assert [ask(machine, "look", "count", "tea") for _ in range(5)] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("call", [("take",), ("reprice", "tea")])
def test_write_after_the_first_checks_is_refused_and_undone(call: tuple[Any, ...]) -> None:
    machine = shop(0)
    for _ in range(query_guard.INITIAL_FULLY_CHECKED_CALLS + 1):
        assert ask(machine, "look", "take") is None
    run(machine, "do", lambda self: self.queue.append(1))
    before = machine.digest()
    with pytest.raises(BadCall, match="changes the object"):
        ask(machine, "look", *call)
    assert machine.digest() == before


def test_query_that_has_written_is_refused_once_the_object_is_too_large_to_check() -> None:
    machine = shop(0)
    for _ in range(2):
        with pytest.raises(BadCall, match=r"changes the object \(weights\)"):
            ask(machine, "look", "train")
        run(machine, "do", lambda self: self.queue.extend(range(20_000)))
    assert not machine.instance.obj.weights.any()


def test_query_may_change_what_the_digest_hook_omits() -> None:
    class Declared(Shop):
        def __rayraft_digest__(self) -> Any:
            return self.prices

    assert ask(ObjectMachine(Declared), "look", "count", "tea") == 1


@pytest.mark.parametrize(("kind", "users"), [(dict, 20_000), (DiskDict, 1)])
def test_write_inside_one_row_is_refused_and_a_lookup_is_not(kind: type, users: int) -> None:
    def fill(self: Shop) -> None:
        self.table = kind((user, defaultdict(int)) for user in range(users))

    machine = shop(0)
    run(machine, "do", fill)
    assert ask(machine, "look", "visits", users - 1, "home") == 0
    with pytest.raises(BadCall, match="changes the object"):
        ask(machine, "look", "visit", users - 1)
    assert machine.instance.obj.table[users - 1] == {}
