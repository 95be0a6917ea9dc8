"""A node that a command occupies names that command in place of its report."""

import itertools
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

import pytest

from rayraft.errors import RayraftError
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.process import slow_command
from rayraft.ray.process.slow_command import SlowCommandWatch
from rayraft.ray.reports import nodes_in_slow_command


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_command, "POLL_SECONDS", 0)


def admit(running_index: Callable[[], int]) -> Any:
    """Stand for a command, and wait for a report that never comes."""
    watch = SlowCommandWatch(running_index, clock=itertools.count().__next__)
    return watch.wait(SimpleQueue(), timeout=60, thread=threading.get_ident(), methods={"admit"})


def test_status_names_a_command_that_has_been_running_for_seconds() -> None:
    with pytest.raises(RayraftError) as raised:
        admit(lambda: 7)
    reports: dict[int, Any] = {1: raised.value, 2: TimeoutError("no response")}
    assert nodes_in_slow_command(reports) == [1]
    problem = GroupStatus(reports).notes()[0]
    line = admit.__code__.co_firstlineno + 3
    assert problem.startswith(f"node 1: admit() (entry 7, at line {line} of test_slow_command.py) has been running")
    assert "rayraft skip" in problem
    assert "machine" not in problem


def test_node_that_is_between_entries_or_makes_progress_blames_no_command() -> None:
    for running_index in (lambda: 0, itertools.count(1).__next__):
        with pytest.raises(Empty):
            admit(running_index)
