"""The ready-made key-value store is compared with a plain dict."""

import enum
import io
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.machine.objects import ObjectMachine
from tests.machine.support import QUICK, ask, for_both_stores, run, saved
from tests.seeded import check_model
from tests.soak import Seeds

keys = st.text("ab\x00é\U0010ffff", max_size=4)
values = st.integers(-3, 3) | st.none() | st.text("xy", max_size=2)


class KeyValueModel(RuleBasedStateMachine):
    store_class: type = KeyValue

    def __init__(self) -> None:
        super().__init__()
        self.store = ObjectMachine(self.store_class)
        self.model: dict[str, Any] = {}

    @rule(key=keys, value=values)
    def put(self, key: str, value: Any) -> None:
        assert run(self.store, "put", key, value) is None
        self.model[key] = value

    @rule(items=st.dictionaries(keys, values, max_size=3))
    def put_many(self, items: dict[str, Any]) -> None:
        run(self.store, "put_many", items)
        self.model.update(items)

    @rule(key=keys)
    def delete(self, key: str) -> None:
        assert run(self.store, "delete", key) is (key in self.model)
        self.model.pop(key, None)

    @rule(key=keys, expected=values, new=values)
    def compare_and_swap(self, key: str, expected: Any, new: Any) -> None:
        same = self.model.get(key) == expected
        assert run(self.store, "compare_and_swap", key, expected, new) is same
        if same:
            self.model[key] = new

    @rule(key=keys, by=st.integers(-2, 2))
    def increment(self, key: str, by: int) -> None:
        before = self.model.get(key, 0)
        if isinstance(before, int):
            self.model[key] = before + by
            assert run(self.store, "increment", key, by) == before + by
        else:
            with pytest.raises(TypeError):
                run(self.store, "increment", key, by)

    @rule()
    def start_from_a_snapshot(self) -> None:
        data = saved(self.store)
        digest = self.store.digest()
        self.store = ObjectMachine(self.store_class)
        self.store.restore(io.BytesIO(data))
        assert self.store.digest() == digest

    @rule(key=keys, wanted=st.lists(keys, max_size=3))
    def get(self, key: str, wanted: list[str]) -> None:
        assert ask(self.store, "get", key, default="none") == self.model.get(key, "none")
        assert ask(self.store, "contains", key) is (key in self.model)
        assert ask(self.store, "get_many", wanted) == {k: self.model[k] for k in wanted if k in self.model}

    @rule(prefix=keys, limit=st.none() | st.integers(0, 3), start=st.none() | keys)
    def scan(self, prefix: str, limit: int | None, start: str | None) -> None:
        found = sorted(item for item in self.model.items() if item[0].startswith(prefix))
        assert ask(self.store, "scan", prefix, limit) == found[:limit]
        behind = [item for item in found if start is None or item[0] > start]
        assert ask(self.store, "scan", prefix, limit, after=start) == behind[:limit]

    @invariant()
    def nothing_is_lost_or_invented(self) -> None:
        assert ask(self.store, "scan") == sorted(self.model.items())
        assert ask(self.store, "count") == len(self.model)


class DiskKeyValueModel(KeyValueModel):
    store_class = DiskKeyValue


def test_key_value_matches_a_dict(seeds: Seeds) -> None:
    check_model(KeyValueModel, seeds(30, soak=200), steps=20)


def test_disk_key_value_matches_a_dict(seeds: Seeds) -> None:
    check_model(DiskKeyValueModel, seeds(15, soak=100), steps=20)


@for_both_stores
@QUICK
@given(st.one_of(st.integers(), st.binary(), st.none(), st.tuples(st.text())))
def test_non_string_key_is_rejected_and_changes_nothing(store_class: type, key: Any) -> None:
    store = ObjectMachine(store_class)
    calls = (
        ("put", key, 1),
        ("put_many", {"before": 1, key: 2}),
        ("increment", key),
        ("compare_and_swap", key, None, 1),
    )
    for method, *args in calls:
        with pytest.raises(TypeError, match="a key must be a string"):
            run(store, method, *args)
    assert ask(store, "scan") == []


class Colour(str, enum.Enum):
    """Its members are strings with the hashes of their names."""

    RED = "red one"


class Name(str):
    pass


@pytest.mark.parametrize("key", [Colour.RED, Name("red one")])
@for_both_stores
def test_str_subclass_key_is_treated_as_a_plain_string(store_class: type, key: Any) -> None:
    store = store_class()
    store.put(key, 1)
    store.put_many({key: 2, "blue": 3})
    assert store.increment(key) == 3
    assert store.compare_and_swap(key, 3, 4)
    assert store.get(key) == store.get("red one") == 4
    assert store.contains(key)
    found = store.get_many([key, "blue"]) | store.get_many(["green", key]) | store.get_many([5])
    assert found == {"blue": 3, "red one": 4}
    assert store.scan(Name("red")) == store.scan(after=Name("blue")) == [("red one", 4)]
    assert {type(name) for name in (*found, *store._data, *store._keys.irange())} == {str}
    assert store.delete(key)
    assert store.count() == 1


class Table:
    """Compares element by element, as arrays do: the result is neither true nor false."""

    def __init__(self, *cells: int) -> None:
        self.cells = cells

    def __eq__(self, other: object) -> Any:
        return self

    __ne__ = __eq__

    def __bool__(self) -> bool:
        raise ValueError("ambiguous")


def swaps(held: Any, expected: Any) -> bool:
    """Return whether a value counts as the expected one. The stored value must change only in that case."""
    machine = ObjectMachine(KeyValue)
    run(machine, "put", "key", held)
    swapped = run(machine, "compare_and_swap", "key", expected, "new")
    assert isinstance(ask(machine, "get", "key"), str) is swapped
    assert isinstance(swapped, bool)
    return swapped


def test_compare_and_swap_compares_array_like_values_by_content() -> None:
    assert not swaps(Table(1, 2), None)
    assert not swaps(None, Table(1, 2))
    assert not swaps(Table(1, 2), Table(1, 3))
    assert swaps(Table(1, 2), Table(1, 2))
    assert not swaps([Table(1, 2)], [Table(1, 3)])
    assert swaps([Table(1, 2)], [Table(1, 2)])


def test_compare_and_swap_supports_numpy_arrays_and_scalars() -> None:
    numpy = pytest.importorskip("numpy")
    array = numpy.arange(3)
    for expected in (None, 0, [0, 1, 2], numpy.ones(3), numpy.arange(4), array.astype(float)):
        assert not swaps(array, expected)
    assert swaps(array, numpy.arange(3))
    assert not swaps(numpy.array([]), None)
    assert not swaps(numpy.array([7]), None)
    assert swaps(numpy.float64(1.5), 1.5)
    assert not swaps(numpy.float64(1.5), 2)
    store = ObjectMachine(KeyValue)
    run(store, "put", numpy.array(["a"])[0], 1)
    assert ask(store, "scan") == [("a", 1)]


@for_both_stores
def test_scan_paginates_from_a_start_key(store_class: type) -> None:
    store = ObjectMachine(store_class)
    run(store, "put_many", {"before": 0, **{f"item {number}": number for number in range(7)}, "later": 0})
    pages, last = [], None
    while page := ask(store, "scan", "item", 3, after=last):
        pages.append([value for _, value in page])
        last = page[-1][0]
    assert pages == [[0, 1, 2], [3, 4, 5], [6]]


@for_both_stores
def test_scan_with_a_negative_limit_raises_value_error(store_class: type) -> None:
    with pytest.raises(ValueError, match="limit"):
        ask(ObjectMachine(store_class), "scan", limit=-1)


@for_both_stores
def test_get_many_rejects_a_single_key_instead_of_a_list(store_class: type) -> None:
    with pytest.raises(TypeError, match="use get for one key"):
        store_class().get_many("ab")


def test_after_excludes_its_key_and_a_range_includes_its_start() -> None:
    store = KeyValue()
    store.put_many({"a": 1, "b": 2})
    assert store.scan(after="a") == [("b", 2)]
    with pytest.raises(TypeError, match="unexpected keyword argument 'start'"):
        ask(ObjectMachine(KeyValue), "scan", start="a")
    assert store.scan_range(start="a") == [("a", 1), ("b", 2)]
