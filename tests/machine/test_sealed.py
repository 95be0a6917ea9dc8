"""Values that nodes keep without opening them."""

import datetime
import pickle
import sys
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import ModuleType
from typing import Any

import numpy
import pytest

from rayraft.errors import Unreadable
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import decode_call, decode_results, encode_call, unwrap_result
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sealed import Sealed, number, same
from rayraft.machine.wire.requests import COMPARISON_RULES, pack_calls
from tests.machine.support import for_both_stores, restored, saved


@dataclass
class Point:
    x: int
    tags: tuple[str, ...] = ()


def seal(value: Any) -> Sealed:
    return Sealed(pickle.dumps(value, 5))


class Store:
    """A `KeyValue` as its callers see it: they seal what is not plain."""

    def __init__(self, store_class: type = KeyValue) -> None:
        self.machine = ObjectMachine(store_class)

    def __call__(self, method: str, *args: Any, **kwargs: Any) -> Any:
        packet = pack_calls([encode_call(method, args, kwargs, self.machine.sealed.get(method, {}))])
        run = self.machine.apply if self.machine.methods[method] else self.machine.query
        return unwrap_result(decode_results(run(packet))[0])


@pytest.mark.parametrize(
    ("one", "other", "equal"),
    [
        ({"a": 1, "b": [2]}, {"b": [2], "a": 1}, True),
        ({1, 2, 3}, {3, 2, 1}, True),
        ((1, 2), (1.0, 2.0), True),
        (Decimal("1.0"), Decimal("1.00"), True),
        (Point(1, ("x",)), Point(1, ("x",)), True),
        (Point(1), Point(2), False),
        ({Point: 1}, {Point: 1}, True),
        (numpy.arange(3), numpy.arange(3), True),
        (numpy.arange(3), numpy.arange(4), False),
        (numpy.int64(5), 5, True),
        (numpy.float32(0.5), 0.5, True),
        ([Point(1), [Point(2)]], [Point(1), [Point(3)]], False),
        (datetime.timedelta(1), datetime.timedelta(hours=24), True),
        (Point(1), None, False),
        (Path("a"), Path("b"), False),
        (Path("a"), "a", False),
        (PureWindowsPath("C:/a"), PureWindowsPath("c:/A"), True),
        (PureWindowsPath("a"), PurePosixPath("a"), False),
    ],
)
def test_pickled_opaque_values_compare_by_value(one: Any, other: Any, equal: bool) -> None:
    assert same(seal(one), seal(other)) is equal
    assert same(one, seal(other)) is equal
    assert same(seal(one), other) is equal


@pytest.mark.parametrize("module", [b"pathlib", b"pathlib._local"])
def test_equal_paths_with_different_pickles_are_the_same(module: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    split = Sealed(b"cpathlib\nPosixPath\n(V/\nVa\nVb\ntR.")  # the arguments that Python 3.12 stores
    joined = Sealed(b"c%s\nPosixPath\n(V/a\nVb\ntR." % module)  # those of 3.13 for Path("/a") / "b"
    assert same(split, joined)
    monkeypatch.setattr(APPLY_CONTEXT, "services", object())
    monkeypatch.setattr(APPLY_CONTEXT, "rules", COMPARISON_RULES - 1)
    assert not same(split, joined)  # an old log replays as it ran


@for_both_stores
def test_key_value_store_holds_values_whose_class_cannot_be_imported_on_the_node(
    store_class: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType("of_the_caller")
    exec("class Thing:\n    def __init__(self, x):\n        self.x = x", module.__dict__)
    monkeypatch.setitem(sys.modules, "of_the_caller", module)
    store, thing = Store(store_class), module.Thing(7)
    store("put", "a", thing)
    store("put_many", {"b": thing, "c": 1, "d": {"deep": [thing]}})
    monkeypatch.delitem(sys.modules, "of_the_caller")
    store.machine = restored(store_class, saved(store.machine))
    assert store("count") == 4
    assert store("get", "c") == 1
    assert store("compare_and_swap", "a", 5, 6) is False
    with pytest.raises(TypeError):
        store("increment", "a")
    with pytest.raises(Unreadable, match="of_the_caller"):
        store("get", "a")
    monkeypatch.setitem(sys.modules, "of_the_caller", module)
    assert store("get", "a").x == store("get_many", ["b"])["b"].x == store("scan", "d")[0][1]["deep"][0].x == 7
    assert store("compare_and_swap", "a", module.Thing(7), "next") is True


@pytest.mark.parametrize("first", [Decimal("0.5"), Fraction(1, 3), numpy.int64(3), datetime.timedelta(1)])
@for_both_stores
def test_increment_works_on_pickled_numeric_types(store_class: type, first: Any) -> None:
    store = Store(store_class)
    store("put", "n", first)
    assert store("increment", "n", first) == first + first == store("get", "n")


@for_both_stores
def test_increment_works_on_numpy_arrays(store_class: type) -> None:
    store = Store(store_class)
    store("put", "sum", numpy.ones(3))
    store("increment", "sum", numpy.ones(3))
    assert store("get", "sum").tolist() == [2, 2, 2]
    assert number(seal(numpy.ones(2))).sum() == 2


@for_both_stores
def test_key_value_subclass_receives_unpickled_values(store_class: type) -> None:
    class Points(store_class):  # type: ignore[misc]
        pass

    def received_by(cls: type, method: str, *args: Any) -> tuple[Any, ...]:
        return decode_call(encode_call(method, args, {}, ObjectMachine(cls).sealed.get(method, {}))).args

    assert type(received_by(store_class, "put", "key", {1})[1]) is Sealed
    for method in ObjectMachine(store_class).sealed:
        assert received_by(Points, method, *[{"key": {1}}] * 3) == ({"key": {1}},) * 3
