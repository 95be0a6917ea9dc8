"""Reshards keep the data of attributes that only their class's ``__getstate__`` can save."""

import csv
import gc
import io
import queue
import sqlite3
import threading
from functools import cached_property
from typing import Any

import pytest

import rayraft
from rayraft import BadCall
from rayraft.machine.sharding.attributes.commands import READ_ATTRIBUTES
from tests.machine.support import ask
from tests.sharding.test_attributes import KEYS, Object


class Journal:
    def __init__(self, *lines: str) -> None:
        self.lock, self.lines = threading.Lock(), list(lines)

    def add(self, line: str) -> None:
        self.lines.append(line)

    def read(self) -> list[str]:
        return sorted(self.lines)


class Database:
    def __init__(self, *lines: str) -> None:
        self.connection = sqlite3.connect(":memory:", check_same_thread=False)  # any thread may collect it
        self.connection.execute("create table lines (line)")
        for line in lines:
            self.add(line)

    def add(self, line: str) -> None:
        self.connection.execute("insert into lines values (?)", (line,))

    def read(self) -> list[str]:
        return sorted(line for (line,) in self.connection.execute("select line from lines"))

    def __del__(self) -> None:
        if hasattr(self, "connection"):  # a `copy.deepcopy` that fails on the connection leaves an empty instance
            self.connection.close()


def plain_class(journal: type, key: str) -> type:
    @rayraft.by_key("bills")
    class Plain:
        def __init__(self) -> None:
            self.bills: dict[str, int] = {}

        def put(self, customer: str, amount: int) -> None:
            self.bills[customer] = amount

        def __getstate__(self) -> Any:
            return {"bills": self.bills, key: self.journal.read()}

        def __setstate__(self, state: Any) -> None:
            self.bills, self.journal, self.lock = state["bills"], journal(*state[key]), threading.Lock()

    return Plain


def store_class(journal: type, base: type) -> type:
    class Store(base):
        def __getstate__(self) -> Any:
            with self.lock:
                return super().__getstate__(), self.journal.read()

        def __setstate__(self, state: Any) -> None:
            super().__setstate__(state[0])
            self.journal, self.lock = journal(*state[1]), threading.Lock()

    return Store


@pytest.fixture(params=[Journal, Database])
def journal(request: pytest.FixtureRequest) -> type:
    return request.param


@pytest.fixture(params=["journal", "renamed", "lock", rayraft.KeyValue, rayraft.DiskKeyValue])
def base(request: pytest.FixtureRequest, journal: type) -> type:
    class Base((plain_class if isinstance(request.param, str) else store_class)(journal, request.param)):
        def __init__(self) -> None:
            super().__init__()
            self.journal, self.lock = journal(), threading.Lock()

    return Base


def journaling(base: type, *, has_hooks: bool) -> type:
    class Shop(base):
        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            with self.lock:
                self.put(customer, 1)
                self.journal.add(customer)

        if has_hooks:

            def __rayraft_split__(self) -> dict[str, Any]:
                return {"journal": type(self.journal)()}

            def __rayraft_merge__(self, other: Any) -> None:
                for line in other.journal.read():
                    self.journal.add(line)

    return Shop


def lines(shards: Object) -> list[str]:
    return sorted(line for journal in shards.values("journal") for line in journal.read())


def test_shard_with_such_data_is_removed_only_with_a_merge_hook(base: type) -> None:
    shards = Object(journaling(base, has_hooks=False), 3)
    shards.order_all()
    with pytest.raises(BadCall, match=r"must do with Shop\.journal:"):
        shards.reshard(1)
    shards.upgrade(journaling(base, has_hooks=True))
    shards.reshard(1)
    shards.restart()
    assert lines(shards) == sorted(KEYS)


def test_returning_shard_does_not_repeat_merged_data(base: type) -> None:
    shards = Object(journaling(base, has_hooks=True))
    for count in (3, 1, 3, 2):
        shards.order_all()
        shards.reshard(count)
    assert lines(shards) == sorted(KEYS * 4)


def test_unchanged_attribute_needs_no_hook(base: type) -> None:
    shards = Object(journaling(base, has_hooks=False))
    for count in (3, 1):
        shards.reshard(count)
    shards.order_all()
    assert lines(shards) == sorted(KEYS)


def test_setting_reaches_new_shards(base: type) -> None:
    class Shop(base):
        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            self.put(customer, 1)

        @rayraft.command(merge=list)
        def announce(self, line: str) -> None:
            self.journal.add(line)

        def __rayraft_split__(self) -> dict[str, Any]:
            return {"journal": self.journal}

    shards = Object(Shop)
    shards.tell(0, "announce", "sale")
    shards.order_all()
    for count in (2, 3, 1):
        shards.reshard(count)
        assert lines(shards) == ["sale"] * count


class WithCursor(plain_class(Database, "journal")):
    def __init__(self) -> None:
        self.__setstate__({"bills": {}, "journal": []})

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state)
        self.cursor = self.journal.connection.cursor()

    def __del__(self) -> None:
        if hasattr(self, "journal"):
            self.journal.connection.close()

    @rayraft.command(key="customer")
    def order(self, customer: str) -> None:
        self.cursor.execute("insert into lines values (?)", (customer,))


@rayraft.by_key("bills")
class WithWriter:
    def __init__(self) -> None:
        self.__setstate__(({}, io.StringIO()))

    def __getstate__(self) -> Any:
        return self.bills, self.journal

    def __setstate__(self, state: Any) -> None:
        self.bills, self.journal = state
        self.writer = csv.writer(self.journal)

    @rayraft.command(key="customer")
    def order(self, customer: str) -> None:
        self.writer.writerow([customer])


@pytest.mark.parametrize("cls", [WithCursor, WithWriter])
def test_data_written_through_a_wrapper_needs_a_merge_hook(cls: type) -> None:
    shards = Object(cls, 3)
    shards.order_all()
    with pytest.raises(BadCall, match=r"must do with .*\.journal"):
        shards.reshard(1)


def test_growing_neither_duplicates_nor_closes_a_database() -> None:
    class Shop(WithCursor):
        def __rayraft_split__(self) -> dict[str, Any]:
            return {"journal": Database(), "cursor": None}

    shards = Object(Shop)
    shards.order_all()
    shards.reshard(3)
    gc.collect()
    assert lines(shards) == sorted(KEYS)


def test_saving_without_a_cached_property_does_not_close_a_database() -> None:
    class Shop(WithCursor):
        @cached_property
        def size(self) -> int:
            return len(self.bills)

    shards = Object(Shop)
    assert shards.values("size") == [0]
    shards.machines[0].digest()
    shards.order_all()
    assert lines(shards) == sorted(KEYS)


@rayraft.by_key("bills")
class Draining:
    def __init__(self) -> None:
        self.__setstate__({"bills": {}, "notices": []})

    def __getstate__(self) -> Any:
        state = {"bills": self.bills, "notices": [self.notices.get() for _ in range(self.notices.qsize())]}
        self.__setstate__(state)
        return state

    def __setstate__(self, state: Any) -> None:
        self.bills, self.notices = state["bills"], queue.Queue()
        for notice in state["notices"]:
            self.notices.put(notice)

    @rayraft.command(merge=list)
    def announce(self, notice: str) -> None:
        self.notices.put(notice)

    def __rayraft_split__(self) -> dict[str, Any]:
        return {"notices": self.notices}

    @rayraft.query(key="customer")
    def count(self, customer: str) -> int:
        return self.notices.qsize()


def test_getstate_may_drain_and_replace_a_queue() -> None:
    shards = Object(Draining)
    shards.tell(0, "announce", "sale")
    assert {shards.call("count", key) for key in KEYS} == {1}
    ask(shards.machines[0], READ_ATTRIBUTES)
    for count in (3, 1):
        shards.reshard(count)
        assert {shards.call("count", key) for key in KEYS} == {1}


@pytest.mark.parametrize("container", [dict, rayraft.DiskDict])
def test_getstate_never_sees_the_live_rows_with_a_reset_attribute(container: type) -> None:
    @rayraft.by_key("bills")
    class Pruning:
        def __init__(self) -> None:
            self.__setstate__({"bills": container(), "plans": []})

        def __getstate__(self) -> Any:
            for plans in self.bills.values():
                plans &= self.active
            return {"bills": self.bills, "plans": self.plans}

        def __setstate__(self, state: Any) -> None:
            vars(self).update(state, active={*state["plans"]})

        @rayraft.command(merge=list)
        def announce(self, plan: str) -> None:
            self.plans, self.active = [plan], {plan}

        def __rayraft_split__(self) -> dict[str, Any]:
            return {"plans": self.plans}

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            self.bills[customer] = {"gold"}

    shards = Object(Pruning)
    shards.tell(0, "announce", "gold")
    shards.order_all()
    for count in (3, 1):
        shards.reshard(count)
    assert [*shards.values("bills")[0].values()] == [{"gold"}] * len(KEYS)


def test_lazily_created_resource_needs_no_hook() -> None:
    @rayraft.by_key("bills")
    class Lazy:
        def __init__(self) -> None:
            self.bills, self.rates = {}, [1]

        def __getstate__(self) -> Any:
            return {name: value for name, value in vars(self).items() if not isinstance(value, Journal)}

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            if not hasattr(self, "journal"):
                self.journal = Journal()
            self.journal.add(customer)
            self.bills[customer] = self.bills.get(customer, 0) + 1

    shards = Object(Lazy)
    for count in (3, 1):
        shards.order_all()
        shards.reshard(count)
    assert shards.values("bills") == [dict.fromkeys(KEYS, 2)]


class Document:
    """Like an entity, it equals every version of itself."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Document)

    def __setitem__(self, key: str, value: int) -> None:
        setattr(self, key, value)


@pytest.mark.parametrize("copies_rows", [False, True])
@pytest.mark.parametrize("kind", [Document, dict])
def test_data_that_equals_its_initial_value_or_the_rows_needs_a_merge_hook(kind: type, copies_rows: bool) -> None:
    @rayraft.by_key("bills")
    class Shop:
        def __init__(self) -> None:
            self.__setstate__({"items": kind(), "bills": {}})

        def __getstate__(self) -> Any:
            return {"items": self.guarded[0], "bills": self.bills.copy() if copies_rows else self.bills}

        def __setstate__(self, state: Any) -> None:
            self.bills, self.guarded = state["bills"], (state["items"], threading.Lock())

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            self.bills[customer] = self.guarded[0][customer] = 1

    shards = Object(Shop, 3)
    shards.order_all()
    with pytest.raises(BadCall, match=r"must do with Shop\.guarded"):
        shards.reshard(1)
