"""The checksum of results depends on their values and order, and on nothing else."""

import pickle
import struct
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import Pickled
from rayraft.machine.checks.results import ResultChain
from rayraft.machine.wire.requests import LATEST_RULES
from tests.machine.hashing.test_columns import IRREGULAR, REGULAR, Record

SHAPES: dict[str, Callable[[Any], Any]] = {
    "pair": lambda value: (0, value),
    "record": Record,
    "short list": lambda value: [0] * 7 + [value],
    "rows": lambda value: [{"field": 0}] * 70 + [{"field": value}],
    "page": lambda value: {"next": None, "items": [Record(0)] * 20 + [Record(value)]},
}


@pytest.fixture(autouse=True)
def latest_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    monkeypatch.setattr(APPLY_CONTEXT, "hashes_linearly", True)


def chain_after(result: Any) -> ResultChain:
    chain = ResultChain()
    chain.hash_object(result)
    chain.add("give", Pickled(b""))
    chain.end_entry(1)
    return chain


def checksum(result: Any) -> int:
    return chain_after(result).latest.exact


def copy_of(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_different_results_differ(shape: Callable[[Any], Any]) -> None:
    values = [*REGULAR, *IRREGULAR, np.arange(2000), np.arange(2000)[::-1], np.arange(2000).reshape(2, -1)]
    assert len({checksum(shape(value)) for value in values}) == len(values)


@pytest.mark.parametrize("count", [2, 8, 300])
@pytest.mark.parametrize("make", [lambda number: (number,), Record])
def test_order_counts(make: Callable[[int], Any], count: int) -> None:
    items = [*map(make, range(count))]
    assert checksum(items) != checksum([items[1], items[0], *items[2:]])
    assert checksum(dict(enumerate(items))) != checksum(dict(reversed([*enumerate(items)])))


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_identity_set_order_and_the_bits_of_a_nan_do_not_count(shape: Callable[[Any], Any]) -> None:
    for value in REGULAR:
        assert checksum(shape([value, value])) == checksum(shape([value, copy_of(value)]))
    assert checksum(shape({0, 8})) == checksum(shape({8, 0}))
    [other_nan] = struct.unpack(">d", bytes.fromhex("fff8000000000001"))
    assert checksum(shape(float("nan"))) == checksum(shape(other_nan))


def test_a_result_with_many_repeats_equals_one_with_copies() -> None:
    part = Record([Record({1, "a"}), *range(1000)])
    assert checksum((part,) * 40) == checksum(tuple(copy_of(part) for _ in range(40))) != checksum((part,) * 41)


def test_a_repeated_large_value_is_not_copied_for_each_place() -> None:
    result = [(bytes(1 << 20),)] * 100
    tracemalloc.start()
    try:
        checksum(result)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1 << 20


class Cell(Record):
    def __getstate__(self) -> Any:
        return bytes(self.value) if self.value else {"value": 0}


@pytest.mark.parametrize("count", [1, 100])
def test_an_image_is_found_after_objects_of_its_class_that_have_none(count: int) -> None:
    assert chain_after([Cell(0)] * count).last_image_index == 0
    assert chain_after([Cell(0)] * count + [Cell(3)]).last_image_index == 1
