"""The test for trees of built-in values."""

import sys
from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.util import plain_trees
from rayraft.util.plain_trees import CONTAINER_TYPES, MAX_DEPTH, PLAIN_TYPES, plain_bytes, plain_tree


class Text(str):
    pass


class Unhashable(type):
    __hash__ = None  # type: ignore[assignment]


class Holder:
    def __init__(self, held: Any) -> None:
        self.held = held


def test_the_containers_of_a_tree_are_listed_parents_first() -> None:
    inner = [1.5, None, b"x"]
    value = {"a": inner, 2: True}
    tree = plain_tree(value)
    assert tree is not None
    assert [*map(id, tree.containers)] == [id(value), id(inner)]
    assert plain_tree(5) == ([], [[5]], [{int}])


@pytest.mark.parametrize("other", [Text("a"), frozenset(), 1j, len, Unhashable("Odd", (), {})()], ids=lambda _: "")
def test_another_type_is_found_anywhere(other: Any) -> None:
    holder = Holder(other)
    for value in (other, [1, (other,)], {"a": {"b": other}}, {other: 1}, {(1, other): 1}, vars(holder)):
        assert plain_tree(value) is None


@pytest.mark.parametrize("value", [OrderedDict(), SimpleNamespace(), bytearray(), set()])
def test_other_containers_are_not_plain(value: Any) -> None:
    assert plain_tree([value]) is None


def test_copied_dicts_give_the_same_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_trees, "_INSTANCE_DICTS_HIDE_VALUES", True)
    value = {"a": [1]}
    tree = plain_tree(value)
    assert tree is not None
    assert tree.containers[0] is value
    assert plain_tree({"a": [1j]}) is None


def test_a_caller_can_allow_more_types() -> None:
    assert plain_tree([{1j}], leaf_types=PLAIN_TYPES | {complex}, container_types=CONTAINER_TYPES | {set})


def test_cycles_depth_and_repeats_are_limited() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    assert plain_tree(cycle) is None
    nested: Any = 1
    for _ in range(MAX_DEPTH):
        nested = [nested]
    assert plain_tree(nested)
    assert plain_tree([nested]) is None
    assert plain_tree([[0] * 100_000] * 100_000) is None


def test_the_limit_ignores_the_history_of_a_dict() -> None:
    once_mixed: dict[Any, int] = {0: 0, "a": 1, "b": 2}
    del once_mixed[0]
    for value in (once_mixed, {"a": 1, "b": 2}):
        assert plain_tree(value, 2)
        assert plain_tree(value, 1) is None


def test_the_bytes_depend_only_on_types_values_and_order() -> None:
    shared = [sys.intern("ab")]
    assert plain_bytes([shared, shared]) == plain_bytes([["".join("ab")], ["".join("ab")]])
    assert plain_bytes({"é": (1, 2**40, None, True, 0.5, b"x")}).hex() == (
        "7b7502000000c3a9280600000069010000006c030000000000000000044e5467000000000000e03f73010000007830"
    )
    assert len({*map(plain_bytes, [1, 1.0, True, "1", b"1", [1], (1,), 0.0, -0.0])}) == 9
