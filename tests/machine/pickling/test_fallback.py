"""Values that plain pickle changes or cannot load survive wherever a group stores them."""

import io
import pickle
import random
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import pytest

import rayraft
from rayraft.errors import ClassNotLoadable
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.recursion import dumps, use_compact_pickle_memo
from rayraft.machine.pickling.unpickling import loads, loads_result
from rayraft.machine.wire.requests import RESULT_SUBCLASS_RULES, pack_calls
from tests.machine.support import ask, restored, run, saved

pytestmark = pytest.mark.usefixtures("latest_rules")


class Declined(Exception):
    def __init__(self, code: int, *, card: str) -> None:
        super().__init__(f"card {card} was declined")
        self.code = code


class Missing(FileNotFoundError):
    def __init__(self, path: str) -> None:
        super().__init__(2, "not there", path)


class Formatted(ValueError):
    __slots__ = ("size",)

    def __init__(self, size: int) -> None:
        super().__init__(f"too large: {size}")
        self.size = size


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Proxy:
    def __init__(self) -> None:
        self.target = "text"

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


class Point(tuple[int, int]):
    def __new__(cls, x: int, y: int) -> Point:
        return super().__new__(cls, (x, y))


class Interned:
    def __new__(cls, name: str) -> Interned:
        made = super().__new__(cls)
        vars(made).update(name=name)
        return made


class Cache(OrderedDict[Any, Any]):
    def __init__(self, limit: int) -> None:
        super().__init__()
        self.limit = limit
        self.update(b=1, a=2)

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(key, value)
        assert len(self) <= self.limit


class Audited(list[int]):
    def __init__(self) -> None:
        self.writes = 0
        self.extend([1, 2])

    def extend(self, items: Any) -> None:
        super().extend(items)
        self.writes += 1


class Window(deque[int]):
    def __init__(self, *, size: int) -> None:
        super().__init__(range(9), size)


class Tree(defaultdict[str, Any]):
    def __init__(self) -> None:
        super().__init__(Tree)


class Labeled(Counter[str]):
    def __init__(self, items: Any, label: str = "") -> None:
        super().__init__(items)
        self.label = label


class Shadowed(OSError):
    def __init__(self, code: int) -> None:
        super().__init__(code)

    @property
    def errno(self) -> Any:
        return self.args[0]


class Recent(OrderedDict[Any, Any]):
    def __init__(self, limit: int = 2) -> None:
        super().__init__()
        self.limit = limit

    def __getitem__(self, key: Any) -> Any:
        self.move_to_end(key)
        return super().__getitem__(key)

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(key, value)
        if len(self) > self.limit:
            del self[next(iter(self))]

    def __repr__(self) -> str:
        return repr([*self])


class Prefixed(dict[str, Any]):
    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(f"x-{key}", value)


class Tags(set[int]):
    def __init__(self, owner: str, items: Any = ()) -> None:
        super().__init__(items)
        self.owner = owner


class FrozenTags(frozenset[int]):
    def __new__(cls, owner: str, items: Any = ()) -> FrozenTags:
        made = super().__new__(cls, items)
        vars(made).update(owner=owner)
        return made


class Locked(Counter[str]):
    def __init__(self, items: Any = ()) -> None:
        super().__init__(items)
        self.lock = threading.Lock()


def filled(mapping: Any) -> Any:
    for key in "edcba":
        mapping[key] = [mapping]
    return mapping


class Neighbors(set[Any]):
    pass


class Vertex:
    def __init__(self, name: int) -> None:
        self.edges: Any = ()
        self.name = name

    def __hash__(self) -> int:
        return hash(self.name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Vertex) and self.name == other.name


def graph(container: Callable[[Any], Any], seed: int = 0) -> list[Vertex]:
    rng, vertices = random.Random(seed), [Vertex(name) for name in range(12)]
    for vertex in vertices:
        vertex.edges = container([vertex, *rng.sample(vertices, 3)])
    return vertices


def tree() -> Tree:
    made = Tree()
    made["a"]["b"] = 1
    return made


CONTAINERS = {"set": set, "frozenset": frozenset, "dict": dict.fromkeys, "Counter": Counter, "subclass": Neighbors}
UNLOADABLE: dict[str, Callable[[], Any]] = {
    "exception": lambda: Declined(402, card="x"),
    "frozen exception": lambda: Frozen(3),
    "proxy": Proxy,
    "tuple": lambda: Point(1, 2),
    "OrderedDict": lambda: Cache(2),
    "list": Audited,
    "deque": lambda: Window(size=3),
    **{f"cycle in a {name}": lambda kind=kind: graph(kind) for name, kind in CONTAINERS.items()},
}
# Plain pickle changes these, or omits a part of them.
VALUES = UNLOADABLE | {
    "message": lambda: Formatted(7),
    "OSError": lambda: Missing("a.txt"),
    "property": lambda: Shadowed(5),
    "defaultdict": tree,
    "Counter": lambda: Labeled("aab", "letters"),
    "LRU cache": lambda: filled(Recent(limit=5)),
    "dict": lambda: filled(Prefixed()),
    "set": lambda: Tags("ann", [1, 2]),
    "frozenset": lambda: FrozenTags("ann", [1, 2]),
}


def describe(value: Any) -> Any:
    if type(value) is list:
        assert all(each in vertex.edges and each is value[each.name] for vertex in value for each in vertex.edges)
        return [(type(vertex.edges), sorted(each.name for each in vertex.edges)) for vertex in value]
    text = None if isinstance(value, Proxy) else (str(value), repr(value))
    return type(value), text, vars(value), getattr(value, "size", None)


class Shelf:
    def __init__(self) -> None:
        self.items: dict[str, Any] = {}
        self.rows = rayraft.DiskDict()

    @rayraft.command
    def put(self, kind: str, where: str = "items") -> None:
        getattr(self, where)["key"] = VALUES[kind]()

    @rayraft.command
    def keep(self, value: Any) -> Any:
        self.rows["key"] = value
        return value

    @rayraft.command(atomic=True)
    def fail(self) -> None:
        self.items.clear()
        raise ZeroDivisionError

    @rayraft.query
    def get(self) -> Any:
        return self.rows["key"]


class NewShelf(Shelf):
    pass


@pytest.mark.parametrize("kind", VALUES)
def test_value_survives_a_rollback_an_upgrade_and_a_snapshot(kind: str) -> None:
    machine = ObjectMachine(Shelf)
    run(machine, "put", kind)
    digest = machine.digest()
    with pytest.raises(ZeroDivisionError):
        run(machine, "fail")
    assert machine.digest() == digest
    run(machine, UPGRADE_COMMAND, 0, pack_class(NewShelf))
    assert describe(restored(Shelf, saved(machine))._object.items["key"]) == describe(VALUES[kind]())


@pytest.mark.parametrize("kind", VALUES)
def test_value_survives_on_disk(kind: str) -> None:
    machine = ObjectMachine(Shelf)
    run(machine, "put", kind, "rows")
    assert describe(machine._object.rows["key"]) == describe(VALUES[kind]())


SUBCLASSES = [kind for kind in VALUES if kind not in ("proxy", "tuple") and not kind.startswith("cycle")]


@pytest.mark.parametrize("kind", SUBCLASSES)
def test_subclass_survives_as_an_argument_and_as_a_result(kind: str) -> None:
    machine = ObjectMachine(Shelf)
    expected = describe(VALUES[kind]())
    assert describe(run(machine, "keep", VALUES[kind]())) == expected
    assert describe(machine._object.rows["key"]) == expected
    assert describe(ask(machine, "get")) == expected


@pytest.mark.parametrize("kind", ["OSError", "defaultdict"])
def test_plain_pickle_of_a_result_that_would_lack_what_its_constructor_sets_is_unreadable(kind: str) -> None:
    with pytest.raises(rayraft.Unreadable):
        loads_result(pickle.dumps(VALUES[kind]()))


def test_results_in_an_earlier_log_keep_their_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sessions store them."""
    monkeypatch.setattr(APPLY_CONTEXT, "rules", RESULT_SUBCLASS_RULES - 1)
    plain = pickle.dumps(VALUES["set"](), 5)
    machine = ObjectMachine(Shelf)
    [result] = decode_results(machine.apply(pack_calls([encode_call("keep", (VALUES["set"](),), {})])))
    assert result.data == plain


class Options(dict[str, Any]):
    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.__dict__ = self


class OrderedOptions(OrderedDict[str, Any]):
    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.__dict__ = self


@pytest.mark.parametrize("cls", [Options, OrderedOptions])
def test_dict_whose_items_are_its_attributes_stays_so(cls: type) -> None:
    machine = ObjectMachine(Shelf)
    result = run(machine, "keep", cls(rate=1))
    machine._object.items["key"] = cls(rate=1)
    in_snapshot = loads(dumps(machine._object.items), {})["key"]
    for options in (result, in_snapshot, machine._object.rows["key"]):
        assert (type(options), options.rate) == (cls, 1)
        options["rate"] = 5
        assert options.rate == 5


class Closures:
    def __init__(self) -> None:
        count = 0

        def add() -> None:
            nonlocal count
            count += 1

        self._add, self._read = add, lambda: count

    @rayraft.command
    def add(self) -> int:
        self._add()
        return self._read()

    @rayraft.command(atomic=True)
    def fail(self) -> None:
        self._add()
        raise ZeroDivisionError


def test_closures_share_their_variable_after_a_rollback_and_a_snapshot() -> None:
    machine = ObjectMachine(Closures)
    assert run(machine, "add") == 1
    with pytest.raises(ZeroDivisionError):
        run(machine, "fail")
    assert run(machine, "add") == 2
    assert run(restored(Closures, saved(machine)), "add") == 3


class Dotted(defaultdict[str, Any]):
    __getattr__, __setattr__ = defaultdict.__getitem__, defaultdict.__setitem__

    def __init__(self) -> None:
        super().__init__(Dotted)


@pytest.mark.parametrize("memo", [nullcontext, use_compact_pickle_memo])
def test_containers_load_without_rayraft_and_gain_no_keys(memo: Any) -> None:
    dotted = Dotted()
    dotted.a.b = 1
    with memo():
        data = dumps([dotted, filled(Recent(limit=5))])
    copy, cache = pickle.loads(data)
    assert b"rayraft" not in data
    assert (copy, copy.default_factory, [*cache]) == ({"a": {"b": 1}}, Dotted, [*"edcba"])


def test_counter_whose_constructor_creates_a_lock_is_saved() -> None:
    machine = ObjectMachine(Shelf)
    machine._object.items["key"] = Locked("aab")
    copy = restored(Shelf, saved(machine))._object.items["key"]
    assert (copy, copy.lock.locked()) == ({"a": 2, "b": 1}, False)


@pytest.mark.parametrize("kind", UNLOADABLE)
def test_value_on_disk_reaches_the_caller(kind: str) -> None:
    with pytest.raises((AttributeError, RecursionError, TypeError)):
        pickle.loads(pickle.dumps(VALUES[kind]()))
    machine = ObjectMachine(Shelf)
    run(machine, "put", kind, "rows")
    assert describe(ask(machine, "get")) == describe(VALUES[kind]())


@pytest.mark.parametrize("kind", UNLOADABLE)
def test_snapshot_of_an_earlier_release_loads(kind: str) -> None:
    machine = ObjectMachine(Shelf)
    machine.restore(io.BytesIO(pickle.dumps({"items": {"key": VALUES[kind]()}})))
    assert describe(machine._object.items["key"]) == describe(VALUES[kind]())


@pytest.mark.parametrize("seed", range(10))
def test_graph_with_mixed_containers_and_arrays_loads(seed: int) -> None:
    rng, array = random.Random(seed), pytest.importorskip("numpy").arange(100_000)
    vertices = graph(lambda items: rng.choice([*CONTAINERS.values()])(items), seed)
    copy, whole, view = loads(dumps([vertices, array, array[1:]]), {})
    view[0] = -1
    assert (describe(copy), whole[:3].tolist()) == (describe(vertices), [0, -1, 2])


def test_log_of_an_earlier_release_replays_without_the_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    machine = ObjectMachine(Shelf)
    run(machine, "put", "tuple")
    with pytest.raises(TypeError, match="__new__"):
        run(machine, "fail")


class Crowd:
    def __init__(self, name: str) -> None:
        self.name, self.members = name, set[Any]()

    def __hash__(self) -> int:
        return hash((self.name, len(self.members)))


class Broken:
    def __getstate__(self) -> int:
        return 1

    def __setstate__(self, state: int) -> None:
        raise ValueError("bad hook")


def crowd() -> Crowd:
    made = Crowd("a")
    made.members.add(made)
    return made


@pytest.mark.parametrize(
    ("make", "cause"), [(crowd, "AttributeError"), (Broken, "bad hook"), (lambda: Interned("a"), "__new__")]
)
def test_state_that_cannot_be_loaded_whole_is_refused(make: Callable[[], Any], cause: str) -> None:
    machine = ObjectMachine(Shelf)
    machine._object.items["key"] = make()
    with pytest.raises(ClassNotLoadable, match=cause):
        restored(Shelf, saved(machine))


class Database:
    class Table:
        rows = 3

    def __init__(self) -> None:
        self.table = self.Table()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.table, name)


def test_the_fallback_finds_a_nested_class() -> None:
    assert loads(dumps(Database()), {}).rows == 3
