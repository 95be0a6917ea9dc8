"""An operator's process is killed in the middle of an order. The next operator makes the group whole."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import ray

import rayraft
from rayraft.ray.names import find_nodes
from tests.ray.support import Ledger, Marker, assert_equal_states
from tests.support import until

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


def test_scale_up_can_be_rerun_after_its_caller_is_killed(start_group: Start) -> None:
    handle = start_group(Ledger, "cut-up", nodes=1, timeout_s=60)
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        interrupt("cluster.scale(3)", "cut-up", lambda: 2 in find_nodes("cut-up"))
        rayraft.connect("cut-up").cluster.scale(3)
        wait_until_whole("cut-up", 3)
        marker.wait_for_more(20)
    marker.assert_exactly_once()
    assert_equal_states(rayraft.connect("cut-up"))
