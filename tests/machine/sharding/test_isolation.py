"""A call that uses the row of another key is refused, and leaves its shard as it was."""

from __future__ import annotations

import bisect
import copy
import heapq
import json
import pickle
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

import msgspec
import numpy
import pytest
from sortedcontainers import SortedDict

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sharding.routes import initial_shard_for_key
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import ISOLATION_RULES
from tests.machine.shards import Shards
from tests.machine.support import ask, run

pytestmark = pytest.mark.usefixtures("latest_rules")
NAMES = [f"user-{number}" for number in range(20)]
ANN, NEAR, *_ = (name for name in NAMES if initial_shard_for_key(name, 2) == 0)
FAR = next(name for name in NAMES if initial_shard_for_key(name, 2) == 1)
MAPPINGS = [dict, partial(defaultdict, int), Counter, OrderedDict, SortedDict, rayraft.DiskDict]
ACTIONS: list[Callable[[Any], Any]] = []  # what the next call does


@pytest.fixture(autouse=True)
def _log_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 5_000)


@dataclass(slots=True)
class Account:
    balance: int = 100
    history: list[Any] = field(default_factory=list)


@rayraft.by_key("rows")
class Bank:
    def __init__(self) -> None:
        self.rows: Any = {}
        self.fees = 0
        self.audit: list[Any] = []

    @rayraft.command(key="user")
    def change(self, user: str) -> Any:
        return ACTIONS[-1](self)

    @rayraft.command(key="user", atomic=True)
    def change_atomically(self, user: str) -> Any:
        return ACTIONS[-1](self)

    @rayraft.command(key="user", when=lambda self: ACTIONS[-1](self))
    def wait(self, user: str) -> None: ...

    @rayraft.command(keys=("users",))
    def change_many(self, users: list[str]) -> Any:
        return ACTIONS[-1](self)

    @rayraft.command(merge=list)
    def change_all(self) -> Any:
        return ACTIONS[-1](self)

    @rayraft.query(key="user")
    def read(self, user: str) -> Any:
        return ACTIONS[-1](self)

    def tick(self) -> None:
        ACTIONS[-1](self)


def bank(make: Callable[[], Any] = dict, value: Any = 100, shard_count: int = 2) -> ObjectMachine:
    """Return the first shard, in which `ANN` and `NEAR` have a row."""
    machine = Shards(Bank, shard_count).machines[0]
    with machine.rows.writable():
        rows = machine.instance.obj.rows = make()
        rows.update({ANN: copy.deepcopy(value), NEAR: copy.deepcopy(value)})
    return machine


def do(machine: ObjectMachine, action: Callable[[Any], Any], method: str = "change", *args: Any) -> Any:
    ACTIONS[:] = [action]
    args = args or (() if method == "change_all" else (ANN,))
    return (ask if method == "read" else run)(machine, method, *args)


def assert_refused(machine: ObjectMachine, action: Callable[[Any], Any], *call: Any) -> str:
    before, kind = machine.digest(), type(machine.instance.obj.rows)
    with pytest.raises(BadCall, match="hash tag") as raised:
        do(machine, action, *call)
    assert machine.digest() == before
    assert type(machine.instance.obj.rows) is kind
    return str(raised.value)


def transfer(target: Any, self: Any) -> None:
    self.rows[ANN] -= 10
    self.fees += 1
    self.audit.append(target)
    self.rows[target] = self.rows.get(target, 0) + 9


@pytest.mark.parametrize("make", MAPPINGS)
@pytest.mark.parametrize("target", [FAR, NEAR, None])
@pytest.mark.parametrize("method", ["change", "change_atomically"])
def test_transfer_to_another_key_is_refused_and_keeps_the_money(make: Any, target: Any, method: str) -> None:
    machine = bank(make)
    message = assert_refused(machine, partial(transfer, target), method)
    assert f"Bank.{method} for the key {ANN!r}" in message
    assert f"rows[{target!r}]" in message
    assert dict(machine.instance.obj.rows) == {ANN: 100, NEAR: 100}


@pytest.mark.parametrize("make", MAPPINGS)
def test_the_remedies_work(make: Any) -> None:
    machine = bank(make)
    do(machine, partial(transfer, f"{{{ANN}}}/savings"))
    do(machine, partial(transfer, (ANN, 7)) if make is not SortedDict else partial(transfer, ANN))
    do(machine, partial(transfer, NEAR), "change_many", [ANN, NEAR])
    assert sum(machine.instance.obj.rows.values()) == 197


WRITES: list[tuple[Any, str]] = [
    *((make, "rows.update({key: 1})") for make in MAPPINGS),
    *((make, "rows.setdefault('{' + key + '}/new', 1)") for make in MAPPINGS),
    *((make, "rows |= {key: 1000}") for make in MAPPINGS),
    *((make, "self.rows = {**rows, key: 1}") for make in MAPPINGS),
    *((make, "rows.clear(); rows[key] = 1") for make in (dict, Counter, rayraft.DiskDict)),
    (dict, "rows.update((each, 1) for each in (ANN, key))"),
    (Counter, "rows.clear(); rows.update([ANN, key])"),
    (Counter, "rows += Counter({key: 1})"),
    (dict, "del self.rows; self.rows = rayraft.DiskDict({key: 1})"),
    (set, "rows.remove(ANN); rows.add(key)"),
    (set, "rows.pop(); rows |= {key}"),
    (set, "rows.clear(); rows.update(iter([ANN, key]))"),
    (set, "self.rows = rows | {(key, 1)}"),
]


@pytest.mark.parametrize(("make", "code"), WRITES)
@pytest.mark.parametrize("key", [FAR, NEAR])
def test_every_way_to_write_another_key_is_refused(make: Any, code: str, key: str) -> None:
    assert_refused(bank(make), lambda self: exec(code, globals() | {"self": self, "rows": self.rows, "key": key}))


@pytest.mark.parametrize("make", [dict, rayraft.DiskDict])
@pytest.mark.parametrize("size", [3, 30, 3_000])
@pytest.mark.parametrize("key", [FAR, NEAR])
def test_changes_in_place_are_reverted(make: Any, size: int, key: str) -> None:
    def change(self: Any) -> None:
        account = self.rows[ANN]
        account.balance -= 10
        numbers, queue, table, members, data, heap = account.history
        numbers.append(numbers.pop(0))
        numbers[-2].append(1)
        numbers.reverse()
        queue.append(queue.popleft())
        table[1].append(2)
        table["new"] = 1
        members.discard(1)
        data[0] = 1
        heapq.heappop(heap)
        self.added = 1
        self.rows[key].history[0].append(1)

    numbers = range(size)
    lists = [[number] for number in numbers]
    history = [lists, deque(numbers), {n: [] for n in numbers}, set(numbers), bytearray(size), list(numbers)]
    machine = bank(make, Account(100, history))
    assert_refused(machine, change)
    assert machine.instance.obj.rows[ANN] == Account(100, history)


STEPS: dict[Any, list[Callable[[Any, int], Any]]] = {
    list: [
        lambda items, number: items.append([number]),
        lambda items, number: items.extend([[number]] * 2),
        lambda items, number: items.insert(number - 50, [number]),
        lambda items, number: items.pop(number % len(items)).append(1),
        lambda items, number: items.__setitem__(-number % len(items), [number]),
        lambda items, number: bisect.insort(items, [number]),
        lambda items, number: next(reversed(items)).append(1),
        lambda items, number: (items + items)[number % len(items)].append(1),
        lambda items, number: ([[0]] + items)[-1].append(1),  # noqa: RUF005
        lambda items, number: heapq.heappush(items, [number]),
        lambda items, number: heapq.heappop(items).append(1),
        lambda items, number: heapq.heapreplace(items, [number]).append(1),
        lambda items, number: heapq.heappushpop(items, [number]).append(1),
        lambda items, number: heapq.heapify(items),
    ],
    deque: [
        lambda items, number: items.append([number]),
        lambda items, number: items.appendleft([number]),
        lambda items, number: items.pop().append(1),
        lambda items, number: items.popleft().append(1),
        lambda items, number: items.__setitem__(number % len(items), [number]),
        lambda items, number: items.extend([[number]] * 2),
    ],
    dict: [
        lambda items, number: items.pop(number, []).append(1),
        lambda items, number: items.popitem()[1].append(1),
        lambda items, number: items.setdefault(number, []).append(1),
        lambda items, number: next(iter(items.values())).append(1),
        lambda items, number: next(reversed(items.items()))[1].append(1),
    ],
}


@pytest.mark.parametrize("size", [20, 131])
@pytest.mark.parametrize(
    ("kind", "make"),
    [
        (list, list),
        (deque, deque),
        (deque, lambda values: deque(values, len(values))),
        (dict, lambda values: dict(enumerate(values))),
        (dict, lambda values: OrderedDict(enumerate(values))),
    ],
)
def test_any_steps_on_a_large_container_are_reverted_or_run_as_usual(kind: type, make: Any, size: int) -> None:
    def take_steps(items: Any, seed: int) -> None:
        generator = random.Random(seed)
        for step in generator.choices(STEPS[kind], k=4):
            step(items, generator.randrange(100))

    for seed in range(100):
        expected = make([[number * 7 % size] for number in range(size)])
        machine = bank(value=expected)
        with pytest.raises(BadCall, match="as it was before"):
            do(machine, lambda self, seed=seed: (take_steps(self.rows[ANN], seed), self.rows[FAR]))
        assert _unordered(machine.instance.obj.rows[ANN]) == _unordered(expected)
        machine = bank(value=expected)
        do(machine, lambda self, seed=seed: take_steps(self.rows[ANN], seed))
        take_steps(expected, seed)
        assert machine.instance.obj.rows[ANN] == expected


def _unordered(items: Any) -> Any:
    """A revert puts a deleted key at the end of a dict."""
    return dict(items) if isinstance(items, dict) else items


@pytest.mark.parametrize("package", ["numpy", pytest.param("torch", marks=pytest.mark.long)])
def test_large_array_in_a_row_is_reverted(package: str) -> None:
    def move(self: Any) -> None:
        self.rows[ANN] -= 1
        self.rows[FAR] += 1

    machine = bank(value=pytest.importorskip(package).ones(1_000_000))
    with pytest.raises(BadCall, match="as it was before"):
        do(machine, move)
    assert machine.instance.obj.rows[ANN].sum() == 1_000_000


@pytest.mark.parametrize("kind", ["ndarray", pytest.param("DataFrame", marks=pytest.mark.long)])
def test_refusal_names_what_only_an_atomic_command_reverts(kind: str) -> None:
    def change(self: Any) -> None:
        self.audit[:] = 0.0
        self.rows[FAR] = 1

    machine = bank()
    ones = numpy.ones(100_000)
    machine.instance.obj.audit = ones if kind == "ndarray" else pytest.importorskip("pandas").DataFrame(ones)
    assert_refused(machine, change, "change_atomically")
    with pytest.raises(BadCall, match=f"type {kind} is reverted only if the command has atomic=True"):
        do(machine, change)


@pytest.mark.long
def test_libraries_accept_the_large_containers_of_a_command() -> None:
    pandas, yaml = pytest.importorskip("pandas"), pytest.importorskip("yaml")

    def describe(self: Any) -> Any:
        records, numbers, counts = history = self.rows[ANN].history
        texts = json.dumps(history), yaml.safe_dump([records, numbers]), msgspec.json.encode(history), repr(history)
        tables = pandas.DataFrame(records).to_dict(), pandas.Series(numbers).sum(), pandas.Series(counts).sum()
        copies = copy.deepcopy(history), pickle.loads(pickle.dumps(history)), asdict(Account(0, records))
        sums = list(numbers + numpy.array(numbers)), counts + counts, counts.most_common(2)
        return texts, tables, copies, sums, [type(each) in (list, Counter) for each in history], history

    history = [[{"id": number} for number in range(200)], list(range(200)), Counter(map(str, range(200)))]
    machine = bank(value=Account(0, history))
    assert do(machine, describe) == describe(machine.instance.obj)


def test_loop_over_rows_that_refer_to_an_attribute_may_change_that_attribute() -> None:
    machine = bank()
    obj = machine.instance.obj
    obj.rows[NEAR] = Account(0, obj.audit)
    do(machine, lambda self: self.audit.append(len([*self.rows.values()])))
    assert obj.audit == [2]


def test_refusal_reverts_a_disk_value_that_an_attribute_refers_to() -> None:
    def change(self: Any) -> None:
        self.rows.pop(ANN)[1].append(1)
        self.rows[FAR] = 1

    machine = bank(rayraft.DiskDict, [[], []])
    do(machine, lambda self: self.audit.append(self.rows[ANN][0]))
    assert_refused(machine, change)
    do(machine, lambda self: self.audit[0].append(2))
    assert machine.instance.obj.rows[ANN] == [[2], []]


def test_change_to_another_row_in_a_loop_is_refused() -> None:
    assert_refused(bank(value=[]), lambda self: [each.append(1) for each in self.rows.values()])


def test_refusal_stands_if_the_command_catches_it() -> None:
    def change(self: Any) -> None:
        with suppress(Exception):
            transfer(FAR, self)

    assert_refused(bank(), change)


def test_refusal_reverts_timers_and_events() -> None:
    def change(self: Any) -> None:
        rayraft.cancel(timer)
        rayraft.after(1, self.tick)
        rayraft.emit("paid", 1)
        transfer(FAR, self)

    machine = bank()
    timer = do(machine, lambda self: rayraft.after(1, self.tick))
    assert_refused(machine, change)
    assert list(machine.services.timers.pending_calls) == [timer]


@pytest.mark.parametrize("make", [dict, rayraft.DiskDict])
def test_other_exceptions_keep_the_changes(make: Any) -> None:
    def change(self: Any) -> None:
        transfer(ANN, self)
        raise BadCall("mine")

    machine = bank(make)
    with pytest.raises(BadCall, match=r"^mine$"):
        do(machine, change)
    assert (machine.instance.obj.rows[ANN], machine.instance.obj.fees) == (99, 1)


@pytest.mark.parametrize("make", [*MAPPINGS, set])
@pytest.mark.parametrize("method", ["read", "change", "wait"])
def test_lookup_is_refused_only_if_another_shard_owns_the_key(make: Any, method: str) -> None:
    machine = bank(make)
    for _ in range(5):  # the first calls of a query take another path
        assert_refused(machine, lambda self: FAR in self.rows, method)
    assert do(machine, lambda self: NEAR in self.rows, method) is (None if method == "wait" else True)


@pytest.mark.parametrize("make", [dict, rayraft.DiskDict])
def test_copy_of_an_initial_row_can_be_listed_but_not_looked_up(make: Any) -> None:
    machine = bank(lambda: make({FAR: 5}))
    assert_refused(machine, lambda self: self.rows[FAR], "read")
    assert_refused(machine, partial(transfer, FAR), "change_all")
    assert do(machine, lambda self: {key: self.rows[key] for key in self.rows}[ANN], "read") == 100
    do(machine, lambda self: self.rows.update({key: self.rows[key] + 1 for key in self.rows}), "change_all")
    assert machine.instance.obj.rows[NEAR] == 101


@pytest.mark.parametrize("make", [dict, rayraft.DiskDict])
def test_calls_without_keys_may_write_only_the_keys_of_their_shard(make: Any) -> None:
    def credit_in_place(self: Any) -> None:
        self.rows[ANN] -= 10
        self.rows[FAR] += 10

    machine = bank(make)
    assert_refused(machine, partial(transfer, FAR), "change_all")
    assert_refused(machine, credit_in_place, "change_all")
    assert do(machine, lambda self: self.rows.get(FAR), "change_all") is None
    do(machine, partial(transfer, NEAR), "change_all")
    for target in (FAR, NEAR):
        timer = do(machine, lambda self: rayraft.after(1, self.tick))
        do(machine, partial(transfer, target), FIRE_TIMER_COMMAND, timer)
    assert dict(machine.instance.obj.rows) == {ANN: 80, NEAR: 118}


@pytest.mark.parametrize("make", MAPPINGS[:-1])
@pytest.mark.parametrize("method", ["read", "change"])
def test_a_container_behaves_as_its_own_type(make: Any, method: str) -> None:
    def describe(self: Any) -> Any:
        rows = self.rows
        copies = rows.copy(), copy.copy(rows), copy.deepcopy(rows), pickle.loads(pickle.dumps(rows)), rows | rows
        views = list(rows.items()), list(reversed(rows.values())), rows.keys() & {ANN}, repr(rows.keys())
        return isinstance(rows, dict), json.dumps(rows), repr(rows), [*map(type, copies)], copies, views, rows

    machine = bank(make)
    before = machine.digest()
    assert do(machine, describe, method) == describe(machine.instance.obj)
    assert machine.digest() == before


def test_a_set_behaves_as_its_own_type() -> None:
    def describe(self: Any) -> Any:
        rows = self.rows
        return repr(rows), type(rows | {ANN}), type(copy.copy(rows)), {ANN} & rows, {ANN, NEAR} - rows, rows

    machine = bank(set)
    assert do(machine, describe) == describe(machine.instance.obj)


@pytest.mark.parametrize("make", [dict, rayraft.DiskDict])
def test_a_command_may_rebuild_a_container_without_changing_other_rows(make: Any) -> None:
    def rebuild(self: Any) -> None:
        self.rows = make({key: list(value) for key, value in self.rows.items()} | {ANN: [2]})

    machine = bank(make, [1])
    do(machine, rebuild)
    assert dict(machine.instance.obj.rows) == {ANN: [2], NEAR: [1]}


def test_a_command_stores_a_large_container_with_the_hash_of_its_own_type() -> None:
    def publish(self: Any) -> None:
        self.rows[ANN] = self.audit

    stored, direct = bank(rayraft.DiskDict), bank(rayraft.DiskDict)
    for machine in (stored, direct):
        machine.instance.obj.audit = list(range(500))
    do(stored, publish)
    do(direct, lambda self: self.rows.update({ANN: list(range(500))}))
    assert stored.digest() == direct.digest()


def test_the_only_shard_accepts_any_key() -> None:
    machine = bank(shard_count=1)
    do(machine, partial(transfer, FAR))
    assert do(machine, lambda self: self.rows[FAR], "read") == 9
    assert machine.services.shard.stray_write is not None


def test_an_old_entry_keeps_its_stray_write_which_a_query_can_read(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = Shards(Bank, 2)
    with monkeypatch.context() as patch:
        patch.setattr(APPLY_CONTEXT, "rules", ISOLATION_RULES - 1)
        do(shards.machines[0], lambda self: self.rows.update({FAR: 9}))
    with pytest.raises(BadCall, match=rf"wrote rows\[{FAR!r}\]"):
        shards.reshard(3)
    assert do(shards.machines[0], lambda self: self.rows[FAR], "read") == 9


def test_subclass_of_key_value_keeps_its_index_and_versions() -> None:
    class Store(rayraft.KeyValue):
        @rayraft.command(key="source")
        def rename(self, source: str, target: str) -> None:
            value = self.get(source)
            self.delete(source)
            self.put(target, value)

    machine = Shards(Store, 2).machines[0]
    run(machine, "put", ANN, 1, ttl=5.0)
    before = machine.digest()
    with pytest.raises(BadCall, match="hash tag"):
        run(machine, "rename", ANN, FAR)
    assert (machine.digest(), ask(machine, "scan")) == (before, [(ANN, 1)])


@dataclass
class Line:
    amount: int


def test_loop_over_many_flat_records_is_reverted() -> None:
    machine = bank(value=[each for number in range(200) for each in (Line(number), {"amount": number}, [number])])

    def change(self: Any) -> None:
        for record in [*self.rows[ANN], *self.rows[ANN]]:
            if isinstance(record, list):
                record.append(0)
            else:
                fields = record if isinstance(record, dict) else vars(record)
                fields["total"] = fields.pop("amount", [])
        self.rows[FAR] = 1

    assert_refused(machine, change)
    assert machine.instance.obj.rows[ANN][3:6] == [Line(1), {"amount": 1}, [1]]
