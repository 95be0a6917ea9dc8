"""A command sleeps when it first runs. A replay only advances its clock."""

import threading
import time
from typing import Any
from weakref import WeakSet

import pytest

import rayraft
from rayraft.machine.ambient import clocks, outside
from rayraft.machine.wire.requests import SLEEP_RULES
from tests.replica.test_agreement import Agreeing

PAUSE_SECONDS = 0.002


class Pacer:
    def __init__(self) -> None:
        self.outcomes: list[Any] = []

    @rayraft.command
    def admit(self, seconds: Any) -> None:
        try:
            time.sleep(seconds)
        except (TypeError, ValueError) as error:
            self.outcomes.append(str(error))
        self.outcomes.append(time.monotonic())

    @rayraft.query
    def state(self) -> list[Any]:
        return self.outcomes


@pytest.fixture
def skips(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Collect, for each sleep of a command, whether it was skipped."""
    decisions = []
    decide = clocks._can_skip_sleep

    def record(seconds: float) -> bool:
        decisions.append(decide(seconds))
        return decisions[-1]

    monkeypatch.setattr(clocks, "_can_skip_sleep", record)
    monkeypatch.setattr(outside, "_helpers", WeakSet())  # other tests may have left threads
    return decisions


def test_only_the_first_execution_on_each_node_sleeps(skips: list[bool]) -> None:
    group = Agreeing(Pacer)
    group.call("admit", PAUSE_SECONDS)
    group.rest()
    acknowledged = group.state()
    assert skips == [False] * 3
    group.restart_all()
    assert group.state() == acknowledged
    group.rest()
    assert skips[3:] == [True] * 3
    group.call("admit", PAUSE_SECONDS)
    group.rest()
    assert skips[6:] == [False] * 3


def test_rebuild_does_not_sleep(skips: list[bool]) -> None:
    group = Agreeing(Pacer, voters=(1,))
    group.call("admit", PAUSE_SECONDS)
    group[1].snapshots.rebuilder.rebuild(group[1].raft.log.applied)
    assert skips == [False, True]


@pytest.mark.parametrize("seconds", [-1, float("nan"), "1"])
def test_invalid_sleep_raises_in_a_replay_too(seconds: Any) -> None:
    group = Agreeing(Pacer, voters=(1,))
    group.call("admit", seconds)
    acknowledged = group.state()
    group.restart_all()
    assert group.state() == acknowledged
    assert isinstance(acknowledged[0], str)


def test_older_log_replays_as_it_ran(skips: list[bool], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.replica.test_agreement.LATEST_RULES", SLEEP_RULES - 1)
    group = Agreeing(Pacer, voters=(1,))
    group.call("admit", PAUSE_SECONDS)
    group.restart_all()
    group.state()
    assert skips == [False, False]


def test_replay_waits_for_the_threads_of_the_class(skips: list[bool]) -> None:
    group = Agreeing(Pacer, voters=(1,))
    group.call("admit", PAUSE_SECONDS)
    outside._helpers.add(threading.current_thread())
    group.restart_all()
    group.state()
    assert skips == [False, False]
