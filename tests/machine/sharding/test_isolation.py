"""A call that uses the row of another key is refused. `tests.replica.test_reverting` has the revert."""

import copy
import heapq
import io
import itertools
import json
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import numpy
import pytest
from sortedcontainers import SortedDict

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sharding.isolation.foreign_rows import MAX_ITEMS
from rayraft.machine.sharding.isolation.refusals import StrayCommand
from rayraft.machine.sharding.routes import initial_shard_for_key
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import ISOLATION_RULES
from tests.machine.shards import Shards
from tests.machine.support import ask, run, saved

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

    def __rayraft_split__(self) -> dict[str, Any]:
        return {"fees": 0, "audit": []}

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
    return (ask if method == "read" else run_or_revert)(machine, method, *args)


def run_or_revert(machine: ObjectMachine, method: str, *args: Any) -> Any:
    """Run a command. If it is refused halfway, go back to a snapshot and run it again, as a node does."""
    snapshot, refusals = saved(machine), machine.services.refusals
    refusals.known.clear()
    refusals.rewind()
    with suppress(StrayCommand):
        return run(machine, method, *args)
    machine.restore(io.BytesIO(snapshot))
    refusals.rewind()
    return run(machine, method, *args)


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


CHANGES_IN_PLACE: list[tuple[Any, Callable[[Any], Any]]] = [
    (Account(), lambda account: setattr(account, "balance", 0)),
    (Account(), lambda account: account.history.append(1)),
    ([[number] for number in range(500)], lambda lists: lists[-1].append(1)),
    (list(range(500)), lambda heap: heapq.heapreplace(heap, 7)),
    (list(range(MAX_ITEMS + 1)), lambda numbers: numbers.append(1)),
    (deque([1, 2]), lambda queue: queue.rotate()),
    (({"a": 1},), lambda pair: pair[0].update(a=2)),
    ({1}, lambda members: members.symmetric_difference_update({1, 2})),
    (bytearray(3), lambda data: data.__setitem__(0, 1)),
    (numpy.zeros(3), lambda numbers: numbers.fill(1)),
]


@pytest.mark.parametrize("make", [dict, rayraft.DiskDict])
@pytest.mark.parametrize(("value", "change"), CHANGES_IN_PLACE)
def test_only_the_own_row_may_be_changed_in_place(make: Any, value: Any, change: Callable[[Any], Any]) -> None:
    machine = bank(make, value)
    assert_refused(machine, lambda self: change(self.rows[NEAR]))
    before = machine.digest()
    do(machine, lambda self: (self.rows[NEAR], change(self.rows[ANN])))
    assert machine.digest() != before


class Profile:
    @cached_property
    def title(self) -> str:
        return "Dr"


def test_read_of_another_row_may_fill_a_cached_property() -> None:
    assert do(bank(value=Profile()), lambda self: self.rows[NEAR].title) == "Dr"


@pytest.mark.parametrize(
    ("source", "first"),
    [(lambda rows: rows[ANN], [0]), (lambda rows: rows, ANN)],
)
def test_iterator_that_a_command_keeps_can_be_saved(source: Callable[[Any], Any], first: Any) -> None:
    machine = bank(value=[[number] for number in range(500)])
    do(machine, lambda self: self.audit.append(iter(source(self.rows))))
    machine.restore(io.BytesIO(saved(machine)))
    assert next(machine.instance.obj.audit[0]) == first


@pytest.mark.parametrize("make", [dict, OrderedDict])
@pytest.mark.parametrize("view", ["keys", "values", "items"])
def test_iterator_over_a_view_that_a_command_keeps_can_be_saved(make: Any, view: str) -> None:
    def keep(self: Any) -> None:
        self.audit = itertools.islice(getattr(self.rows, view)(), 2)
        next(self.audit)

    machine = bank(make, [1])
    do(machine, keep)
    machine.restore(io.BytesIO(saved(machine)))
    obj = machine.instance.obj
    assert list(obj.audit) == list(getattr(obj.rows, view)())[1:]


def test_loop_over_rows_that_refer_to_an_attribute_may_change_that_attribute() -> None:
    machine = bank()
    obj = machine.instance.obj
    obj.rows[NEAR] = Account(0, obj.audit)
    do(machine, lambda self: self.audit.append(len([*self.rows.values()])))
    assert obj.audit == [2]


def test_change_to_another_row_in_a_loop_is_refused() -> None:
    assert_refused(bank(value=[]), lambda self: [each.append(1) for each in self.rows.values()])


def test_refusal_stands_if_the_command_catches_it() -> None:
    def change(self: Any) -> None:
        with suppress(Exception):
            transfer(FAR, self)

    assert_refused(bank(), change)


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
        run_or_revert(machine, "rename", ANN, FAR)
    assert (machine.digest(), ask(machine, "scan")) == (before, [(ANN, 1)])
