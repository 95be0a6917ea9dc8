"""Hashing large containers in chunks tells apart what hashing each value does, and nothing else."""

import enum
import pickle
import struct
import sys
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import cached_property
from typing import Any
from uuid import UUID

import pytest

from rayraft.machine.hashing import digest
from rayraft.machine.hashing.columns import hash_chunk
from rayraft.machine.hashing.content import content_digest, state_content
from rayraft.machine.hashing.digest import Walk, digest_of
from rayraft.machine.sealed import Sealed

COUNT = 300  # more than one chunk
Point = namedtuple("Point", "x y")


class Color(enum.Enum):
    RED = 1
    BLUE = 2


@dataclass
class Record:
    value: Any


@dataclass
class Other:
    value: Any


@dataclass(slots=True)
class Slotted:
    value: Any


class Summarized(Record):
    def __rayraft_digest__(self) -> int:
        return 0


class Cached(Record):
    @cached_property
    def cache(self) -> int:
        return 1


class Unhashable(type):
    __hash__ = None  # type: ignore[assignment]


def chunked(value: Any) -> bytes:
    return digest_of(value, state_content, hash_chunk)


REGULAR = [
    *(None, True, 1, 1.0, 1j, 0.0, -0.0, float("nan"), 1 << 80, "1", b"1", "\ud800", ""),
    *([], (), {}, set(), frozenset(), [1], (1,), [[1], []], [[], [1]], {1}, {"1"}, {"a", "b"}),
    *({1: 2}, {2: 1}, {True: 2}, {"a": 1, "b": 2}, {"b": 2, "a": 1}, [1j, 1], [1, 1j]),
    *(Record(1), Record(2), Other(1), Slotted(1), Slotted(2), Record(Other(1)), Record([Other(1)]), Point(1, 2)),
    *(Color.RED, Color.BLUE, Color, Record, len, Sealed(b"1"), Sealed(b"2"), Counter("a"), bytearray(b"1")),
    *(date(2020, 1, 1), datetime(2020, 1, 1), datetime(2020, 1, 1, tzinfo=UTC), Decimal(1), UUID(int=1)),
]
IRREGULAR = [
    *(Summarized(1), Cached(1), Record(Record(1)), {1, "a"}, OrderedDict(a=1), OrderedDict(a=2), deque([1])),
    Unhashable("Odd", (), {})(),
]
CONTAINERS: dict[str, Callable[[list[Any]], Any]] = {
    "list": list,
    "dict": lambda items: dict(enumerate(items)),
    "defaultdict": lambda items: defaultdict(list, enumerate(items)),
    "records": lambda items: [Other({"field": item}) for item in items],
}


def test_ordinary_values_are_hashed_in_chunks() -> None:
    assert hash_chunk(REGULAR, Walk(state_content))
    assert all(hash_chunk([value], Walk(state_content)) for value in REGULAR)
    assert not any(hash_chunk([value], Walk(state_content)) for value in IRREGULAR)


@pytest.mark.parametrize("container", CONTAINERS.values(), ids=CONTAINERS)
@pytest.mark.parametrize("filler", [0, Record(0)])
def test_one_different_item_changes_the_digest(container: Callable[[list[Any]], Any], filler: Any) -> None:
    values, rest = REGULAR + IRREGULAR, [filler] * 64
    states = [container(items) for value in values for items in ([value, *rest], [*rest, value])]
    assert len({*map(chunked, states)}) == len(states)


def test_every_chunk_and_every_key_counts() -> None:
    numbers = range(COUNT)
    states = [{(-1 if key == changed else key): 0 for key in numbers} for changed in numbers]
    assert len({*map(chunked, states)}) == COUNT


def test_sharing_interning_and_a_round_trip_do_not_count() -> None:
    shared = [Record({sys.intern("name"): REGULAR[:20]})] * COUNT
    copies = [Record({"".join("name"): pickle.loads(pickle.dumps(REGULAR[:20]))}) for _ in range(COUNT)]
    assert chunked(shared) == chunked(copies)
    assert chunked(REGULAR * 5) == chunked(pickle.loads(pickle.dumps(REGULAR * 5)))


def test_copies_of_a_class_count_as_one() -> None:
    one, other = (make_dataclass("Copy", ["value"]) for _ in range(2))
    assert chunked([one(1), 2, other(1)] * COUNT) == chunked([one(1), 2, one(1)] * COUNT)


def test_the_order_of_a_set_does_not_count() -> None:
    numbers = [number << 20 for number in range(COUNT)]
    one, other = set(numbers), {*numbers[::-1]}
    assert [*one] != [*other]
    assert chunked(one) == chunked(other) != chunked(one - {0} | {1})
    assert chunked([{0, 8}] * COUNT) == chunked([{8, 0}] * COUNT)


def test_the_bits_of_a_nan_do_not_count() -> None:
    nans = [struct.unpack(">d", bytes.fromhex(bits))[0] for bits in ("7ff8" + "0" * 12, "fffc" + "0" * 11 + "1")]
    assert len({chunked([{nan: [1.5, nan]}] * COUNT) for nan in nans}) == 1


def test_hooks_and_caches_keep_their_meaning() -> None:
    assert chunked([Summarized(1)] * COUNT) == chunked([Summarized(2)] * COUNT)
    cached = [Cached(1) for _ in range(COUNT)]
    before = chunked(cached)
    assert cached[5].cache
    assert chunked(cached) == before


def test_arrays_are_hashed_by_content() -> None:
    numpy = pytest.importorskip("numpy")
    array = numpy.arange(4).reshape(2, 2)
    assert chunked([array] * COUNT) == chunked([array] * (COUNT - 1) + [array.copy("F")]) != chunked([array.T] * COUNT)


@pytest.mark.parametrize("blob", [bytes(100_000), "é" * 100_000], ids=["bytes", "str"])
def test_long_values_count_and_are_not_copied_together(blob: Any) -> None:
    state = [{"data": blob, "size": 1}] * COUNT
    tracemalloc.start()
    try:
        before = chunked(state)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()
    state[7] = {"data": blob[1:], "size": 1}
    assert chunked(state) != before


def family(make: Callable[[Any], Any], orphan: int) -> Any:
    children: list[Any] = []
    parent = make(children)
    children += [make(None if number == orphan else parent) for number in range(COUNT)]
    return parent


@pytest.mark.parametrize("make", [Record, Slotted, lambda value: {"value": value}])
def test_cycles_are_hashed(make: Callable[[Any], Any]) -> None:
    assert chunked(family(make, 1)) == chunked(family(make, 1))
    assert len({chunked(family(make, orphan)) for orphan in (-1, 1, 255, COUNT - 1)}) == 4


def test_the_graph_of_a_value_gives_the_same_digest() -> None:
    state = [REGULAR * 5, IRREGULAR * 10, set(range(COUNT)), family(Slotted, 1), family(Record, 255)]
    assert digest._GraphWalk(state_content, hash_chunk).graph_of(state).digest() == chunked(state)


def test_repeats_do_not_take_exponential_time() -> None:
    def nested(leaf: int) -> Any:
        value: Any = leaf
        for _ in range(20):
            value = [value] * 64
        return value

    assert chunked(nested(1)) != chunked(nested(2))


def test_small_containers_keep_their_digests() -> None:
    assert chunked(REGULAR[:63]) == content_digest(REGULAR[:63])


def test_the_format_is_the_same_in_every_python() -> None:
    state = {"mixed": REGULAR * 5, "plain": {str(n): (n, n / 3) for n in range(COUNT)}, "set": set(range(COUNT))}
    assert chunked(state).hex() == "31b4c0650ac4afc7b30ef7e4c9c1cf01"
