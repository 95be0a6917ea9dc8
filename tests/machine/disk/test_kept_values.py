"""A change through an attribute that refers to a `DiskDict` value is stored, as with a dict."""

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy
import pytest

import rayraft
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.disk import kept_values, references
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import KEPT_VALUE_RULES
from tests.machine.disk.support import on_engine, restarted
from tests.machine.support import ask, run


class Shop:
    def __init__(self) -> None:
        self.carts: Any = rayraft.DiskDict(ann={"lines": []})
        self.current: Any = self.carts["ann"]["lines"]

    @rayraft.command
    def do(self, work: Callable[[Shop], Any]) -> Any:
        return work(self)

    @rayraft.command
    def put(self, user: str, cart: Any) -> Any:
        self.carts[user] = cart
        return cart

    @rayraft.command(atomic=True)
    def add(self, item: str) -> None:
        self.current.append(item)
        if not item:
            raise ValueError("no item")

    @rayraft.query
    def cart(self, user: str) -> Any:
        return self.carts.get(user)


class NewShop(Shop):
    pass


@dataclass(frozen=True)
class Currency:
    name: str


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> ObjectMachine:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", KEPT_VALUE_RULES)
    return on_engine(Shop)


def test_changes_through_a_kept_reference_survive_rollbacks_restarts_and_upgrades(machine: ObjectMachine) -> None:
    run(machine, "add", "tea")
    with pytest.raises(ValueError, match="no item"):
        run(machine, "add", "")
    other, packed = restarted(machine, Shop), pack_class(NewShop)
    for each in (machine, other):
        run(each, "add", "jam")
        run(each, "do", lambda self: self.carts["ann"]["lines"].append("oil"))
        run(each, UPGRADE_COMMAND, 0, packed)
        run(each, "do", lambda self: (self.current.append("rye"), setattr(self, "current", None)))
        assert ask(each, "cart", "ann") == {"lines": ["tea", "jam", "oil", "rye"]}
        assert not each.rows.kept.tables
    assert machine.digest() == other.digest()


def test_change_through_a_view_of_an_array_is_stored(machine: ObjectMachine) -> None:
    run(machine, "put", "bob", numpy.zeros(3))
    run(machine, "do", lambda self: setattr(self, "current", [{"deep": self.carts["bob"][1:]}]))
    run(machine, "do", lambda self: self.current[0]["deep"].fill(1))
    assert ask(machine, "cart", "bob").tolist() == [0, 1, 1]


@pytest.mark.parametrize(
    ("detach", "cart"),
    [
        (lambda self: self.carts.pop("ann"), None),
        (lambda self: self.carts.clear(), None),
        (lambda self: self.carts.update(ann=[]), []),
        (lambda self: self.carts.__setitem__("ann", 0), 0),
    ],
)
def test_reference_to_a_replaced_value_does_not_change_the_row(machine: ObjectMachine, detach: Any, cart: Any) -> None:
    run(machine, "do", detach)
    run(machine, "add", "tea")
    assert ask(machine, "cart", "ann") == cart


def test_object_is_not_searched_for_arguments_results_or_constants(
    machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(machine, "do", lambda self: setattr(self, "current", Currency("eur")))
    monkeypatch.delattr(kept_values, "reachable_parts")
    assert run(machine, "put", "bob", {"lines": [1]}) == {"lines": [1]}
    assert run(machine, "put", "bob", cart={"lines": [2]}) == {"lines": [2]}
    run(machine, "do", lambda self: self.carts.update(bob=[self.current]))
    assert not machine.rows.kept.tables


def test_search_starts_where_it_has_succeeded_before(machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    run(machine, "do", lambda self: vars(self).update(current=None, large=[[0]], recent=[self.carts["ann"]]))
    roots: list[Any] = []

    def search(root: Any, seen: set[int]) -> Iterator[Any]:
        roots.append(root)
        return references.reachable_parts(root, seen)

    monkeypatch.setattr(kept_values, "reachable_parts", search)
    run(machine, "do", lambda self: self.recent[0]["lines"].append("tea"))
    assert ask(machine, "cart", "ann") == {"lines": ["tea"]}
    assert roots
    assert not any(root is machine.instance.obj.large for root in roots)


def test_keeping_too_many_values_raises_and_loses_nothing(
    machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kept_values, "MAX_KEPT_VALUES", 1)
    with pytest.raises(ValueError, match=r"refer to 2 values of a DiskDict.*copy\.deepcopy"):
        run(machine, "do", lambda self: setattr(self, "other", self.carts.setdefault("bob", [])))
    run(machine, "do", lambda self: self.other.append("tea"))
    assert ask(machine, "cart", "bob") == ["tea"]
    run(machine, "do", lambda self: setattr(self, "other", copy.deepcopy(self.carts.setdefault("eve", []))))


def test_entry_of_an_older_version_changes_only_the_reference(
    machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", KEPT_VALUE_RULES - 1)
    run(machine, "add", "tea")
    assert ask(machine, "cart", "ann") == {"lines": []}
