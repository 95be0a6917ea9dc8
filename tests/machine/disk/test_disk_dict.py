"""Limits, aliases, and the places where a `DiskDict` can appear."""

import copy
import dataclasses
import pickle
import random
import threading
from functools import reduce
from typing import Any

import numpy
import pydantic
import pytest

import rayraft
from rayraft import DiskDict
from rayraft.errors import BadConfiguration, StateDiverged
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.disk import rows, values
from rayraft.machine.disk.keys import MAX_KEY_BYTES
from rayraft.machine.disk.references import Sharing, sharing
from rayraft.machine.disk.tables import StoredTable
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import LATEST_RULES, pack_calls
from rayraft.testing import Sandbox
from tests.machine.disk.support import FlakyEngine, on_engine, restarted
from tests.machine.support import ask, run


class Crawl:
    def __init__(self) -> None:
        self.seen: DiskDict[Any, Any] = DiskDict[Any, Any]()
        self.last: Any = None

    @rayraft.command
    def visit(self, url: str, info: Any) -> None:
        self.last = self.seen[url] = info
        rayraft.emit("all", self.seen)

    @rayraft.command
    def do(self, work: Any) -> Any:
        return work(self)

    @rayraft.command
    def do_later(self, work: Any) -> None:
        rayraft.after(1, self.do, work)

    @rayraft.query
    def look(self, work: Any) -> Any:
        return work(self)

    @rayraft.query
    def all(self) -> DiskDict[Any, Any]:
        return self.seen


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> ObjectMachine:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)
    machine = on_engine(Crawl)
    run(machine, "visit", "a", [1])
    return machine


def is_on_disk(disk_dict: DiskDict[Any, Any]) -> bool:
    return isinstance(disk_dict._table, StoredTable)


REFUSED = {
    "long key": (lambda: ("k" * (MAX_KEY_BYTES + 1), 1), ValueError, "65,537 bytes exceeds the limit of 65,536"),
    "huge integer": (lambda: (1 << 1000, 1), ValueError, "at most 1000 bits"),
    "deep tuple": (lambda: (reduce(lambda key, _: (key,), range(16), ()), 1), ValueError, "at most 16 tuples"),
    "NaN": (lambda: (float("nan"), 1), ValueError, "NaN"),
    "frozenset": (lambda: (frozenset(), 1), TypeError, "not frozenset"),
    "large value": (lambda: ("a", bytes(1001)), ValueError, "1,001 bytes exceeds the limit of 1,000"),
    "unpicklable": (lambda: ("a", [threading.local()]), TypeError, "cannot be stored"),
    "nested": (lambda: ("a", {"x": DiskDict()}), TypeError, "contains a DiskDict"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_invalid_key_or_value_is_rejected_and_changes_nothing(
    case: str, machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(values, "MAX_VALUE_BYTES", 1000)
    (item, error, message), before, standalone = REFUSED[case], machine.digest(), Crawl()
    for work in (lambda self: self.seen.__setitem__(*item()), lambda self: self.seen.update([("b", 1), item()])):
        with pytest.raises(error, match=message):
            run(machine, "do", work)
        with pytest.raises(error, match=message):
            standalone.do(work)
    assert (machine.digest(), ask(machine, "all"), standalone.seen) == (before, {"a": [1]}, {})


def test_key_of_exactly_the_maximum_length_is_accepted() -> None:
    assert list(DiskDict({"k" * MAX_KEY_BYTES: 1})) == ["k" * MAX_KEY_BYTES]


def test_unpicklable_in_place_change_is_reported_and_keeps_the_old_value(
    machine: ObjectMachine, caplog: pytest.LogCaptureFixture
) -> None:
    class Exits:
        def __reduce__(self) -> Any:
            raise SystemExit

    with pytest.raises(TypeError, match="keeps its previous content"):
        run(machine, "do", lambda self: self.seen["a"].append(threading.local()))
    with pytest.raises(SystemExit):
        run(machine, "do", lambda self: self.seen["a"].append(Exits()))
    run(machine, "do_later", lambda self: self.seen["a"].append(threading.local()))
    machine.apply(pack_calls([machine.timer_calls.encode(1)]))
    assert "keeps its previous content" in caplog.text
    assert ask(machine, "all") == {"a": [1]}


class NeedsFallback(Exception):
    def __init__(self, first: int, second: int) -> None:
        super().__init__(first + second)


class Unloadable(NeedsFallback):
    def __reduce__(self) -> Any:
        return Unloadable, ()


@pytest.mark.parametrize(("rules", "kind"), [(0, NeedsFallback), (0, Unloadable), (LATEST_RULES, Unloadable)])
def test_a_value_that_cannot_be_unpickled_can_be_deleted(
    machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch, rules: int, kind: type
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", rules)
    run(machine, "do", lambda self: self.seen.update(bad=kind(1, 2)))
    with pytest.raises(TypeError, match=r"the value at key 'bad' cannot be unpickled.*remove it with del"):
        run(machine, "do", lambda self: self.seen.popitem())
    run(machine, "do", lambda self: self.seen.__delitem__("bad"))
    assert ask(machine, "all") == {"a": [1]}


def test_values_evicted_from_memory_during_a_command_keep_their_in_place_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rows, "MAX_OPEN_BYTES", 2000)
    machine = on_engine(Crawl)

    def rewrite(self: Crawl) -> int:
        most, held = 0, self.seen.setdefault("a", [1])
        self.seen["array"] = numpy.zeros(2)
        for number in range(300):
            self.seen[number] = Settings(number)
        for number in self.seen.irange(0, 300):
            self.seen[number].tags.append(number)
            most = max(most, len(rows.CURRENT.rows.open_values))  # type: ignore[union-attr]
        held.append(2)
        return most

    assert run(machine, "do", rewrite) < 50
    found = ask(machine, "all")
    assert found["a"] == [1, 2]
    assert [found[number].tags for number in range(300)] == [[number] for number in range(300)]


@dataclasses.dataclass
class Settings:
    size: int
    tags: list[int] = dataclasses.field(default_factory=list)


def test_stored_value_counts_as_shared_while_user_code_references_any_nested_part() -> None:
    holder = (pickle.loads(pickle.dumps({"a": (Settings(1), [[]] * 2), "b": "text"})),)
    holder[0]["cycle"] = holder[0]
    assert not sharing(holder)
    for reach in (lambda v: v, lambda v: v["a"], lambda v: v["a"][0].tags, lambda v: vars(v["a"][0]), dict.items):
        part = reach(holder[0])
        assert sharing(holder)
        del part
        assert not sharing(holder)
    assert sharing(([random.Random()],)) == Sharing.UNKNOWN


def test_copies_of_a_disk_dict_are_in_memory_and_independent_of_the_original(machine: ObjectMachine) -> None:
    def copy_and_change(self: Crawl) -> list[Any]:
        copies = [self.seen.copy(), copy.copy(self.seen), copy.deepcopy(self.seen), self.seen | {}]
        copies.append(pickle.loads(pickle.dumps(self.seen)))
        for each in copies:
            each["b"] = 2
        return copies

    for copies in (run(machine, "do", copy_and_change), ask(machine, "look", copy_and_change)):
        assert copies == [{"a": [1], "b": 2}] * 5
        assert not any(map(is_on_disk, copies))
    argument = DiskDict(x=[1])
    run(machine, "do", lambda self: setattr(self, "last", argument))
    assert is_on_disk(machine._object.last)
    assert ask(restarted(machine, Crawl), "look", lambda self: (self.seen, self.last)) == ({"a": [1]}, {"x": [1]})


def test_rows_of_temporary_disk_dicts_are_removed_in_a_single_range_deletion(machine: ObjectMachine) -> None:
    for _ in range(20):
        run(machine, "do", lambda self: len(DiskDict(x=1)))
    machine.rows.flush()
    machine.rows.drop_unused_tables()
    assert isinstance(engine := machine.rows.engine, FlakyEngine)
    assert (len(engine.rows), engine.range_deletions) == (1, 1)


@dataclasses.dataclass
class WithFactory:
    seen: DiskDict[str, int] = dataclasses.field(default_factory=DiskDict)

    @rayraft.command
    def add(self, key: str) -> int:
        self.seen[key] = 1
        return len(self.seen)


class WithDefault(WithFactory):
    def __init__(self, seen: DiskDict[str, int] = DiskDict()) -> None:  # noqa: B008
        self.seen = seen


class WithPydantic(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    seen: DiskDict[str, int] = DiskDict()
    made: DiskDict[str, int] = pydantic.Field(default_factory=DiskDict)

    @rayraft.command
    def add(self, key: str) -> int:
        self.seen[key] = 1
        return len(self.seen)


@pytest.mark.parametrize(
    ("cls", "kwargs"),
    [
        (WithFactory, {}),
        (WithFactory, {"seen": DiskDict()}),
        (WithDefault, {}),
        (WithPydantic, {}),
        (WithPydantic, {"seen": DiskDict()}),
    ],
)
def test_disk_dict_from_a_default_or_constructor_argument_is_stored_on_disk(cls: type, kwargs: dict[str, Any]) -> None:
    for key in "ab":
        machine = ObjectMachine(cls, (), kwargs)
        assert is_on_disk(machine._object.seen)
        assert run(machine, "add", key) == 1, "replicas share nothing"


def test_disk_dict_as_a_class_attribute_is_rejected() -> None:
    class Shared(Crawl):
        index: DiskDict[str, int] = DiskDict()

    with pytest.raises(BadConfiguration, match=r"self\.index = rayraft\.DiskDict\(\)"):
        ObjectMachine(Shared)


def test_disk_dict_can_be_watched_and_survives_a_restart_in_a_sandbox() -> None:
    with Sandbox() as sandbox:
        crawl = sandbox.start(Crawl)
        crawl.visit("a", [1])
        changes = rayraft.watch(crawl, "all")
        crawl.visit("b", [2])
        assert changes.next(10).value == {"a": [1], "b": [2]}
        sandbox.restart()
        assert crawl.all() == {"a": [1], "b": [2]}
        assert not is_on_disk(DiskDict())


class Tags:
    def __init__(self) -> None:
        self.tags: DiskDict[str, Any] = DiskDict()

    @rayraft.command
    def tag(self, key: str, names: str) -> None:
        self.tags.setdefault(key, set()).update(names)
        self.tags["all"] = list(self.tags)

    @rayraft.command
    def order(self, key: str) -> None:
        self.tags[key] = list(self.tags[key])


@pytest.mark.long
def test_determinism_check_accepts_sets_in_a_disk_dict_unless_their_order_is_used() -> None:
    calls = [("tag", ("a", "abcdefgh")), ("tag", ("a", "ijkl"))]
    rayraft.check_determinism(Tags, calls)
    with pytest.raises(StateDiverged, match="order"):
        rayraft.check_determinism(Tags, [*calls, ("order", ("a",))])


@pytest.mark.parametrize(("value", "digests"), [({"pages": [1, 2]}, 0), ([range(3)], 1)])
def test_a_value_that_a_command_only_reads_is_hashed_again_unless_it_is_plain(
    machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch, value: Any, digests: int
) -> None:
    run(machine, "do", lambda crawl: crawl.seen.update(page=value))
    before = machine.digest()
    hashed = []
    digest_of = values.content_digest

    def counted(each: Any) -> bytes:
        hashed.append(each)
        return digest_of(each)

    monkeypatch.setattr(values, "content_digest", counted)
    assert run(machine, "do", lambda crawl: len(crawl.seen["page"])) == 1
    assert hashed == [value] * digests
    assert machine.digest() == before
