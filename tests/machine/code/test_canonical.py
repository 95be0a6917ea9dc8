"""Under earlier rules, a call with classes from a script has the same result whatever else its node has seen."""

import gc
import io
import random
import sys
from typing import Any

import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_call, decode_results, encode_call, load_call, unwrap_result
from rayraft.machine.code import canonical
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import unpickling
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.moves.definitions import dumps_with_definitions, loads_for
from rayraft.machine.wire.requests import pack_calls, unpack_calls
from tests.machine.code.support import Client, Node, Shop, earlier_rules, processes  # noqa: F401
from tests.machine.support import run, saved

VALUES = "Status.PAID", "Fee()", "Order()", "Rush()", "Tip()"


@pytest.mark.parametrize("seed", range(10))
def test_replicas_agree_despite_queries_validation_restarts_and_collections(seed: int) -> None:
    rng = random.Random(seed)
    clients = [Client(rate, version) for rate, version in [(10, 1), (10, 1), (20, 1), (30, 1), (40, 2), (50, 2)]]
    nodes, stored = [Node() for _ in range(3)], list[Any]()
    for _ in range(60):
        client, value, number = rng.choice(clients), rng.choice(VALUES), rng.randrange(3)
        identity = value, value not in ("Status.PAID", "Tip()") and client.version
        match rng.choice(["add", "add", "add", "quote", "quote", "validate", "restart", "install", "clear"]):
            case "add":
                stored.append(identity)
                packet = client.call("add", value)
                amount = eval(value, client.scope).amount()
                assert [node.run(packet) for node in nodes] == [(amount, stored.count(identity))] * 3
                if identity[1]:
                    client.scope["Fee"].scale = rng.randint(1, 3)
            case "quote":
                assert nodes[number].ask(client.call("quote", value))[1] == stored.count(identity)
            case "validate":
                packet = client.call("add", value)
                assert nodes[number].machine.reject_unloadable_calls(packet) is packet
            case "restart":
                nodes[number] = Node(saved(nodes[number].machine))
            case "install":
                snapshot = saved(nodes[number - 1].machine)
                nodes[number].machine.restore(io.BytesIO(snapshot))
            case "clear":
                stored.clear()
                for node in nodes:
                    node.run(client.call("clear"))
                gc.collect(number)
        first, *others = (node.ask(client.call("amounts")) for node in nodes)
        assert others == [first] * 2
        assert all(first)


@pytest.mark.parametrize("value", VALUES)
def test_class_that_only_queries_use_has_the_globals_of_each_query(value: str) -> None:
    node = Node()
    assert [node.ask(Client(rate).call("quote", value)) for rate in (10, 20)] == [(10, 0), (20, 0)]


def test_log_of_an_earlier_release_replays_with_the_first_globals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    node = Node()
    assert [node.run(Client(rate).call("add", "Fee()")) for rate in (10, 20)] == [(10, 1), (10, 2)]


def test_collection_between_the_two_passes_over_a_call_keeps_the_class(monkeypatch: pytest.MonkeyPatch) -> None:
    def canonicalize_and_collect(*args: Any) -> list[type]:
        known = canonical.canonicalize(*args)
        node.machine._object.clear()
        gc.collect()
        return known

    node = Node()
    node.run(Client().call("add", "Fee()"))
    with monkeypatch.context() as patch:
        patch.setattr(unpickling, "canonicalize", canonicalize_and_collect)
        node.run(Client().call("add", "Fee()"))
    assert node.run(Client().call("add", "Fee()")) == (10, 2)


def test_classes_without_instances_are_freed() -> None:
    node = Node()
    for version in range(3):
        node.run(Client(version=version).call("add", "Fee()"))
    assert len(canonical.canonical_classes()) == 3
    node.run(Client().call("clear"))
    gc.collect()
    assert not canonical.canonical_classes()


def test_rows_from_another_shard_get_the_classes_of_the_existing_rows() -> None:
    source, target = Node(), Node()
    for node in (source, target):
        node.run(Client().call("add", "Order()"))
    page = dumps_with_definitions([source.machine._object.items], {}, source.machine._object)
    shop = target.machine._object
    shop.items += loads_for(shop, page, {})[0]
    assert target.run(Client().call("add", "Order()")) == (10, 3)


@pytest.mark.parametrize("is_snapshot", [True, False], ids=["snapshot", "moved rows"])
def test_subclass_from_a_query_does_not_keep_its_base_in_the_state(is_snapshot: bool) -> None:
    client, source, target = Client(), Node(), Node()
    source.run(Client().call("add", "Fee()"))
    source.run(client.call("add", "Order()"))
    items = source.machine._object.items
    data = saved(source.machine) if is_snapshot else dumps_with_definitions([items], {}, source.machine._object)
    packet = client.call("quote", "Order()")
    uncollected = load_call(target.machine.decode_packet_calls(packet)[0])
    if is_snapshot:
        target.machine.restore(io.BytesIO(data))
    else:
        target.machine._object.items += loads_for(target.machine._object, data, {})[0]
    del uncollected
    assert target.ask(client.call("amounts")) == [10, 10]
    assert target.run(client.call("add", "Order()")) == (10, 2)


EDITED = """
class Meta(type):
    def rate(cls):
        return 1

class Base(metaclass=Meta):
    size: int
    extras = [1]
    registry = []

    def __init_subclass__(cls):
        cls.registry.append(cls)

class Item(Base):
    def amount(self):
        return Item.rate(), isinstance(self, Base), hasattr(self, "extras"), self.registry == [Item]
"""


@pytest.mark.parametrize("edit", [("", ""), ("return 1", "return 2"), ("size:", "count:"), ("extras = [1]", "")])
def test_edited_base_or_metaclass_behaves_as_in_the_client(edit: tuple[str, str]) -> None:
    running, client = Node(), Client(script=EDITED.replace(*edit))
    running.run(Client(script=EDITED).call("add", "Item()"))
    for node in (running, Node()):
        assert node.run(client.call("add", "Item()"))[0] == client.scope["Item"]().amount()


def test_rows_whose_class_has_a_metaclass_can_move_to_another_shard() -> None:
    source, target = Node(), Node()
    amount, _ = source.run(Client(script=EDITED).call("add", "Item()"))
    page = dumps_with_definitions(source.machine._object.items, {}, source.machine._object)
    assert loads_for(target.machine._object, page, {})[0].amount() == amount


def test_classes_from_one_factory_stay_distinct_within_a_call() -> None:
    client, node = Client(script="def make(n): return type('Fee', (), dict(amount=lambda self: n))()"), Node()
    node.run(client.call("extend", "make(1)", "make(2)"))
    for each in (node, Node(saved(node.machine))):
        assert each.ask(client.call("amounts")) == [1, 2]


FACTORY = """
from dataclasses import dataclass

def make(number):
    @dataclass(slots={rate} == 1)
    class Fee:
        def amount(self):
            return __class__ and number

    return Fee

kinds = [make(number) for number in range(3)]
"""


@pytest.mark.parametrize("seed", range(10))
def test_replicas_agree_on_classes_from_one_factory(seed: int) -> None:
    rng = random.Random(seed)
    clients, nodes = [Client(seed % 2, script=FACTORY) for _ in range(3)], [Node(), Node()]
    for _ in range(12):
        client, values = rng.choice(clients), [f"kinds[{number}]()" for number in rng.sample(range(3), 2)]
        packet = client.call(*rng.choice([("extend", *values), ("extend", *values), ("add", values[0]), ("clear",)]))
        results = [node.run(packet) for node in nodes]
        assert type(results[0]) is list or results[0] == results[1]
        assert nodes[0].ask(client.call("amounts")) == nodes[1].ask(client.call("amounts"))
        packet = client.call("quote", values[1])
        assert nodes[0].ask(packet)[1] == nodes[1].ask(packet)[1]
        nodes[1] = Node(saved(rng.choice(nodes).machine))


@pytest.mark.parametrize("slots", [0, 1])
def test_classes_from_one_factory_stay_distinct_once_they_were_sent_together(slots: int) -> None:
    client, node = Client(slots, script=FACTORY), Node()
    node.run(client.call("extend", "kinds[0]()", "kinds[1]()", "kinds[2]()"))
    for number in (1, 0, 2):
        node = Node(saved(node.machine))
        assert node.run(client.call("add", f"kinds[{number}]()")) == (number, 2)
    assert node.ask(client.call("amounts")) == [0, 1, 2, 1, 0, 2]


@pytest.mark.parametrize("queried", [[0], [1], [0, 1]])
def test_classes_from_one_factory_are_distinct_in_a_call_after_queries_have_sent_them(queried: list[int]) -> None:
    client, node = Client(script=FACTORY), Node()
    for number in queried:
        node.ask(client.call("quote", f"kinds[{number}]()"))
    node.run(client.call("extend", "kinds[0]()", "kinds[1]()"))
    assert node.ask(client.call("amounts")) == [0, 1]


def test_class_of_a_notebook_cell_that_ran_again_equals_the_first_in_one_call() -> None:
    client, node = Client(script=FACTORY), Node()
    node.run(client.call("add", "kinds[0]()"))
    node.run(client.call("extend", "make(0)()", "kinds[0]()"))
    assert node.run(Client(script=FACTORY).call("add", "kinds[0]()")) == (0, 4)


@pytest.mark.parametrize("route", ["result", "sealed value", "routing", "sandbox"])
def test_clients_own_class_is_not_overwritten_by_its_pickle(route: str) -> None:
    client = Client()
    client.activate()
    tip = client.scope["Tip"]
    if route == "sealed value":
        sys.modules["__main__"].Tip = tip
        assert unpickling.loads_result(pickle_value(tip())) == tip()
    elif route == "routing":
        assert decode_call(encode_call("add", (tip(),), {})).args == (tip(),)
    elif route == "sandbox":
        assert run(ObjectMachine(Shop), "add", tip()) == (10, 1)
    else:
        packet = client.call("extend", "Tip()")
        reply = Node().machine.apply(packet)
        client.activate()
        assert unwrap_result(decode_results(reply)[0]) == [tip()]
    client.scope["RATE"] = 20
    assert tip(3).amount() == 20


def test_shard_applies_each_call_of_a_packet_with_its_own_globals() -> None:
    node = Node()
    run(node.machine, ASSIGN_SHARD, 0, 1)
    packet = pack_calls([call for rate in (10, 20) for call in unpack_calls(Client(rate).call("add", "Fee()"))])
    assert [*map(unwrap_result, decode_results(node.machine.apply(packet)))] == [(10, 1), (20, 2)]


def test_dry_run_on_an_earlier_state_does_not_change_the_live_classes() -> None:
    node = Node()
    node.run(Client(10).call("add", "Fee()"))
    state = node.machine.upgrades.pickled_state()
    node.run(Client(20).call("add", "Fee()"))
    node.machine.upgrades.dry_run(state, pack_class(Shop))
    assert node.ask(Client().call("amounts")) == [20, 20]
