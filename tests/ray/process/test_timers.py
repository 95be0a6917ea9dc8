"""Calls that are made later (`rayraft.after`), in real processes."""

import time
from collections.abc import Callable

import pytest

import rayraft
from tests.ray.support import assert_equal_states, signal_node
from tests.support import until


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
    offers = start_group(Offers, "offers", timeout=60)
    begun = offers.offer({"fish": 3, "bicycle": 2})  # one command, because a stall between two would change the order
    assert begun == pytest.approx(time.time(), abs=600)  # a new group begins with the time of day
    signal_node(offers, offers.cluster.leader())
    until(lambda: len(offers.all_ended()) >= 2, what="both timers")
    ended = offers.all_ended()
    assert [name for name, _ in ended] == ["bicycle", "fish"]
    assert all(at - begun >= seconds for (_, at), seconds in zip(ended, (2, 3), strict=True))
    assert_equal_states(offers)
