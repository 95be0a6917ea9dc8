"""Calls that are made later (`rayraft.after`), in real processes."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

import pytest

import rayraft

pytestmark = [pytest.mark.cluster, pytest.mark.long]


class Offers:
    def __init__(self) -> None:
        self.ended: list[tuple[str, float]] = []

    @rayraft.command
    def offer(self, seconds_by_name: dict[str, float]) -> float:
        for name, seconds in seconds_by_name.items():
            rayraft.after(seconds, self.end, name)
        return rayraft.now()

    @rayraft.query
    def all_ended(self) -> list[tuple[str, float]]:
        return self.ended

    def end(self, name: str) -> None:
        self.ended.append((name, rayraft.now()))


def test_timers_fire_in_order_after_the_leader_is_killed(start_group: Callable[..., rayraft.Handle]) -> None:
    offers = start_group(Offers, "offers")
    begun = offers.offer({"fish": 3, "bicycle": 2})  # one command, because a stall between two would change the order
    assert begun == pytest.approx(time.time(), abs=600)  # a new group begins with the time of day
    leader = offers.cluster.leader()
    os.kill(offers.cluster.reports()[leader].pid, signal.SIGKILL)
    deadline = time.monotonic() + 60
    while len(ended := offers.all_ended()) < 2:
        assert time.monotonic() < deadline, ended
        time.sleep(0.1)
    assert [name for name, _ in ended] == ["bicycle", "fish"]
    assert all(at - begun >= seconds for (_, at), seconds in zip(ended, (2, 3), strict=True))
    assert len({digest for _, digest in offers.cluster.wait_until_equal(60).values()}) == 1
