"""A query changes the object. The change is undone, no answer shows it, and a write is refused."""

from collections import defaultdict
from functools import cached_property
from typing import Any

import msgspec
import pytest

from rayraft.errors import BadCall
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.checks import query_guard
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import ask, restored, run, saved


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


CALLS: list[tuple[str, tuple[Any, ...], Any]] = [
    ("votes_for", ("bob",), 0),
    ("votes_at", ("there", "bob"), 0),
]


def used(machine: ObjectMachine) -> ObjectMachine:
    """Return a machine whose first queries were checked and changed nothing."""
    run(machine, "vote", "ann")
    for _ in range(query_guard.INITIAL_FULLY_CHECKED_CALLS + 1):
        for name, args in (("votes_for", ("ann",)), ("votes_at", ("here", "ann")), ("total", ())):
            ask(machine, name, *args)
    return machine


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize(("name", "args", "result"), CALLS)
def test_lookup_in_a_defaultdict_is_rolled_back_and_invisible_to_later_calls(
    name: str, args: tuple[Any, ...], result: Any, large: bool
) -> None:
    machine = used(ObjectMachine(Votes))
    if large:
        run(machine, "fill", 2 * query_guard.SMALL_STATE_ITEMS)
    before = machine.digest()
    for _ in range(5):
        assert ask(machine, name, *args) == result
        assert machine.digest() == before
    packet = pack_calls([encode_call(name, args, {})] * 3)
    assert [unwrap_result(answer) for answer in decode_results(machine.query(packet))] == [result] * 3
    assert machine.digest() == before
    run(machine, "vote", "bob")
    assert ask(machine, "votes_for", "bob") == 1


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize(("name", "args"), [("ticket", ()), ("remember", ("x",)), ("see", ("x",))])
def test_query_that_writes_is_refused_and_rolled_back(name: str, args: tuple[Any, ...], large: bool) -> None:
    machine = used(ObjectMachine(Votes))
    if large:
        run(machine, "fill", 2 * query_guard.SMALL_STATE_ITEMS)
    before = machine.digest()
    for _ in range(5):
        with pytest.raises(BadCall, match=f"the query {name} of Votes changes the object .*@rayraft.command"):
            ask(machine, name, *args)
        assert machine.digest() == before
    packet = pack_calls([encode_call(name, args, {}), encode_call("total", (), {})])
    assert unwrap_result(decode_results(machine.query(packet))[1]) == ask(machine, "total")


def test_mutation_by_a_query_that_raises_is_rolled_back() -> None:
    machine = used(ObjectMachine(Votes))
    before = machine.digest()
    for _ in range(5):
        with pytest.raises(ValueError, match="bob"):
            ask(machine, "fail", "bob")
        assert machine.digest() == before


def test_periodic_check_detects_a_query_that_starts_mutating_later() -> None:
    machine = used(ObjectMachine(Votes))
    before = machine.digest()
    ask(machine, "votes_at", "here", "bob")  # deep inside, after the first calls were good
    assert machine.digest() != before
    for number in range(query_guard.CHECK_INTERVAL_PACKETS):
        ask(machine, "votes_at", "here", f"name {number}")
    assert machine.guard is not None
    assert machine.guard.mutating_queries == {"votes_at": "by_place"}


def test_read_only_queries_are_not_flagged_as_mutating() -> None:
    machine = used(ObjectMachine(Votes))
    for _ in range(2 * query_guard.CHECK_INTERVAL_PACKETS):
        ask(machine, "total")
    assert machine.guard is not None
    assert machine.guard.mutating_queries == {}
    direct: Any = machine._queries["total"]
    assert direct == machine._object.total, "it is called without a check"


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


def test_query_may_mutate_attributes_excluded_by_getstate(caplog: pytest.LogCaptureFixture) -> None:
    machine = ObjectMachine(Connected)
    for number in range(20):
        ask(machine, "find", f"row {number}")
        run(machine, "add", "row")
    assert (Connected.opened, len(machine._object.memo)) == (1, 20)
    assert caplog.records == []
    run(machine, "add", "x")
    for _ in range(query_guard.INITIAL_FULLY_CHECKED_CALLS + 1):
        ask(machine, "look_up", "x")
    before = machine.digest()
    assert ask(machine, "look_up", "y") == 0
    assert machine.digest() == before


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
def test_cached_properties_filled_by_queries_do_not_affect_the_state(cls: type[Catalogue]) -> None:
    asked, other = ObjectMachine(cls), ObjectMachine(cls)
    ask(asked, "author", "Emma")
    ask(asked, "lent_to", "Emma")
    for author, title in (("Austen", "Emma"), ("Woolf", "Orlando")):
        for _ in range(5):
            assert ask(asked, "find", author) is None
        assert run(asked, "add", author, title) == run(other, "add", author, title)
        assert ask(asked, "find", author) == title
        assert asked.digest() == other.digest()
    assert saved(asked) == saved(other)


def test_cached_property_used_only_by_queries_is_not_recomputed_after_unrelated_commands() -> None:
    machine = ObjectMachine(Catalogue)
    run(machine, "add", "Austen", "Emma")
    for _ in range(query_guard.INITIAL_FULLY_CHECKED_CALLS + 1):
        ask(machine, "find", "Austen")
    made = Catalogue.made
    for _ in range(5):
        run(machine, "touch")
        assert ask(machine, "find", "Austen") == "Emma"
    assert Catalogue.made == made


def test_cached_property_mutated_by_commands_is_kept_in_snapshots() -> None:
    machine = ObjectMachine(Catalogue)
    ask(machine, "lent_to", "Emma")
    run(machine, "lend", "Emma", "ann")
    ask(machine, "lent_to", "Emma")
    run(machine, "lend", "Orlando", "bob")
    other = restored(Catalogue, saved(machine))
    assert [ask(other, "lent_to", title) for title in ("Emma", "Orlando")] == ["ann", "bob"]
    assert other.digest() == machine.digest()


class Book:
    def __init__(self, title: str) -> None:
        self.title = title

    @cached_property
    def slug(self) -> str:
        return self.title.lower()


def test_cached_properties_of_nested_objects_do_not_affect_the_digest() -> None:
    class Shelf:
        def __init__(self) -> None:
            self.books: list[Book] = []

        @command
        def add(self, title: str) -> None:
            self.books.append(Book(title))

        @query
        def slugs(self) -> list[str]:
            return [book.slug for book in self.books]

    asked, other = ObjectMachine(Shelf), ObjectMachine(Shelf)
    for machine in (asked, other):
        run(machine, "add", "Emma")
    assert ask(asked, "slugs") == ["emma"]
    assert vars(asked._object.books[0])["slug"] == "emma"
    assert asked.digest() == other.digest()
    run(other, "add", "Orlando")
    assert asked.digest() != other.digest()


def test_malformed_query_does_not_leak_a_cached_property_into_the_state() -> None:
    machine = ObjectMachine(Catalogue)
    for _ in range(query_guard.INITIAL_FULLY_CHECKED_CALLS + 1):
        ask(machine, "lent_to", "Emma")
    with pytest.raises(msgspec.DecodeError):
        machine.query(b"\xc1")
    assert "lent" not in vars(machine._object)


def test_query_of_plain_attributes_is_checked_without_saving_the_object() -> None:
    class Total:
        saves = 0

        def __init__(self) -> None:
            self.total = 7

        def __getstate__(self) -> dict[str, int]:
            type(self).saves += 1
            return {"total": self.total}

        @command
        def add(self) -> None:
            self.total += 1

        @query
        def read(self, increase: bool = False) -> int:
            if increase:
                self.total += 1
            return self.total

    machine = ObjectMachine(Total)
    saves = type(machine._object).saves
    assert (ask(machine, "read"), type(machine._object).saves) == (7, saves)
    with pytest.raises(BadCall, match="changes the object"):
        ask(machine, "read", True)
    assert ask(machine, "read") == 7
