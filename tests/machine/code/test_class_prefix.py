"""Script classes are pickled and loaded once for many values, and no cache changes what a call or a result is."""

import pickle
import sys
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_calls, decode_results, encode_call, freeze_result, unwrap_result
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import argument_pickler
from rayraft.machine.pickling.argument_pickler import pickle_sealed
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.class_prefix import prefix_of
from rayraft.machine.pickling.portable import find_code
from rayraft.machine.pickling.unpickling import ClassMappingUnpickler
from rayraft.machine.sealed import Sealed, same
from rayraft.machine.wire.large_results import ResultSizeBudget
from rayraft.machine.wire.requests import COMPARISON_RULES, pack_calls
from tests.machine.code.support import Client, Node, processes  # noqa: F401
from tests.machine.code.test_argument_classes import upgrade
from tests.machine.support import saved
from tests.model.processes import Process

WARM = 16  # calls, after which the client and the node have cached a class
KINDS = """
import collections, dataclasses, datetime, enum, pydantic

class Color(enum.Enum):
    RED = 1

@dataclasses.dataclass
class Job:
    n: int
    color: Color = Color.RED
    day: datetime.date = datetime.date(2020, 1, 1)

@dataclasses.dataclass(frozen=True, slots=True)
class Slim:
    n: int

class Model(pydantic.BaseModel):
    n: int

Pair = collections.namedtuple("Pair", "n")

class Plain:
    def __init__(self, n):
        self.n = n

    def __eq__(self, other):
        return self.n == other.n
"""
VALUES = "Job({})", "Slim({})", "Model(n={})", "Pair({})", "Plain({})", "[Color.RED, {}]", "(Pair(0), Plain({}))"
CHANGING = """
import abc, array, collections, dataclasses, enum, itertools, types

RATE, TABLE, LEFT, RIGHT = 1, dict(a=[1]), [1, 2], [3]
IDS, NUMBERS, ORDERED = itertools.repeat(1, 5), array.array("i", [1]), collections.OrderedDict(a=[1])

class Config:
    __slots__ = "level", "__dict__"

CONFIG = Config()
CONFIG.level = CONFIG.other = 1

def helper(scale=1, *, shift=0):
    return RATE, TABLE, LEFT, RIGHT, IDS, NUMBERS, ORDERED, CONFIG, Level, LATER

def enclose(value):
    return lambda self: value

class Level(enum.Enum):
    LOW = [1]

class Base(abc.ABC):
    limit = 1

class Other(Base):
    pass

@dataclasses.dataclass
class Item(Base):
    n: int = 0
    tags = set()
    enclosed = enclose(1)

    @property
    def price(self):
        return helper()

    @staticmethod
    def fixed():
        return 1
"""
CHANGES = [
    "RATE = 2",
    "RATE = True",
    "del RATE",
    "LATER = 1",
    "TABLE['a'].append(2)",
    "TABLE['b'] = TABLE.pop('a')",
    "RIGHT.insert(0, LEFT.pop())",
    "LEFT.insert(0, RIGHT.pop())",
    "next(IDS)",
    "NUMBERS[0] = 2",
    "ORDERED['a'].append(2)",
    "CONFIG.level = 2",
    "CONFIG.other = 2",
    "CONFIG.more = 2",
    "Config.more = 2",
    "Level.LOW.value.append(2)",
    "helper.__defaults__ = (2,)",
    "helper.__kwdefaults__['shift'] = 2",
    "helper.note = 2",
    "def helper(): return 2",
    "Base.limit = 2",
    "Base.register(range)",
    "Item.limit = 2",
    "del Item.tags",
    "Item.tags.add(2)",
    "Item.__bases__ = (Other,)",
    "Item.__name__ = 'Renamed'",
    "Item.fixed = lambda: 2",
    "Item.fixed.__code__ = (lambda: 2).__code__",
    "Item.enclosed.__closure__[0].cell_contents = 2",
    "Item.__dataclass_fields__['n'].repr = False",
    "class Item: pass",
]
SENTINEL = """
MISSING = object()

class Task:
    def __init__(self, resets=False):
        self.due, self.resets = MISSING, resets

    def amount(self):
        global MISSING
        if self.resets:
            MISSING = object()
        return self.due is MISSING
"""


@pytest.fixture(autouse=True)
def empty_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(argument_pickler, "_cached_prefixes", {})
    monkeypatch.setattr(argument_pickler, "_skips_left", {})


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[Any]:
    calls: list[Any] = []
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or original(*args))
    return calls


def value_of(client: Client, expression: str) -> Any:
    client.activate()
    vars(sys.modules["__main__"]).update(client.scope)
    return eval(expression, client.scope)


def call(store: ObjectMachine, method: str, *args: Any) -> bytes:
    packet = pack_calls([encode_call(method, args, {}, store.sealed.get(method, {}))])
    return store.apply(packet) if store.methods[method] else store.query(packet)


def result_of(reply: bytes) -> Any:
    return unwrap_result(decode_results(reply)[0])


@pytest.mark.parametrize("value", VALUES)
def test_a_store_pickles_and_loads_a_class_once_for_all_values(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    client, store = Client(script=KINDS), ObjectMachine(rayraft.KeyValue)
    items = {f"{number:02}": value_of(client, value.format(number)) for number in range(40)}
    pickled = record_calls(monkeypatch, argument_pickler, "make_prefix")
    loaded = record_calls(monkeypatch, ClassMappingUnpickler, "_find_or_create")
    call(store, "put_many", items)
    reply = call(store, "scan")
    assert dict(result_of(reply)) == items
    assert 1 <= len(pickled) <= 2
    assert 1 <= len(loaded) <= 4
    assert result_of(call(store, "get", "07")) == items["07"]

    rerun = Client(script=KINDS)
    expected = {key: value_of(rerun, value.format(int(key))) for key in items}
    assert dict(result_of(reply)) == expected

    Process().activate()  # it lacks the classes
    values = [each for _, each in result_of(reply)]
    assert values[7] == result_of(call(store, "get", "07")) != values[8]


@pytest.mark.parametrize("load", [pickle.loads, pickle._loads])  # type: ignore[attr-defined]
def test_any_unpickler_loads_a_pickle_with_a_prefix(load: Any) -> None:
    client = Client(script=KINDS)
    data = pickle_sealed({}, value_of(client, "[Job(1), *[Pair(bytes(100_000))] * 2]"))
    assert prefix_of(data) is not None
    assert find_code(data) == "the class __main__.Job"
    Process().activate()
    job, first, second = load(data)
    assert (job.n, job.color, len(first.n)) == (1, type(job).color, 100_000)
    assert first is second


@pytest.mark.parametrize("value", ["Item(CONFIG)", "Item(helper)", "[Item(), lambda: 1]", "[bytes(99_999), Item()]"])
def test_a_value_with_code_or_an_object_of_its_class_or_a_late_class_has_no_prefix(value: str) -> None:
    given = value_of(Client(script=CHANGING), value)
    pickle_value(given)  # this caches the names of slots in the classes
    assert pickle_sealed({}, given) == pickle_value(given)


@pytest.mark.parametrize("change", CHANGES)
def test_a_client_notices_a_change(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    client = Client(script=CHANGING)
    for _ in range(WARM):
        before = pickle_sealed({}, value_of(client, "Item()"))
    pickled = record_calls(monkeypatch, argument_pickler, "make_prefix")
    assert pickle_sealed({}, value_of(client, "Item()")) == before
    assert not pickled

    exec(change, client.scope)
    after = pickle_sealed({}, value_of(client, "Item()"))
    argument_pickler._cached_prefixes.clear()
    assert after == pickle_sealed({}, value_of(client, "Item()")) != before


@pytest.mark.parametrize("value", VALUES)
def test_repeated_calls_neither_pickle_nor_load_their_classes(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    client, node = Client(script=KINDS), Node()
    for number in range(2 * WARM):
        node.machine.apply(client.call("extend", value.format(number)))
    pickled = record_calls(monkeypatch, argument_pickler, "make_prefix")
    loaded = record_calls(monkeypatch, ClassMappingUnpickler, "_find_or_create")
    packet = client.call("extend", value.format(0))
    assert node.machine.reject_unloadable_calls(packet) == packet
    node.machine.apply(packet)
    assert not pickled
    assert not loaded
    first, second, *_, last = node.machine.instance.obj.items
    assert last == first != second


@pytest.mark.parametrize("freeze", [freeze_result, lambda result: ResultSizeBudget().freeze(result)])
@pytest.mark.parametrize("value", VALUES)
def test_repeated_results_neither_pickle_nor_load_their_classes(
    value: str, freeze: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(script=KINDS)
    for number in range(WARM):
        unwrap_result(freeze(value_of(client, value.format(number))))
    pickled = record_calls(monkeypatch, argument_pickler, "make_prefix")
    loaded = record_calls(monkeypatch, ClassMappingUnpickler, "_find_or_create")
    result = value_of(client, value.format(99))
    frozen = freeze(result)
    assert unwrap_result(frozen) == result
    assert not pickled
    assert not loaded
    Process().activate()
    assert pickle.loads(frozen.data) == pickle.loads(frozen.data)  # it needs no cache


def test_a_result_gets_the_class_that_the_script_has_defined_since() -> None:
    client = Client(script=KINDS)
    frozen = [freeze_result(value_of(client, "Job(1)")) for _ in range(WARM)][-1]
    Process().activate()
    assert unwrap_result(frozen).n == 1
    for _ in range(2):  # like a cell of a notebook
        exec(KINDS, vars(sys.modules["__main__"]))
        assert type(unwrap_result(frozen)) is sys.modules["__main__"].Job


def test_a_caller_without_the_class_gets_the_attributes_that_it_had_for_each_result() -> None:
    client, limits, results = Client(script=CHANGING), (2, 3, 2), []
    for limit in limits:
        value_of(client, "Other").limit = limit
        results += [freeze_result(value_of(client, "Other()")) for _ in range(WARM)]
    assert prefix_of(results[-1].data) == prefix_of(results[WARM - 1].data) is not None
    Process().activate()
    assert [unwrap_result(each).limit for each in results] == [limit for limit in limits for _ in range(WARM)]


def add(node: Node, client: Client, value: str) -> Any:
    return node.run(client.call("add", value))


def test_a_changed_class_is_refused_and_upgraded_although_it_is_cached() -> None:
    client, node = Client(), Node()
    assert [add(node, client, "Order()") for _ in range(WARM)][-1] == (10, WARM)
    old_call = client.call("add", "Order()")
    client.scope["RATE"] = 40
    for _ in range(WARM):
        with pytest.raises(BadCall, match="RATE"):
            add(node, client, "Order()")
    upgrade(node, client)
    assert add(node, client, "Order()") == (20, WARM + 1)
    with pytest.raises(BadCall, match="RATE"):
        node.run(old_call)


def test_queries_do_not_decide_which_class_a_command_stores() -> None:
    asking, other, node = Client(rate=10), Client(rate=40), Node()
    node.run(asking.call("add", "Tip()"))
    for _ in range(WARM):
        assert node.ask(asking.call("quote", "Fee()")) == (10, 0)
    assert add(node, other, "Fee()") == (40, 1)
    with pytest.raises(BadCall, match="differs"):
        add(node, asking, "Fee()")


def test_a_node_with_a_cache_and_a_restarted_one_agree_on_sentinels(monkeypatch: pytest.MonkeyPatch) -> None:
    client, node = Client(script=SENTINEL), Node()
    assert all(add(node, client, "Task()")[0] for _ in range(2 * WARM))
    loaded = record_calls(monkeypatch, ClassMappingUnpickler, "_find_or_create")
    assert add(node, client, "Task()")[0] is True
    assert not loaded
    for value, is_missing in ("Task()", True), ("Task(resets=True)", False), ("Task()", True):
        packet = client.call("add", value)
        restarted = Node(saved(node.machine))
        assert node.run(packet) == restarted.run(packet) == (is_missing, 1)


def test_a_large_call_has_a_prefix_too() -> None:
    client, node = Client(script=KINDS), Node()
    for _ in range(3):
        packet = client.call("extend", "Plain(bytes(5 << 20))")
    assert prefix_of(decode_calls(packet)[0][:100_000]) is not None
    assert len(node.run(packet)[0].n) == 5 << 20


def test_the_caches_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.machine.code.known_prefixes._MAX_PREFIXES", 2)
    monkeypatch.setattr(argument_pickler, "_MAX_CACHED_PREFIXES", 2)
    node = Node()
    for _ in range(4):
        client = Client(script=SENTINEL)
        for _ in range(WARM):
            add(node, client, "Task()")
    assert 1 <= len(node.machine.services.argument_classes._known_prefixes._entries) <= 2
    assert 1 <= len(argument_pickler._cached_prefixes) <= 2


@pytest.mark.parametrize("value", VALUES)
def test_compare_and_swap_compares_the_content_of_another_runs_value(value: str) -> None:
    writer, rerun, store = Client(script=KINDS), Client(script=KINDS), ObjectMachine(rayraft.KeyValue)
    store.instance.obj.put("key", Sealed(pickle_value(value_of(writer, value.format(1)))))  # without a prefix
    assert result_of(call(store, "compare_and_swap", "key", value_of(rerun, value.format(2)), 0)) is False
    assert result_of(call(store, "compare_and_swap", "key", value_of(rerun, value.format(1)), 0)) is True


def test_earlier_entries_compare_such_values_by_their_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", COMPARISON_RULES - 1)
    writer, rerun, store = Client(script=KINDS), Client(script=KINDS), ObjectMachine(rayraft.KeyValue)
    call(store, "put", "key", value_of(writer, "Job(1)"))
    for client, is_equal in ((rerun, False), (writer, True)):
        expected = Sealed(argument_pickler.pickle_sealed({}, value_of(client, "Job(1)")))  # as clients sent it then
        packet = pack_calls([encode_call("compare_and_swap", ("key", expected, 0), {})])
        assert result_of(store.apply(packet)) is is_equal


def test_functions_with_other_variables_differ() -> None:
    client = Client(script=CHANGING)
    one, again, two = (Sealed(pickle_value(value_of(client, f"enclose({each})"))) for each in ("1", "1.0", "2"))
    assert same(one, again)
    assert not same(one, two)


@pytest.mark.parametrize("value", [{"name": "a", "tries": 1}, [1.5, None, bytes(100_000)], {"tags": ["x"]}, (1, {2})])
def test_a_value_without_script_classes_keeps_its_bytes(value: Any) -> None:
    assert pickle_sealed({}, value) == pickle_value(value)


def test_a_call_with_many_values_has_their_classes_twice_but_stores_whole_values() -> None:
    client, store = Client(script=KINDS), ObjectMachine(rayraft.KeyValue)
    items = value_of(client, "{str(n): (Job(n), Plain(n), n, [n])[n % 4] for n in range(100)}")
    encoded = encode_call("put_many", (items,), {}, store.sealed["put_many"])
    assert encoded.count(b"_make_skeleton_class") == 2 * 2
    assert find_code(decode_calls(pack_calls([encoded]))[0]) == "the class __main__.Job"
    assert store.reject_unloadable_calls(pack_calls([encoded])) == pack_calls([encoded])
    store.apply(pack_calls([encoded]))
    assert store.instance.obj.get("96").data == pickle_sealed({}, items["96"])
    assert dict(result_of(call(store, "scan"))) == items
