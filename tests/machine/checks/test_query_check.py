"""A query that changes the object runs as a command, so its answers are those of plain Python."""

import io
import itertools
import math
import random
from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property
from typing import Any

import numpy as np
import pytest

from rayraft import DiskDict, StaleFence
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import Call, encode_call
from rayraft.machine.checks import query_check
from rayraft.machine.checks.query_check import QueryWrites
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from rayraft.testing import Sandbox
from tests.machine.support import ask, run, saved


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


class Votes:
    def __init__(self) -> None:
        self.counts: dict[str, int] = defaultdict(int)
        self.by_place: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
        self.asked = 0
        self.order: list[str] = []
        self.seen: set[str] = set()

    @command
    def vote(self, name: str) -> int:
        self.counts[name] += 1
        self.by_place["here"][name] += 1
        return len(self.counts)

    @command
    def fill(self, count: int) -> None:
        self.counts.update({f"name {number}": number for number in range(count)})

    @query
    def votes_for(self, name: str) -> int:
        return self.counts[name]

    @query
    def votes_at(self, place: str, name: str) -> int:
        return self.by_place[place][name]

    @query
    def ticket(self) -> int:
        self.asked += 1
        return self.asked

    @query
    def remember(self, name: str) -> list[str]:
        self.order.append(name)
        self.latest = name
        return self.order

    @query
    def see(self, name: str) -> int:
        self.seen.add(name)
        return len(self.seen)

    @query
    def fail(self, name: str) -> None:
        self.counts[name] = 7
        raise ValueError(name)

    @query
    def total(self) -> int:
        return sum(self.counts.values())


def used(machine: ObjectMachine) -> ObjectMachine:
    """Return a machine whose first queries were checked and changed nothing."""
    run(machine, "vote", "ann")
    for _ in range(query_check.FIRST_CALLS + 1):
        for name, args in (("votes_for", ("ann",)), ("votes_at", ("here", "ann")), ("total", ())):
            ask(machine, name, *args)
    return machine


@pytest.mark.parametrize(
    ("name", "args"),
    [("votes_for", ("bob",)), ("votes_at", ("here", "bob")), ("ticket", ()), ("remember", ("x",)), ("see", ("x",))],
)
def test_query_that_writes_gives_the_answers_of_a_plain_instance(
    sandbox: Sandbox, name: str, args: tuple[Any, ...]
) -> None:
    handle, plain = sandbox.start(Votes), Votes()
    for _ in range(2):
        assert handle.vote("ann") == plain.vote("ann")
        for _ in range(5):
            assert handle.votes_at("here", "ann") == plain.votes_at("here", "ann")
        for _ in range(3):
            assert getattr(handle, name)(*args) == getattr(plain, name)(*args)
        sandbox.restart()


def test_query_that_raises_keeps_its_change(sandbox: Sandbox) -> None:
    handle = sandbox.start(Votes)
    with pytest.raises(ValueError, match="bob"):
        handle.fail("bob")
    assert handle.total() == 7


@pytest.mark.parametrize("seed", range(8))
def test_calls_in_flight_keep_their_order(sandbox: Sandbox, seed: int) -> None:
    handle, plain = sandbox.start(Votes), Votes()
    kinds = [("vote", "ann"), ("total",), ("ticket",), ("see", "x"), ("votes_for", "bob"), ("votes_for", "ann")]
    calls = random.Random(seed).choices(kinds, k=60)
    results = [getattr(handle, name).remote(*args) for name, *args in calls]
    assert [each.result() for each in results] == [getattr(plain, name)(*args) for name, *args in calls]


def test_change_is_traced_to_one_method_of_a_packet() -> None:
    machine = used(ObjectMachine(Votes))
    packet = pack_calls([encode_call("total", (), {}), encode_call("votes_for", ("bob",), {})])
    for writers in ([], ["votes_for"]):
        with pytest.raises(QueryWrites) as raised:
            machine.query(packet)
        assert (raised.value.writers, machine.query_check.is_dirty) == (writers, True)
        del machine._object.counts["bob"]
        machine.query_check.invalidate()


def test_large_object_is_sampled_and_always_shows_a_resized_attribute(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = used(ObjectMachine(Votes))
    monkeypatch.setattr(query_check, "FREE_SAMPLE_SECONDS", -1)
    monkeypatch.setattr(query_check, "MAX_SAMPLE_SECONDS", -1e9)
    run(machine, "fill", 2000)
    ask(machine, "total")
    monkeypatch.setattr(query_check, "linear_digest", None)
    assert ask(machine, "votes_at", "here", "bob") == 0
    with pytest.raises(QueryWrites):
        ask(machine, "votes_for", "bob")


def test_small_attributes_of_a_huge_object_are_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_check, "MAX_SAMPLE_SECONDS", -1)
    monkeypatch.setattr(query_check, "FREE_SAMPLE_SECONDS", math.inf)
    machine = used(ObjectMachine(Votes))
    run(machine, "vote", "ann")
    assert ask(machine, "votes_at", "here", "ann") == 2
    with pytest.raises(QueryWrites):
        ask(machine, "votes_at", "here", "bob")


def test_first_calls_are_compared_in_full_without_time_for_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_check, "FREE_SAMPLE_SECONDS", -1)
    monkeypatch.setattr(query_check, "MAX_SAMPLE_SECONDS", -1e9)
    machine = ObjectMachine(Votes)
    run(machine, "vote", "ann")
    for _ in range(10):
        ask(machine, "total")
    for _ in range(query_check.FIRST_CALLS - 1):
        ask(machine, "votes_at", "here", "ann")
    with pytest.raises(QueryWrites):
        ask(machine, "votes_at", "here", "bob")


def test_writer_honors_an_idempotency_key_and_a_reader_ignores_it(sandbox: Sandbox) -> None:
    handle = sandbox.start(Votes)
    for key, ticket in (("first", 1), ("second", 2)):
        keyed = handle.options(idempotency_key=key)
        assert keyed.total() == 0
        assert [keyed.ticket(), keyed.ticket.remote().result(), keyed.ticket()] == [ticket] * 3
    sandbox.restart()
    assert handle.ticket() == 3


def test_writer_honors_a_fence(sandbox: Sandbox) -> None:
    handle = sandbox.start(Votes)
    handle.options(fence="lock:2").vote("ann")
    stale = handle.options(fence="lock:1")
    assert stale.total() == 1
    for _ in range(2):
        with pytest.raises(StaleFence):
            stale.ticket()
    assert handle.options(fence="lock:2").ticket() == 1


class Sampler:
    def __init__(self, rng: Any) -> None:
        self.rng = rng
        self.ids = itertools.count()

    @command
    def draw(self) -> float:
        return self.rng.random()

    @query
    def sample(self) -> float:
        return self.rng.random()

    @query
    def new_id(self) -> int:
        return next(self.ids)


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
def test_query_advances_a_generator(sandbox: Sandbox, make: Any) -> None:
    handle, plain = sandbox.start(Sampler, args=(make(1),)), Sampler(make(1))
    for name in ("draw", "sample", "new_id", "sample", "new_id", "draw"):
        assert getattr(handle, name)() == getattr(plain, name)()


class Lists:
    def __init__(self) -> None:
        self.rows = DiskDict({"a": [1]})

    @command
    def touch(self) -> None: ...

    @query
    def grow(self) -> None:
        self.rows["a"].append(2)

    @query
    def get(self, key: str) -> list[int]:
        return self.rows.setdefault(key, [])

    @query
    def items(self) -> dict[str, list[int]]:
        return dict(self.rows)


def test_query_may_change_a_disk_dict(sandbox: Sandbox) -> None:
    handle = sandbox.start(Lists)
    handle.grow()
    assert handle.get("b") == []
    assert handle.items() == {"a": [1, 2], "b": []}


class Connected:
    """Has attributes that belong to its process, and leaves them out of its state."""

    opened = 0

    def __init__(self) -> None:
        self.rows: dict[str, int] = defaultdict(int)
        self.connection: object = None
        self.memo: dict[str, int] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {"rows": self.rows}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state, connection=None, memo={})

    @command
    def add(self, row: str) -> None:
        self.rows[row] += 1

    @query
    def find(self, row: str) -> int:
        if self.connection is None:
            type(self).opened += 1
            self.connection = object()
        self.memo[row] = len(row)
        return self.rows.get(row, 0)

    @query
    def look_up(self, row: str) -> int:
        return self.rows[row]


@pytest.mark.parametrize("limit", [-1, query_check.MAX_SAMPLE_SECONDS])
def test_query_may_change_attributes_that_getstate_omits(monkeypatch: pytest.MonkeyPatch, limit: float) -> None:
    monkeypatch.setattr(query_check, "MAX_SAMPLE_SECONDS", limit)
    monkeypatch.setattr(Connected, "opened", 0)
    machine = ObjectMachine(Connected)
    for number in range(20):
        ask(machine, "find", f"row {number}")
        run(machine, "add", "row")
    assert (Connected.opened, len(machine._object.memo)) == (1, 20)
    with pytest.raises(QueryWrites):
        ask(machine, "look_up", "y")


# --- cached properties ------------------------------------------------------------------------------------------------


class Catalogue:
    made = 0  # how often the caches were computed

    def __init__(self) -> None:
        self.books: list[tuple[str, str]] = []

    @cached_property
    def by_author(self) -> dict[str, str]:
        type(self).made += 1
        return dict(self.books)

    @cached_property
    def by_title(self) -> dict[str, str]:
        return {title: author for author, title in self.books}

    @cached_property
    def lent(self) -> dict[str, str]:
        return {}

    @command
    def add(self, author: str, title: str) -> int:
        self.books.append((author, title))
        self.__dict__.pop("by_author", None)
        return len(self.by_title)

    @command
    def lend(self, title: str, to: str) -> None:
        self.lent[title] = to

    @command
    def touch(self) -> None: ...

    @query
    def find(self, author: str) -> str | None:
        return self.by_author.get(author)

    @query
    def author(self, title: str) -> str | None:
        return self.by_title.get(title)

    @query
    def lent_to(self, title: str) -> str | None:
        return self.lent.get(title)


class Closed(Catalogue):
    """Defines the form of its state itself."""

    def __getstate__(self) -> Any:
        return sorted(self.__dict__.items())

    def __setstate__(self, state: Any) -> None:
        self.__dict__.update(state)


@pytest.mark.parametrize("cls", [Catalogue, Closed])
def test_cached_properties_behave_as_in_a_plain_instance(sandbox: Sandbox, cls: type[Catalogue]) -> None:
    handle, plain = sandbox.start(cls), cls()
    calls = [("author", "Emma"), ("lent_to", "Emma"), ("find", "Austen"), ("add", "Austen", "Emma")]
    for name, *args in [*calls, ("lend", "Emma", "ann"), *calls]:
        assert getattr(handle, name)(*args) == getattr(plain, name)(*args)


def test_cached_property_that_no_command_reads_is_not_state() -> None:
    machine = ObjectMachine(Catalogue)
    run(machine, "add", "Austen", "Emma")
    before = machine.digest()
    ask(machine, "find", "Austen")
    made = Catalogue.made
    run(machine, "touch")
    assert ask(machine, "find", "Austen") == "Emma"
    assert (Catalogue.made, machine.digest()) == (made, before)


# --- guards -----------------------------------------------------------------------------------------------------------


class Mailboxes:
    def __init__(self) -> None:
        self.boxes: dict[str, dict[str, list[int]]] = {"main": defaultdict(list)}

    @command
    def put(self, name: str, item: int) -> None:
        self.boxes["main"][name].append(item)

    @query(when=lambda self, name: self.boxes["main"][name])
    def take(self, name: str) -> int:
        return self.boxes["main"][name].pop()


def test_waiting_query_may_write(sandbox: Sandbox) -> None:
    handle = sandbox.start(Mailboxes)
    for item in range(3):
        taken = handle.take.remote("ann")
        handle.put("ann", item)
        assert taken.result() == item


def test_waiting_writer_honors_an_idempotency_key(sandbox: Sandbox) -> None:
    handle = sandbox.start(Mailboxes)
    for item in range(2):
        handle.put("ann", item)
    assert [handle.options(idempotency_key="key").take("ann") for _ in range(2)] == [1, 1]
    assert handle.take("ann") == 0


def test_guard_has_no_effect_and_needs_only_one_rebuild() -> None:
    machine = ObjectMachine(Mailboxes)
    initial, before = saved(machine), machine.digest()
    calls = [Call("take", ("ann",), {})]
    assert machine.guarded_calls.evaluate(calls).are_ready == [False]
    assert machine.query_check.is_dirty
    machine.restore(io.BytesIO(initial))
    assert machine.guarded_calls.evaluate(calls).are_ready == [False]
    assert (machine.digest(), machine.query_check.writers()) == (before, [])
