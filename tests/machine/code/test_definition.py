"""Which copies of a script class a node treats as one class, in the entries of earlier rules."""

import random
from unittest import mock

import cloudpickle
import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.pickling import argument_pickler
from rayraft.machine.wire.requests import DEFINITION_RULES
from tests.machine.code.support import Client, Node, earlier_rules, processes  # noqa: F401
from tests.machine.support import saved
from tests.releases.stamps import KINDS, VALUES

ORDERS = """
import enum
from dataclasses import dataclass

class Status(enum.Enum):
    PAID = 1
    # more members

@dataclass(frozen=True)
class Line:
    status: object

    def is_paid(self):
        return self.status is Status.PAID

@dataclass(frozen=True)
class Order:
    line: object

    def amount(self):
        return AMOUNT
"""
PER_RUN = """
import enum
from dataclasses import dataclass

Status = enum.Enum("Status", "PAID")
CACHE = [Status.PAID] * {rate}

class Config:
    RUN_ID = {rate}

def main(started={rate}):
    @dataclass(frozen=True)
    class Key:
        def amount(self):
            return isinstance(self, Config) or started + len(CACHE)

    return Key()
"""


def test_instances_stay_equal_when_an_enum_that_their_methods_use_is_edited() -> None:
    script, node = ORDERS.replace("AMOUNT", "len(Status)"), Node()
    node.run(Client(script=script).call("add", "Order(1)"))
    edited = Client(script=script.replace("# more members", "SENT = 2"))
    for each in (Node(saved(node.machine)), node):
        assert each.run(edited.call("add", "Order(1)")) == (2, 2)


def test_instances_stay_equal_when_a_global_is_an_enum_member_in_only_one_run() -> None:
    script, node = ORDERS.replace("AMOUNT", "MODE is None") + "MODE = Status.PAID if {rate} else None", Node()
    assert [node.run(Client(run, script=script).call("add", "Order(1)")) for run in range(2)] == [(True, 1), (False, 2)]


@pytest.mark.parametrize("seed", range(10))
def test_replicas_agree_across_a_rolling_upgrade(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, script = random.Random(seed), ORDERS.replace("AMOUNT", "len(Status)") + "class Rush(Order): pass"
    clients = [Client(script=script.replace("# more members", more)) for more in ("", "SENT = 2") * 2]
    stampers = {client: rng.choice([argument_pickler.with_stamp, lambda cls, reduced: reduced]) for client in clients}
    nodes, stored = [Node(), Node()], list[str]()
    for rules in [0] * rng.randint(1, 8) + [DEFINITION_RULES - 1] * 8:
        client, value = rng.choice(clients), rng.choice(["Order(1)", "Rush(1)", "Order(Line(1))"])
        monkeypatch.setattr(APPLY_CONTEXT, "rules", rules)
        monkeypatch.setattr(argument_pickler, "with_stamp", stampers[client])
        stored.append(value)
        running, restored = (node.run(client.call("add", value)) for node in nodes)
        assert running == restored
        assert running[1] == stored.count(value)
        nodes[1] = Node(saved(rng.choice(nodes).machine))


def test_instances_stay_equal_when_a_class_that_they_only_call_is_edited() -> None:
    script, node = ORDERS.replace("AMOUNT", "Line(None).is_paid()"), Node()
    for count, text in enumerate([script, script.replace(" is Status", " == Status")], 1):
        assert node.run(Client(script=text).call("add", "Order(1)")) == (False, count)


def test_values_that_differ_between_runs_do_not_make_instances_unequal() -> None:
    node = Node()
    assert [node.run(Client(run, script=PER_RUN).call("add", "main()")) for run in range(3)] == [(0, 1), (2, 2), (4, 3)]


def test_log_of_an_earlier_release_replays_with_the_first_enum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    script, node = ORDERS.replace("AMOUNT", "len(Status)"), Node()
    clients = [Client(script=script.replace("# more members", more)) for more in ("", "SENT = 2")]
    assert [node.run(client.call("add", "Order(1)")) for client in clients] == [(1, 1), (1, 2)]


@pytest.mark.parametrize("seed", range(5))
def test_replicas_agree_when_workers_modify_their_copies_of_one_class(seed: int) -> None:
    rng, clients = random.Random(seed), [Client() for _ in range(4)]
    pickled = cloudpickle.dumps({name: clients[0].scope[name] for name in ("Fee", "Order", "Rush")})
    for scale, worker in enumerate(clients[1:], 1):
        worker.activate()
        worker.scope = cloudpickle.loads(pickled)
        worker.scope["Fee"].scale = scale
    nodes, stored = [Node(), Node()], list[tuple[int, str]]()
    for _ in range(20):
        client, value = rng.choice(clients), rng.choice(["Fee()", "Order()", "Rush()"])
        stored.append((client.scope["Fee"].scale, value))
        nodes[0].ask(rng.choice(clients).call("quote", "Rush()"))
        for node in nodes:
            assert node.run(client.call("add", value))[1] == stored.count(stored[-1])
            assert node.ask(client.call("amounts")) == [10 * scale for scale, _ in stored]
        nodes[1] = Node(saved(rng.choice(nodes).machine))


@pytest.mark.parametrize(
    "change", ["Fee.version = lambda self: 7", "Fee.version.__defaults__ = ([1],)", "del Fee.version"]
)
def test_replicas_agree_after_a_running_client_changes_a_method(change: str) -> None:
    client, node = Client(), Node()
    for each in (Client(), client):
        node.run(each.call("add", "Fee()"))
    exec(change, client.scope)
    packet = client.call("add", "Fee()")
    for replica in (Node(saved(node.machine)), node):
        assert replica.run(packet) == (10, 3)
        assert hasattr(replica.machine._object.items[0], "version") == hasattr(client.scope["Fee"], "version")


@pytest.mark.parametrize("value", VALUES)
def test_instance_from_a_client_that_sends_no_stamps_equals_a_new_one(value: str) -> None:
    node = Node()
    with mock.patch.object(argument_pickler, "with_stamp", lambda cls, reduced: reduced):
        node.run(Client(script=KINDS).call("add", value))
    for each in (Node(saved(node.machine)), node):
        assert each.run(Client(script=KINDS).call("add", value)) == (1, 2)
