"""A built-in object keeps its hash through a snapshot, and when code only looks at it."""

import io
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle
from typing import Any

import pytest

from rayraft.machine.hashing.linear import linear_digest
from rayraft.machine.pickling.recursion import dumps
from rayraft.machine.pickling.unpickling import loads


class Short(Exception):
    def __init__(self, who: str, amount: int) -> None:
        super().__init__(f"{who} lacks {amount}")


WITH_ATTRIBUTES: dict[str, Callable[[], Any]] = {
    "error": lambda: ValueError("x"),
    "OSError": lambda: OSError(2, "not there"),
    "own error": lambda: Short("ann", 2),
    "group": lambda: ExceptionGroup("all", [KeyError(1)]),
    "partial": lambda: partial(max, 1),
    "StringIO": lambda: io.StringIO("text"),
    "BytesIO": lambda: io.BytesIO(b"data"),
}
PRICES = {"tea": 1, "rice": 2}
COLLECTIONS = [PRICES, PRICES.items(), PRICES.values(), OrderedDict(PRICES), {1, 2}, [1, 2], (1, 2), range(2)]
COLLECTIONS += ["ab", "éà", b"ab", bytearray(b"ab"), array("b", [1, 2])]


def reloaded(value: Any) -> Any:
    return loads(dumps(value), {})


@pytest.mark.parametrize("copies", [1, 20], ids=["single", "column"])
@pytest.mark.parametrize("kind", WITH_ATTRIBUTES)
def test_attributes_count_but_not_whether_code_has_looked_for_them(kind: str, copies: int) -> None:
    values = [WITH_ATTRIBUTES[kind]() for _ in range(copies)]
    before = linear_digest(values)
    attributes = vars(values[0])
    assert linear_digest(values) == before
    assert linear_digest(reloaded(values)) == before
    attributes["added"] = 1
    assert linear_digest(values) != before


@pytest.mark.parametrize("make", [iter, enumerate, cycle, lambda items: reversed(dict.fromkeys(items))])
@pytest.mark.parametrize("items", COLLECTIONS, ids=lambda items: type(items).__name__)
def test_iterator_hashes_like_its_copies_at_every_later_step(make: Callable[[Any], Iterator[Any]], items: Any) -> None:
    iterators = [make(items)]
    digests = []
    for _ in range(4):
        iterators.append(reloaded(iterators[0]))
        [digest] = set(map(linear_digest, iterators))
        assert linear_digest(iterators * 12) == linear_digest(iterators[:1] * len(iterators) * 12)
        digests.append(digest)
        for each in iterators:
            next(each, None)
    assert len(set(digests[:3])) == 3
