"""The iterators of `itertools` are saved in the same form in every version of Python."""

import copy
import itertools
import pickle
from typing import Any

import pytest

import rayraft
from rayraft.errors import Unreadable
from rayraft.machine.hashing.content import content_digest
from rayraft.testing import Sandbox

pytestmark = pytest.mark.filterwarnings("ignore:Pickle, copy, and deepcopy support:DeprecationWarning")
ITERATORS = [
    "count(1)",
    "count(5, -2)",
    "count(0.5, 0.25)",
    "count(2**63 - 3)",
    "repeat(None)",
    "repeat('a', 5)",
    "cycle([1, 1, None])",
    "cycle('abc')",
    "cycle([])",
    "chain([1, 2], (), 'ab')",
    "chain.from_iterable([[1], [2, 3]])",
    "islice(count(), 2, 12, 3)",
    "islice(cycle('ab'), 1, None)",
    "compress('abcd', [1, 0, 1, 1])",
    "filterfalse(None, [0, 1, '', 2])",
    "starmap(pow, [(2, 1), (2, 2), (2, 3)])",
]
# Pickled by Python 3.11, each after four items, with the items that follow. None holds an iterator over a string,
# because a digest includes the name of its type, which is another one in Python 3.10.
STORED = {
    "count(1)": (
        "8005951d000000000000008c0969746572746f6f6c73948c05636f756e749493944b05859452942e",
        "70c8d95001cc2af8f9c324d90fc82603",
        [5, 6, 7],
    ),
    "count(5, -2)": (
        "80059525000000000000008c0969746572746f6f6c73948c05636f756e749493944afdffffff4afeffffff869452942e",
        "35299ffe21619e56c2a03b4232452e44",
        [-3, -5, -7],
    ),
    "repeat(1, 6)": (
        "80059520000000000000008c0969746572746f6f6c73948c067265706561749493944b014b02869452942e",
        "50020e998651743f259060b81f1c8e24",
        [1, 1],
    ),
    "cycle('abc')": (
        "8005954c000000000000008c0969746572746f6f6c73948c056379636c659493948c086275696c74696e73948c04697465729493"
        "945d94288c0161948c0162948c01639465859452944b0162859452946806888694622e",
        "2dad621ce8895d6cbd9952f7151cea93",
        ["b", "c", "a"],
    ),
    "cycle((1, 2, 3, 4, 5, 6))": (
        "80059555000000000000008c0969746572746f6f6c73948c056379636c659493948c086275696c74696e73948c04697465729493"
        "94284b014b024b034b044b054b067494859452944b0462859452945d94284b014b024b034b0465898694622e",
        "4f17fbdf618a943dc0e83941eb8a869e",
        [5, 6, 1],
    ),
    "chain((1, 2, 3), (4, 5, 6))": (
        "80059555000000000000008c0969746572746f6f6c73948c05636861696e9493942952948c086275696c74696e73948c04697465"
        "729493944b014b024b0387944b044b054b0687948694859452944b026268066808859452944b01628694622e",
        "f8aea31088ff9d552cb86acf41113d32",
        [5, 6],
    ),
    "islice(count(), 1, 12, 2)": (
        "80059538000000000000008c0969746572746f6f6c73948c0669736c6963659493942868008c05636f756e749493944b08859452"
        "944b094b0c4b02749452944b08622e",
        "fdd35af4dc0bf46183cddc6a93b4da5a",
        [9, 11],
    ),
}


def take(iterator: Any, count: int) -> list[Any]:
    return [*itertools.islice(iterator, count)]


@pytest.mark.parametrize("used", [0, 1, 3, 4, 6, 7])
@pytest.mark.parametrize("expression", ITERATORS)
def test_copy_continues_and_has_the_same_digest(expression: str, used: int) -> None:
    original = eval(expression, dict(vars(itertools)))
    take(original, used)
    copies = [pickle.loads(pickle.dumps(original)), copy.deepcopy(original)]
    digests = {content_digest(each) for each in (original, *copies)}
    following = take(original, 8)
    assert [take(each, 8) for each in copies] == [following] * 2
    assert len(digests) == 1 or not following  # Python pickles an exhausted iterator over a list in two forms


@pytest.mark.parametrize("expression", STORED)
def test_stored_iterator_continues_and_keeps_its_digest(expression: str) -> None:
    data, digest, following = STORED[expression]
    live, stored = eval(expression, dict(vars(itertools))), pickle.loads(bytes.fromhex(data))
    take(live, 4)
    assert content_digest(live).hex() == content_digest(stored).hex() == digest
    assert take(stored, 3) == following


def test_other_stored_iterator_names_the_remedy() -> None:
    with pytest.raises(Unreadable, match=r"itertools\.product, which only Python 3\.13 and earlier"):
        pickle.loads(b"citertools\nproduct\n((I1\nI2\nttR(I0\ntb.")


class Dispatcher:
    def __init__(self) -> None:
        self.ids, self.workers = itertools.count(1), itertools.cycle("ab")

    @rayraft.command(atomic=True)
    def assign(self, fails: bool = False) -> tuple[int, str]:
        assigned = next(self.ids), next(self.workers)
        if fails:
            raise ValueError("no work")
        return assigned


def test_state_with_iterators_is_rolled_back_and_survives_restarts() -> None:
    with Sandbox() as sandbox:
        dispatcher = sandbox.start(Dispatcher)
        for expected in enumerate("ababa", 1):
            with pytest.raises(ValueError, match="no work"):
                dispatcher.assign(fails=True)
            assert dispatcher.assign() == expected
            sandbox.restart()
