"""A put stays within its budget of Python calls on the leader."""

import sys
from contextlib import closing
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

import pytest

from tests.ray.loops import Caller, Loops

pytestmark = pytest.mark.long

MOST_CALLS = 150

Call = tuple[str, str]  # a file of the package, and a function


@pytest.fixture
def put(tmp_path_factory: pytest.TempPathFactory) -> list[Call]:
    """Return the calls of Python from one request to the next, of the put beside which least has happened."""
    called: list[CodeType] = []

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call":
            called.append(frame.f_code)

    with closing(Loops(tmp_path_factory.mktemp("put"), nodes=3)) as loops:
        leader = loops.put("key", "value")
        caller = Caller(leader)
        leader.run(lambda _: sys.setprofile(note))
        for _ in range(500):
            caller.command("put", "key", "value")
        leader.run(lambda _: sys.setprofile(None))
    calls = [(code.co_filename.rpartition("/rayraft/")[2], code.co_name) for code in called]
    begins = [number for number, call in enumerate(calls) if call == ("replica/replica.py", "submit")]
    return min((calls[begin:end] for begin, end in pairwise(begins)), key=len)


def test_put_on_the_leader_stays_within_its_function_call_budget(put: list[Call]) -> None:
    assert len(put) <= MOST_CALLS, put
