"""`linear_digest` depends on values and their order, on nothing else, and visits each object a few times at most."""

import pickle
import random
import sqlite3
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import closing
from functools import cached_property
from typing import Any

import numpy as np
import pytest

from rayraft.machine.hashing import linear
from rayraft.machine.hashing.linear import linear_digest
from rayraft.machine.pickling.reach import EndlessReduction
from tests.machine.hashing.test_columns import IRREGULAR, REGULAR


class Node:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)


class Cached(Node):
    @cached_property
    def total(self) -> int:
        return 1


class Database:
    def __init__(self, image: bytes) -> None:
        self.images = [image]

    def __getstate__(self) -> Any:
        return {"image": self.images[0]}


SHAPES: dict[str, Callable[[Any], Any]] = {
    "alone": lambda value: value,
    "column": lambda value: [value] * 20,
    "mixed column": lambda value: [0, "a", None] * 200 + [value],
    "attribute": lambda value: [Node(a=0, b=value) for _ in range(20)],
    "rows": lambda value: {number: {"a": number, "b": value} for number in range(20)},
    "deque": lambda value: deque([OrderedDict(a=value)] * 20),
}


def copy_of(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))


def with_parents(count: int) -> Any:
    project = Node(tasks=[])
    project.tasks += [Node(number=number, project=project) for number in range(count)]
    return {task.number: task for task in project.tasks}


def ring(count: int) -> Any:
    nodes = [Node(value=0) for _ in range(count)]
    for before, node in zip([nodes[-1], *nodes], nodes, strict=False):
        before.next, node.previous = node, before
    nodes[-1].value = 1
    return nodes


def dense(count: int) -> Any:
    nodes = [Node(number=number) for number in range(int(count**0.5))]
    for node in nodes:
        node.peers = set(nodes)
    return nodes


def diamonds(count: int) -> Any:
    value: Any = 0
    for _ in range(count):
        value = [value, value]
    return value


def shared(count: int) -> Any:
    table = deque(range(count))
    return [Node(table=table) for _ in range(count)]


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_different_values_differ_and_copies_do_not(shape: Callable[[Any], Any]) -> None:
    values = [*REGULAR, *IRREGULAR, np.arange(2000), np.arange(2000)[::-1], "x" * 999, "x" * 998 + "y"]
    assert len({linear_digest(shape(value)) for value in values}) == len(values)
    for value in [*REGULAR, with_parents(20), dense(200), "x" * 999]:
        assert linear_digest(shape([value, value])) == linear_digest(shape([value, copy_of(value)]))


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_the_order_of_dicts_counts_but_not_that_of_sets_or_attributes(shape: Callable[[Any], Any]) -> None:
    filled = Cached(b=2, a=1)
    assert filled.total
    assert linear_digest(shape(filled)) == linear_digest(shape(Cached(a=1, b=2)))
    assert linear_digest(shape(Node(a=1, b=2))) == linear_digest(shape(Node(b=2, a=1)))
    assert linear_digest(shape({0, 8})) == linear_digest(shape({8, 0}))
    assert linear_digest(shape({"a": 1, "b": 2})) != linear_digest(shape({"b": 2, "a": 1}))


@pytest.mark.parametrize("make", [with_parents, ring, dense, diamonds, shared])
def test_the_work_is_linear(make: Callable[[int], Any], monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    hash_bytes = linear.xxh3_128_digest

    def counting(data: bytes) -> bytes:
        sizes[-1] += len(data)
        return hash_bytes(data)

    monkeypatch.setattr(linear, "xxh3_128_digest", counting)
    for count in (400, 1600):
        sizes.append(0)
        linear_digest(make(count))
    assert sizes[1] < 5 * sizes[0]


@pytest.mark.parametrize("seed", range(20))
def test_a_graph_hashes_like_its_copy_until_any_object_changes(seed: int) -> None:
    generator = random.Random(seed)
    nodes = [Node(value=generator.randrange(2)) for _ in range(generator.choice([5, 30]))]
    for node in nodes:
        kind = generator.choice([set, list, tuple, deque])
        node.peers = kind(generator.choices(nodes, k=generator.choice([0, 1, 2, 15])))
    digest = linear_digest(nodes)
    assert linear_digest(copy_of(nodes)) == digest
    generator.choice(nodes).value ^= 1
    assert linear_digest(nodes) != digest


def test_a_hook_may_return_an_instance_of_its_class() -> None:
    class Trimmed(Node):
        def __rayraft_digest__(self) -> Any:
            return Trimmed(value=self.value)

    assert (
        linear_digest(Trimmed(value=1, cache=1)) == linear_digest(Trimmed(value=1)) != linear_digest(Trimmed(value=2))
    )


def test_an_sqlite_image_counts_by_its_pages() -> None:
    def database(rows: list[int], *, is_reloaded: bool) -> Database:
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
            db.execute("create table numbers (number)")
            for row in rows:
                if is_reloaded:
                    db.deserialize(db.serialize())
                db.execute("insert into numbers values (?)", (row,))
            return Database(db.serialize())

    plain, reloaded = database([1, 2], is_reloaded=False), database([1, 2], is_reloaded=True)
    assert plain.images != reloaded.images
    assert linear_digest(plain) == linear_digest(reloaded) != linear_digest(database([1, 3], is_reloaded=False))


class Growing:
    def __getstate__(self) -> Any:
        return Growing()


def test_hook_that_keeps_making_objects_raises() -> None:
    with pytest.raises(EndlessReduction, match="pickling a Growing never ends"):
        linear_digest({"value": Growing()})


def test_chain_that_an_array_hides_is_not_taken_for_endless() -> None:
    first = None
    for number in range(11_000):
        first = Node(number=number, next=first)
    assert linear_digest(np.array([first])) != linear_digest(np.array([Node()]))


def test_dead_proxies_are_equal_and_differ_from_a_live_one() -> None:
    dead, live = [weakref.proxy(Node(a=number)) for number in range(2)], weakref.proxy(node := Node(a=0))
    assert linear_digest(dead[0]) == linear_digest(dead[1]) != linear_digest(live)
    del node
    assert linear_digest(live) == linear_digest(dead[0])
