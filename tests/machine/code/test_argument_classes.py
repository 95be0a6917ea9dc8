"""A group has one definition of each script class in its arguments, and only an upgrade changes it."""

import gc
import io
import random
import sys
import threading
import weakref
from dataclasses import dataclass
from enum import Enum
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.successors import find_successors
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.pickling.external_objects import Foreign
from rayraft.machine.sharding.moves.definitions import dumps_with_definitions, loads_for
from rayraft.machine.wire.requests import DEFINITION_RULES, LATEST_RULES
from rayraft.testing import Sandbox
from tests.machine.code.support import Client, Node, Shop, processes  # noqa: F401
from tests.machine.support import run, saved
from tests.releases import stamps

VALUES = "Status.PAID", "Fee()", "Order()", "Rush()", "Tip()"
ATTRS = """
import attrs
RATE = {rate}

@attrs.frozen
class Item:
    code: str = "lamp"

    def amount(self):
        return RATE
"""
PYDANTIC = """
import pydantic
RATE = {rate}

class Part(pydantic.BaseModel, frozen=True):
    size: int = pydantic.Field(1, gt=0)

class Item(pydantic.BaseModel, frozen=True):
    part: Part = Part()

    @pydantic.field_validator("part")
    @classmethod
    def check(cls, part):
        return part

    def amount(self):
        return RATE

Item.model_rebuild(_types_namespace=globals())
"""
BASE = """
import functools, itertools, random
from dataclasses import dataclass, field

class Priced:
    def amount(self):
        return 1
"""


def upgrade(node: Node, client: Client) -> None:
    stored = node.machine.upgrades.stored_classes()
    client.activate()
    vars(sys.modules["__main__"]).update(client.scope)
    packed = pack_class(Shop, find_successors(Shop, stored))
    node.machine.upgrades.dry_run(node.machine.upgrades.pickled_state(), packed)
    run(node.machine, UPGRADE_COMMAND, node.machine.version, packed, True)


def worker_of(client: Client) -> Client:
    """Return a process that has got the client's classes in a pickle, as a Ray task does."""
    client.activate()
    pickled = cloudpickle.dumps({name: value for name, value in client.scope.items() if not name.startswith("__")})
    worker = Client(script="")
    worker.activate()
    worker.scope = cloudpickle.loads(pickled)
    return worker


def check_one_definition(value: str, **script: str) -> None:
    node, client = Node(), Client(**script)
    senders = [client, client, client, Client(**script), worker_of(client)]
    for count, sender in enumerate(senders, 1):
        assert node.run(sender.call("add", value)) == (10, count)
    node, edited = Node(saved(node.machine)), Client(25, **script)
    for send, method in [(node.run, "add"), (node.ask, "quote")]:
        packet = edited.call(method, value)
        assert node.machine.reject_unloadable_calls(packet) is packet
        with pytest.raises(BadCall, match=r"differs .*RATE.*handle.cluster.upgrade\(Shop\)"):
            send(packet)
    assert node.ask(Client(**script).call("quote", value)) == (10, 5)
    assert node.ask(client.call("amounts")) == [10] * 5
    upgrade(node, edited)
    for each in (Node(saved(node.machine)), node):
        assert each.run(Client(25, **script).call("add", value)) == (25, 6)
        assert each.ask(client.call("amounts")) == [25] * 6
        with pytest.raises(BadCall, match="differs"):
            each.run(client.call("add", value))


@pytest.mark.parametrize("value", VALUES)
def test_other_definition_is_refused_until_an_upgrade(value: str) -> None:
    check_one_definition(value)


@pytest.mark.long
@pytest.mark.parametrize("script", [ATTRS, PYDANTIC], ids=["attrs", "pydantic"])
def test_other_definition_of_a_librarys_class_is_refused_until_an_upgrade(script: str) -> None:
    check_one_definition("Item()", script=script)


@pytest.mark.long
def test_attrs_class_is_the_same_under_another_hash_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    for count in (1, 2):
        monkeypatch.setattr("attr._make.hash", lambda _, seed=count: seed, raising=False)
        client = Client(script=ATTRS)
        monkeypatch.delattr("attr._make.hash")
        assert node.run(client.call("add", "Item()")) == (10, count)


@pytest.mark.long
def test_local_pydantic_model_leaves_the_variables_around_it_behind() -> None:
    script = "import pydantic\ndef main(lock):\n    class Job(pydantic.BaseModel):\n        amount = lambda self: 1\n"
    client = Client(script=script + "    return Job()")
    client.scope["lock"] = threading.Lock()
    assert Node().run(client.call("add", "main(lock)")) == (1, 1)


def test_foreign_object_can_be_referred_to_weakly() -> None:
    handle = Foreign("ActorHandle", b"", b"")
    assert weakref.ref(handle)() is handle


@pytest.mark.parametrize("value", [*stamps.VALUES[:-1], "made"])
def test_unedited_class_is_the_same_from_every_process(value: str) -> None:
    script = stamps.KINDS + "made = local(1)"
    node, client = Node(), Client(script=script)
    for count, sender in enumerate([client, Client(script="\n\n" + script), worker_of(client), client], 1):
        assert node.run(sender.call("add", value)) == (1, count)
        node = Node(saved(node.machine))


@pytest.mark.parametrize(
    ("change", "part"),
    [
        ("RATE = 11", "RATE"),
        ("def helper(): return 11", "helper"),
        ("Fee.RATES = (11,)", "Fee.RATES"),
        ("Fee.version = lambda self: 7", "Fee.version"),
        ("del Fee.version", "Fee.version"),
    ],
)
def test_change_in_a_running_client_is_refused(change: str, part: str) -> None:
    client, node = Client(), Node()
    for _ in range(3):
        node.run(client.call("add", "Fee()"))
    exec(change, client.scope)
    with pytest.raises(BadCall, match=rf"\(in {part}\)"):
        node.run(client.call("add", "Fee()"))
    assert node.ask(client.call("amounts")) == [10] * 3


def test_edit_of_a_function_inside_a_value_is_refused() -> None:
    script = BASE + "RULES = [functools.partial(lambda: {rate})]\nclass Item:\n    amount = lambda self: RULES[0]()"
    node = Node()
    node.run(Client(script=script).call("add", "Item()"))
    with pytest.raises(BadCall, match=r"\(in RULES\)"):
        node.run(Client(11, script=script).call("add", "Item()"))


def test_values_that_only_build_an_instance_may_differ() -> None:
    script = f"""{BASE}
serials = itertools.count()

@dataclass
class Item(Priced):
    seed: float = random.random()
    number: int = field(default_factory=itertools.count().__next__)

    def __post_init__(self):
        self.serial = next(serials)
"""
    node, client = Node(), Client(script=script)
    for sender in (client, client, client, Client(script=script)):
        assert node.run(sender.call("add", "Item()")) == (1, 1)


@pytest.mark.parametrize(
    ("setup", "body"),
    [
        ("", "count = 0\n    def __init__(self): Item.count += 1"),
        ("", "ids = itertools.count()\n    def __init__(self): self.id = next(self.ids)"),
        ("ids = itertools.count()", "def __init__(self): self.renew()\n    def renew(self): self.id = next(ids)"),
        ("rng = random.Random()", "def roll(self): return rng.random()"),
        ("from random import randint", "def __init__(self): self.roll()\n    def roll(self): return randint(1, 6)"),
        ("from random import random", "def __init__(self): self.roll()\n    def roll(self): return random()"),
        (
            "from rayraft.machine.pickling.external_objects import Foreign\n"
            "worker = Foreign('ActorHandle', random.randbytes(8), b'')",
            "def notify(self): worker.notify.remote()",
        ),
    ],
    ids=["counter", "class iterator", "global iterator", "generator", "its method", "its C method", "handle"],
)
def test_counters_generators_and_handles_are_no_edit(setup: str, body: str) -> None:
    script = f"{BASE}{setup}\nclass Item(Priced):\n    {body}"
    node, client = Node(), Client(script=script)
    for sender in (client, client, client, Client(script=script)):
        assert node.run(sender.call("add", "Item()")) == (1, 1)


def test_counter_that_a_method_reads_is_compared() -> None:
    script = "class Item:\n    count = 0\n    def __init__(self): Item.count += 1\n    amount = lambda self: self.count"
    node, client = Node(), Client(script=script)
    assert node.run(client.call("add", "Item()")) == (1, 1)
    with pytest.raises(BadCall, match=r"\(in Item.count\)"):
        node.run(client.call("add", "Item()"))


@pytest.mark.parametrize("table", ["[{rate}]", "[{rate}, 10**5000]", "dict(a={rate})"])
def test_edit_of_a_table_is_refused(table: str) -> None:
    script = f"TABLE = {table}\nclass Item:\n    amount = lambda self: bool(TABLE)"
    node = Node()
    for _ in range(2):
        assert node.run(Client(script=script).call("add", "Item()")) == (True, 1)
    with pytest.raises(BadCall, match=r"\(in TABLE\)"):
        node.run(Client(11, script=script).call("add", "Item()"))


def test_nested_namesakes_are_different_classes() -> None:
    nested = "    class Config:\n        size = {0}\n    @dataclass\n    class Line(Priced):\n        size = {0}\n"
    client = Client(script=f"{BASE}class A(Priced):\n{nested.format(1)}class B(Priced):\n{nested.format(2)}")
    node = Node()
    assert [node.run(client.call("add", value)) for value in ("A.Line()", "B.Line()", "A()", "B()")] == [(1, 1)] * 4


def test_stored_and_new_instances_share_a_sentinel() -> None:
    script = f"""{BASE}
MISSING = object()

@dataclass
class Item:
    price: object = MISSING

    def amount(self):
        return self.price is MISSING
"""
    node, client = Node(), Client(script=script)
    for count, sender in enumerate([client, client, client, Client(script=script)], 1):
        assert node.run(sender.call("add", "Item()")) == (True, count)
        assert Node(saved(node.machine)).run(sender.call("add", "Item()")) == (True, count + 1)


def test_registry_of_subclasses_does_not_change_their_base() -> None:
    script = f"""{BASE}
class Base(Priced):
    names = []

    def __init_subclass__(cls):
        cls.names.append(cls.__name__)

class A(Base): pass
class B(Base): pass
"""
    node, client = Node(), Client(script=script)
    assert [node.run(client.call("add", value)) for value in ("A()", "B()", "A()")] == [(1, 1)] * 3
    assert node.machine._object.items[0].names == ["A", "B"]


def test_query_stores_no_class() -> None:
    node = Node()
    node.run(Client().call("add", "Status.PAID"))
    assert node.ask(Client(20).call("quote", "Tip()")) == (20, 0)
    assert node.run(Client(30).call("add", "Tip()")) == (30, 1)


@pytest.mark.parametrize("seed", range(5))
def test_replicas_agree_despite_queries_validation_restarts_and_collections(seed: int) -> None:
    rng = random.Random(seed)
    clients, nodes = [Client(rate) for rate in (10, 10, 20)], [Node(), Node()]

    def outcome(send: Any, packet: bytes) -> Any:
        try:
            return send(packet)
        except BadCall as error:
            return str(error)

    for _ in range(30):
        client, value, number = rng.choice(clients), rng.choice(VALUES), rng.randrange(2)
        packet, snapshot = client.call("add", value), saved(nodes[number - 1].machine)
        match rng.choice(["add", "add", "add", "quote", "validate", "restart", "install", "clear"]):
            case "add":
                first, second = (outcome(node.run, packet) for node in nodes)
                assert first == second
                assert type(first) is str or first[0] == eval(value, client.scope).amount()
            case "quote":
                outcome(nodes[number].ask, client.call("quote", value))
            case "validate":
                assert nodes[number].machine.reject_unloadable_calls(packet) is packet
            case "restart":
                nodes[number] = Node(snapshot)
            case "install":
                nodes[number].machine.restore(io.BytesIO(snapshot))
            case "clear":
                for node in nodes:
                    node.run(client.call("clear"))
                gc.collect(number)
        assert nodes[0].ask(client.call("amounts")) == nodes[1].ask(client.call("amounts"))


@pytest.mark.parametrize("value", VALUES)
def test_classes_that_earlier_rules_left_in_the_state_are_kept(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", DEFINITION_RULES - 1)
    running = Node()
    for rate in (20, 10):
        running.run(Client(rate).call("add", value))
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    for node in (Node(saved(running.machine)), running):
        with pytest.raises(BadCall, match="differs"):
            node.run(Client(20).call("add", value))
        assert node.run(Client().call("add", value)) == (10, 3)


@pytest.mark.parametrize(("rate", "equal"), [(10, 3), (20, 2)])
def test_moved_rows_keep_their_definition(rate: int, equal: int, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = Node(), Node()
    target.run(Client().call("add", "Order()"))
    source.run(Client(rate).call("add", "Order()"))
    page = dumps_with_definitions([source.machine._object.items], {}, source.machine._object)
    monkeypatch.setattr(APPLY_CONTEXT, "services", target.machine.services)
    target.machine._object.items += loads_for(target.machine._object, page, {})[0]
    assert target.run(Client(rate).call("add", "Order()")) == (rate, equal)
    assert target.ask(Client().call("amounts")) == [10, rate, rate]


class Depot:
    def __init__(self) -> None:
        self.items: list[Any] = []
        self.disk: rayraft.DiskDict[int, Any] = rayraft.DiskDict()

    @rayraft.command
    def add(self, item: Any) -> Any:
        self.items.append(item)
        self.disk[len(self.disk)] = item
        return item

    @rayraft.command
    def add_later(self, item: Any) -> None:
        rayraft.after(1, self.add, item)

    @rayraft.command(atomic=True)
    def fail(self) -> None:
        raise LookupError

    @rayraft.query
    def count(self, item: Any) -> tuple[int, int]:
        return self.items.count(item), [*self.disk.values()].count(item)

    @rayraft.query(when=lambda self, item: item in self.items)
    def wait_for(self, item: Any) -> bool:
        return True


def test_class_is_the_same_in_timers_rows_guards_results_and_after_a_rollback() -> None:
    @dataclass(frozen=True)
    class Parcel:
        size: int

    with Sandbox() as sandbox:
        depot = sandbox.start(Depot)
        depot.add(Enum("Other", "A").A)
        waiting = depot.wait_for.remote(Parcel(1))
        assert depot.add(Parcel(1)) == Parcel(1)
        assert waiting.result()
        depot.add_later(Parcel(1))
        with pytest.raises(LookupError):
            depot.fail()
        sandbox.advance(2)
        assert depot.count(Parcel(1)) == (2, 2)


def test_key_value_store_accepts_values_of_an_edited_class() -> None:
    with Sandbox() as sandbox:
        store = sandbox.start(rayraft.KeyValue)
        for rate in (10, 20):
            store.put(str(rate), Client(rate).scope["Tip"](rate))
        assert [store.get(key).size for key in ("10", "20")] == [10, 20]
