"""Hashing an object's attributes between two commands is bounded, and leaves the object as it was."""

from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.machine.hashing import attributes
from rayraft.machine.hashing.attributes import MAX_BYTES, MAX_VALUES, AttributeHasher
from tests.replica.support import Clock


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(attributes, "time", SimpleNamespace(thread_time=clock.monotonic))
    return clock


def test_hashing_skips_what_is_too_large_or_slow(clock: Clock) -> None:
    state = SimpleNamespace(wide=[[0] * (MAX_VALUES + 1)], long={bytes(MAX_BYTES + 1)}, small=[[1]] * 100)
    assert [name for name, each in (AttributeHasher().digests(state, "") or {}).items() if each] == ["small"]
    clock.step = 0.02
    assert AttributeHasher().digests(SimpleNamespace(small=state.small), "") == {"small": None}


def test_hashing_undoes_a_getstate_that_edits_the_object() -> None:
    class Careless:
        def __init__(self) -> None:
            self.connection, self.count = "open", 0

        def __getstate__(self) -> dict[str, Any]:
            del self.__dict__["connection"]
            return self.__dict__

    assert [*(AttributeHasher().digests(obj := Careless(), "") or ())] == ["count"]
    assert [*vars(obj).items()] == [("connection", "open"), ("count", 0)]
