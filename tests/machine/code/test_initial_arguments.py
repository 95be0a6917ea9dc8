"""Which constructor arguments count as changed."""

import math
import pickle
import random
import re
import threading
from argparse import Namespace
from collections import deque
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rayraft.errors import BadConfiguration
from rayraft.machine.code.initial_arguments import changed_parameters, plain_arguments


class Shop:
    def __init__(self, stock: Any, price: int = 20, **extras: Any) -> None: ...


class UpgradedShop:
    def __init__(self, stock: Any, owner: str, price: int = 20, currency: str = "USD") -> None: ...


@dataclass(frozen=True)
class Config:
    rate: float
    model: Any = None


class Settings:
    def __init__(self, **values: Any) -> None:
        vars(self).update(values)


class OtherSettings(Settings):
    pass


class Slotted:
    __slots__ = ("rate",)

    def __init__(self, rate: float) -> None:
        self.rate = rate


def graph(size: int) -> Settings:
    nodes = [Settings(number=number) for number in range(size)]
    for node in nodes:
        vars(node)["neighbors"] = nodes
    return nodes[0]


def changed(old: Any, new: Any) -> list[str]:
    stored = pickle.loads(pickle.dumps(plain_arguments(Shop, (old,), {})))
    return [*{path.partition(".")[0] for path in changed_parameters(stored, Shop, (new,), {})}]


def cycle() -> list[Any]:
    items: list[Any] = [1]
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (1, 1.0),
        (math.nan, float("nan")),
        ([1, 2], (1, 2)),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        (object(), object()),
        (None, object()),
        ([object()], [object(), object()]),
        ({"rate": 1, "model": object()}, {"rate": 1, "model": object()}),
        ({object(): 1}, {object(): 2}),
        ({Config(1)}, {Config(1)}),
        (Config(1, object()), Config(1, object())),
        (cycle(), cycle()),
        (graph(30), graph(30)),
        [Settings(rate=1, lock=threading.Lock(), done=threading.Event(), token=object()) for _ in range(2)],
        (Settings(random=random.Random()), Settings(random=random.Random())),
        ({Slotted(1), Slotted(2)}, {Slotted(2), Slotted(1)}),
        (lambda: 1, lambda: 1),
        (Path("a"), "a"),
        (Namespace(rate=1), Namespace(rate=1, verbose=True)),
    ],
)
def test_equal_and_opaque_values_are_unchanged(old: Any, new: Any) -> None:
    assert changed(old, new) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (20, 25),
        (20, "20"),
        (None, 0),
        (Decimal(20), Decimal(25)),
        ([], [1]),
        ({"a"}, {"b"}),
        ({"a": [1]}, {"a": [2]}),
        ({"a": 1}, {"a": 1, "b": 1}),
        ({"rate": 1, "model": object()}, {"rate": 2, "model": object()}),
        (Config(1, object()), Config(2, object())),
        (Path("a"), Path("b")),
        (date(2020, 1, 1), date(2020, 1, 2)),
        (range(2), range(3)),
        (deque([1]), deque([2])),
        (Settings(rate=1, lock=threading.Lock()), Settings(rate=2, lock=threading.Lock())),
        ([Config(1, Settings(rates={"a": 1}))], [Config(1, Settings(rates={"a": 2}))]),
        (Settings(), OtherSettings()),
        (None, Settings()),
        (Slotted(1), Slotted(2)),
        ({Config(1)}, {Config(2)}),
        (graph(30), graph(31)),
        (datetime(2020, 1, 1, 1), datetime(2020, 1, 1, 2)),
        (re.compile("a"), re.compile("b")),
        (bytearray(b"a"), bytearray(b"b")),
        (min, max),
        (lambda: 1, lambda: 2),
        (partial(round, ndigits=1), partial(round, ndigits=2)),
        (Namespace(rate=1), Namespace(rate=2)),
    ],
)
def test_other_plain_values_are_changed(old: Any, new: Any) -> None:
    assert changed(old, new) == ["stock"]


@pytest.mark.long
def test_numbers_and_records_of_libraries_are_compared() -> None:
    numpy, attrs, pydantic = map(pytest.importorskip, ("numpy", "attrs", "pydantic"))
    model = pydantic.create_model("Model", rate=(int, ...))
    for make in (
        numpy.eye,
        numpy.float64,
        numpy.int32,
        attrs.make_class("Record", ["rate"]),
        lambda rate: model(rate=rate),
    ):
        assert changed(make(1), make(1)) == []
        assert changed(make(1), make(2)) == ["stock"]


def test_differing_fields_are_named() -> None:
    stored = plain_arguments(Shop, (Settings(rate=1, name="a", inner=Settings(key=print, size=1)),), {})
    given = Settings(rate=2, name="a", inner=Settings(key=repr, size=1))
    assert changed_parameters(stored, Shop, (given,), {}) == ["stock.rate", "stock.inner.key"]


def test_defaults_count_for_parameters_that_only_one_call_passes() -> None:
    stored = plain_arguments(Shop, (1, 25), {})
    assert changed_parameters(stored, Shop, (), {"price": 25, "stock": 1}) == []
    assert changed_parameters(stored, Shop, (1,), {}) == ["price"]
    assert changed_parameters(stored, Shop, (1, 25), {"color": "red"}) == ["extras"]


def test_required_parameter_without_a_stored_value_is_not_compared() -> None:
    assert changed_parameters(plain_arguments(Shop, (), {}), Shop, (1,), {}) == []
    assert changed_parameters(plain_arguments(Shop, (1,), {}), UpgradedShop, (1, "ann"), {}) == []


def test_new_parameter_is_compared_with_the_default_that_an_upgrade_uses() -> None:
    stored = plain_arguments(Shop, (1,), {})
    assert changed_parameters(stored, UpgradedShop, (1, "ann"), {"currency": "USD"}) == []
    assert changed_parameters(stored, UpgradedShop, (1, "ann"), {"currency": "EUR"}) == ["currency"]


def test_arguments_that_do_not_fit_are_refused() -> None:
    with pytest.raises(BadConfiguration, match=r"do not fit Shop\.__init__"):
        changed_parameters(plain_arguments(Shop, (1,), {}), Shop, (1, 2, 3), {})
