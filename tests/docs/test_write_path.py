"""A put goes through the leader as docs/contributing/how-it-works.md says, and calls nothing that it does not need."""

from __future__ import annotations

import re
import sys
from itertools import pairwise
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import pytest

from tests.ray.loops import Caller, Loops

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
MOST_CALLS = 150
MOST_FILES = 17
ELSEWHERE = re.compile("tracing|divergence|halting|rebuild|repairs|stepwise|snapshot|transfer|lease")

Call = tuple[str, str]  # a file of the package, and a function


def told(where: str = r"\w+") -> list[Call]:
    """Return the functions that the page names for one process, or for all, in its order."""
    calls, file = [], ""
    for row in re.findall(
        rf"^\| {where} \|.*\| (`.*\.py`.*) \|$", (ROOT / "docs/contributing/how-it-works.md").read_text(), re.M
    ):
        for name in re.findall("`(.*?)`", row):
            if name.endswith(".py"):
                file = name
            else:
                calls.append((file, name.rpartition(".")[2]))
    return calls


@pytest.fixture(scope="module")
def put(tmp_path_factory: pytest.TempPathFactory) -> list[Call]:
    """Return the calls of Python from one request to the next, of the put beside which least has happened."""
    called: list[CodeType] = []

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call":
            called.append(frame.f_code)

    with pytest.MonkeyPatch.context() as patch:
        loops = Loops(tmp_path_factory.mktemp("put"), patch, nodes=3)
        leader = loops.put("key", "value")
        caller = Caller(leader)
        leader.run(lambda _: sys.setprofile(note))
        for _ in range(500):
            caller.command("put", "key", "value")
        leader.run(lambda _: sys.setprofile(None))
        loops.close()
    calls = [(code.co_filename.rpartition("/rayraft/")[2], code.co_name) for code in called]
    begins = [number for number, call in enumerate(calls) if call == ("replica/replica.py", "submit")]
    return min((calls[begin:end] for begin, end in pairwise(begins)), key=len)


def test_put_on_the_leader_stays_within_its_function_call_budget(put: list[Call]) -> None:
    assert len(put) <= MOST_CALLS, put


def test_put_calls_no_code_of_unrelated_features(put: list[Call]) -> None:
    assert not [call for call in put if ELSEWHERE.search(call[0])]


def test_put_calls_every_leader_function_listed_in_the_docs(put: list[Call]) -> None:
    assert told("leader")
    assert not set(told("leader")) - {*put, ("ray/process/loop.py", "_main")}  # which is never left


def test_functions_in_the_documented_write_path_exist_and_span_only_a_few_files() -> None:
    assert len({file for file, _ in told()}) <= MOST_FILES
    assert not [(file, name) for file, name in told() if f"def {name}(" not in (ROOT / "rayraft" / file).read_text()]
