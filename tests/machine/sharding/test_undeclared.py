"""A shard refuses a keyed command that changes an attribute which neither `by_key` nor the split hook names."""

import heapq
import itertools
import logging
import random
import re
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sortedcontainers import SortedDict

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.isolation import undeclared
from rayraft.machine.wire.requests import UNLISTED_RULES
from tests.machine.sharding.test_isolation import ACTIONS, ANN, FAR, NAMES, do, run_or_revert
from tests.machine.shards import Shards
from tests.machine.support import restored, run, saved

pytestmark = pytest.mark.usefixtures("latest_rules")
type Case = tuple[Callable[[], Any], Callable[[Any], Any]]  # an attribute's value, and what a command does with it


@dataclass(slots=True)
class Ledger:
    entries: Any = field(default_factory=dict)
    number: int = 0

    def next(self) -> int:
        self.number += 1
        return self.number


class Client:
    """It does not save its cache."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.cache: Any = {}
        self._pattern: Any = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"cache": {}}

    @cached_property
    def words(self) -> list[str]:
        return []

    def use(self) -> None:
        self._pattern = self._pattern or re.compile("a")
        self.cache[len(self.cache)] = self.words


@rayraft.by_key("rows")
class Desk:
    def __init__(self) -> None:
        self.rows: dict[str, int] = {}
        self.other: Any = 0

    @rayraft.command(key="user")
    def change(self, user: str) -> Any:
        self.rows[user] = 1
        return ACTIONS[-1](self)

    @rayraft.command(key="user", atomic=True)
    def change_atomically(self, user: str) -> Any:
        return self.change(user)

    @rayraft.command(merge=list)
    def change_all(self) -> Any:
        return ACTIONS[-1](self)

    @rayraft.command(key="user")
    def sell(self, user: str) -> Any:
        self.other += 1
        self.rows[user] = self.other


def desk(make: Callable[[], Any] = int, shard_count: int = 2) -> ObjectMachine:
    machine = Shards(Desk, shard_count).machines[0]
    with machine.rows.writable():
        machine.instance.obj.other = make()
    return machine


def assert_refused(machine: ObjectMachine, action: Callable[[Any], Any], method: str = "change") -> None:
    before = machine.digest()
    with pytest.raises(BadCall, match=r"changed other.*by_key.*__rayraft_split__.*__rayraft_merge__"):
        do(machine, action, method)
    assert machine.digest() == before


def large_table() -> dict[int, list[int]]:
    return {number: [number] for number in range(6_000)}


CHANGES: dict[str, Case] = {
    "list": (list, lambda other: other.append(1)),
    "heap": (lambda: [1, 2], lambda other: heapq.heapreplace(other, 3)),
    "full deque": (lambda: deque([1], 1), lambda other: other.append(2)),
    "set": (set, lambda other: other.add(ANN)),
    "default": (lambda: defaultdict(int), lambda other: other[ANN]),
    "sorted dict": (SortedDict, lambda other: other.setdefault(ANN)),
    "count": (itertools.count, next),
    "bound method": (lambda: Ledger().next, lambda other: other()),
    "generator": (lambda: random.Random(1), lambda other: other.random()),
    "helper's counter": (Ledger, Ledger.next),
    "helper's rows": (Ledger, lambda other: other.entries.update({ANN: 1})),
    "helper's new field": (SimpleNamespace, lambda other: setattr(other, "last", 1)),
    "helper with a hook": (Client, lambda other: other.ledger.next()),
    "large dict": (large_table, lambda other: other.update({5_000: []})),
    "large dict's value": (large_table, lambda other: other[5_000].append(1)),
    "large dict's key": (large_table, lambda other: other.pop(5_000)),
    "disk": (lambda: rayraft.DiskDict({1: 1}), lambda other: other.update({1: 2})),
    "disk's key": (lambda: rayraft.DiskDict({1: 1}), lambda other: other.pop(1)),
    "disk's value": (lambda: Ledger(rayraft.DiskDict({1: []})), lambda other: other.entries[1].append(1)),
}
READS: dict[str, Case] = {
    "caches": (Client, Client.use),
    "path": (lambda: Path("a", "b"), str),
    "logger": (logging.getLogger, lambda other: other.isEnabledFor(3)),
    "lock": (threading.Lock, lambda other: other.acquire() and other.release()),
    "equal value": (lambda: [Decimal(1)], lambda other: other.append(other.pop() + 0)),
    "large dict": (large_table, lambda other: [len(value) for value in other.values()]),
    "large set": (lambda: set(range(100)), lambda other: other.add(1)),
    "disk": (lambda: rayraft.DiskDict({1: [{"a", "b"}]}), lambda other: len(other[1])),
}


@pytest.mark.parametrize("method", ["change", "change_atomically"])
def test_assignment_is_refused_without_effect(method: str) -> None:
    assert_refused(desk(), lambda self: setattr(self, "other", 1), method)
    assert_refused(desk(), lambda self: delattr(self, "other"), method)
    assert_refused(desk(), lambda self: setattr(self, "other_too", 1), method)


@pytest.mark.parametrize("name", CHANGES)
def test_change_in_place_is_refused_without_effect(name: str) -> None:
    make, change = CHANGES[name]
    assert_refused(desk(make), lambda self: change(self.other))


def test_change_to_a_class_attribute_is_refused() -> None:
    class Numbered(Desk):
        other_number = 0

        @rayraft.command(key="user")
        def sell(self, user: str) -> None:
            type(self).other_number += 1

    with pytest.raises(BadCall, match="changed other_number"):
        run_or_revert(Shards(Numbered, 2).machines[0], "sell", ANN)


@pytest.mark.parametrize("name", READS)
def test_reading_and_filling_caches_is_accepted(name: str) -> None:
    make, read = READS[name]
    machine = desk(make)
    for _ in range(2):
        do(machine, lambda self: read(self.other))
    assert machine.instance.obj.rows == {ANN: 1}


@pytest.mark.long
def test_models_and_frames_may_be_read_but_not_changed() -> None:
    numpy, pandas = pytest.importorskip("numpy"), pytest.importorskip("pandas")
    text = pytest.importorskip("sklearn.feature_extraction.text")
    machine = desk(lambda: (text.TfidfVectorizer().fit(NAMES), pandas.DataFrame({"n": [1, 2]}), numpy.zeros(3)))
    machine = restored(Desk, saved(machine))
    assert do(machine, lambda self: (self.other[0].transform([ANN]).shape[0], self.other[1].loc[1, "n"])) == (1, 2)
    assert_refused(machine, lambda self: self.other[1].replace(1, 3, inplace=True))
    assert_refused(machine, lambda self: self.other[2].fill(1))


@pytest.mark.parametrize("make", [large_table, lambda: [*large_table().values()]])
def test_a_large_attribute_is_not_searched(make: Callable[[], Any], monkeypatch: pytest.MonkeyPatch) -> None:
    searched: list[Any] = []
    content = undeclared._content
    monkeypatch.setattr(undeclared, "_content", lambda value: searched.append(value) or content(value))
    assert do(desk(make), lambda self: self.other[7][0]) == 7
    assert len(searched) <= 4


def test_a_command_to_all_shards_a_single_shard_and_an_old_entry_may_change_it(monkeypatch: pytest.MonkeyPatch) -> None:
    assert do(desk(Ledger), lambda self: self.other.next(), "change_all") == 1
    assert do(desk(Ledger, shard_count=1), lambda self: self.other.next()) == 1
    monkeypatch.setattr(APPLY_CONTEXT, "rules", UNLISTED_RULES)
    assert do(desk(Ledger), lambda self: self.other.next()) == 1


def test_hooks_declare_a_counter_until_an_upgrade_removes_them() -> None:
    class Counting(Desk):
        def __rayraft_split__(self) -> dict[str, Any]:
            return {"other": 0}

        def __rayraft_merge__(self, other: Any) -> None:
            self.other += other.other

    shards = Shards(Desk, 2)
    for machine in shards.machines:
        run(machine, UPGRADE_COMMAND, 0, pack_class(Counting))
    for name in NAMES:
        shards.call("sell", name)
    shards.restart()
    assert shards.machines[0].services.shard.split_attributes == ["other"]
    shards.reshard(1)
    assert shards.machines[0].instance.obj.other == len(NAMES)
    shards.reshard(2)
    machine = shards.owner(ANN)
    assert machine is not None
    run(machine, UPGRADE_COMMAND, 1, pack_class(Desk))
    with pytest.raises(BadCall, match="changed other"):
        run_or_revert(machine, "sell", ANN)


def test_a_helper_may_refer_to_a_by_key_container() -> None:
    @rayraft.by_key("entries")
    class Books:
        def __init__(self) -> None:
            self.entries: dict[str, int] = {}
            self.ledger = Ledger(self.entries)

        @rayraft.command(key="user")
        def add(self, user: str) -> int:
            self.ledger.entries[user] = self.ledger.entries.get(user, 0) + 1
            return int(self.ledger.entries[user])

    shards = Shards(Books, 2)
    for count, shard_count in enumerate((3, 1, 2), 1):
        assert [shards.call("add", name) for name in (ANN, FAR)] == [count, count]
        shards.reshard(shard_count)
        shards.restart()
