"""Which constructor arguments count as changed."""

from __future__ import annotations

import math
import pickle
from dataclasses import dataclass
from decimal import Decimal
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


def changed(old: Any, new: Any) -> list[str]:
    stored = pickle.loads(pickle.dumps(plain_arguments(Shop, (old,), {})))
    return changed_parameters(stored, Shop, (new,), {})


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
    ],
)
def test_other_plain_values_are_changed(old: Any, new: Any) -> None:
    assert changed(old, new) == ["stock"]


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
