"""An operator's process is killed in the middle of an order.

The next operator, or the supervisor, makes the group whole.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.ray.names import find_nodes
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.operate.members import NewNode, begin_replacement
from tests.ray.support import Ledger, Marker, assert_equal_states
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
Start = Callable[..., rayraft.Handle]
OPERATOR = """
import logging, sys, ray, rayraft
ray.init(address=sys.argv[1], log_to_driver=False, logging_level=logging.ERROR)
print("ready", flush=True)
cluster = rayraft.connect(sys.argv[2]).cluster
{order}
"""


def begin(order: str, name: str) -> subprocess.Popen[str]:
    """Start an operator who is about to give this order."""
    address = ray.get_runtime_context().gcs_address
    process = subprocess.Popen(
        [sys.executable, "-c", OPERATOR.format(order=order), address, name],
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


def interrupt(order: str, name: str, when: Callable[[], bool]) -> None:
    operator = begin(order, name)
    try:
        until(when, what="the middle of the order")
    finally:
        operator.kill()
        operator.wait()


def wait_until_whole(name: str, voters: int) -> None:
    def whole() -> bool:
        cluster = rayraft.connect(name).cluster
        configuration = cluster.configuration()
        return (
            len(configuration.voters) == voters
            and not configuration.learners
            and sorted(find_nodes(name)) == sorted(configuration.voters)
        )

    until(whole, "a whole group")


def members(handle: rayraft.Handle) -> set[int]:
    return set(handle.cluster.configuration().members())


def test_scale_up_can_be_rerun_after_its_caller_is_killed(start_group: Start) -> None:
    handle = start_group(Ledger, "cut-up", supervise=True, timeout_s=60)
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        interrupt("cluster.scale(5)", "cut-up", lambda: 4 in find_nodes("cut-up"))
        rayraft.connect("cut-up").cluster.scale(5)
        wait_until_whole("cut-up", 5)
        marker.wait_for_more(20)
    marker.assert_exactly_once()
    assert_equal_states(rayraft.connect("cut-up"))


def test_supervisor_finishes_a_scale_down_whose_caller_was_killed(start_group: Start) -> None:
    handle = start_group(Ledger, "cut-down", nodes=5, supervise=True, timeout_s=60)
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        interrupt("cluster.scale(3)", "cut-down", lambda: len(members(handle)) < 5)
        wait_until_whole("cut-down", 3)  # the supervisor alone: the members had changed, but their actors were left
        marker.wait_for_more(20)
    marker.assert_exactly_once()
    assert_equal_states(rayraft.connect("cut-down"))


def test_replace_node_resumes_an_interrupted_replacement(start_group: Start) -> None:
    handle = start_group(Ledger, "taken", timeout_s=60)
    with deadline(60):
        new = begin_replacement(handle.cluster, NewNode(replaces=3, operator_requested=True))
    assert members(handle) == {1, 2, 3, new}
    assert rayraft.connect("taken").cluster.replace_node(3) == new
    assert members(handle) == {1, 2, new}
    assert sorted(find_nodes("taken")) == [1, 2, new]
    with pytest.raises(rayraft.MembershipRefused, match="not a member"):
        handle.cluster.replace_node(3)


def test_a_replacement_that_was_interrupted_is_finished_by_the_supervisor(start_group: Start) -> None:
    handle = start_group(Ledger, "finished", supervise=True, timeout_s=60)
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        interrupt("cluster.replace_node(3)", "finished", lambda: members(handle) != {1, 2, 3})
        until(lambda: 3 not in members(handle), "the end of node 3")
        wait_until_whole("finished", 3)
        marker.wait_for_more(20)
    marker.assert_exactly_once()
    assert_equal_states(rayraft.connect("finished"))
