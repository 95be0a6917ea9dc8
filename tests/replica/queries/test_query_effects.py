"""What a query sees of the clock and of random generators, and what becomes of its change."""

import os
import random
from typing import Any

import numpy as np
import pytest

import rayraft
from rayraft.machine.wire.requests import Consistency
from tests.replica.queries.test_query_runner import forking
from tests.replica.support import Caller, Group, ask, result_of

GLOBAL_GENERATOR = np.random.default_rng(1)


class Reader:
    def __init__(self) -> None:
        self.position = 0

    @rayraft.command
    def stamp(self) -> float:
        return rayraft.now()

    @rayraft.query
    def clock(self) -> float:
        return rayraft.now()

    @rayraft.query
    def advance(self) -> int:
        self.position += 1
        return self.position

    @rayraft.query
    def sample(self) -> Any:
        return os.getpid(), np.random.random(), random.random(), GLOBAL_GENERATOR.random()


def test_forked_queries_draw_different_numbers() -> None:
    drawn = []
    for _ in range(2):
        with forking(Reader, slow="sample") as (_, reader):
            drawn += reader.sample()
    assert len({os.getpid(), *drawn}) == 9


@pytest.mark.parametrize("slow", ["", "advance"])
def test_query_that_writes_runs_as_a_command(slow: str) -> None:
    with forking(Reader, slow=slow) as (group, reader):
        group.do(group.replica.timing.log_time.start)
        assert [reader.advance() for _ in range(3)] == [1, 2, 3]


def read_clock(group: Group, node: int) -> Any:
    answers = ask(group[node], "clock", reads=Consistency.FOLLOWER)
    group.until(lambda: answers)
    return result_of(answers)


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
def test_time_advances_in_queries_and_survives_a_restart(voters: tuple[int, ...]) -> None:
    group = Group(Reader, voters=voters)
    leader = group.elect()
    seen = Caller(group, leader).run(leader, "stamp")
    for _ in range(2):
        group.rest(15)
        times = [read_clock(group, node) for node in voters]
        assert all(15 <= round(time - seen) <= 16 for time in times)
        seen = times[0]
        group.rest(0.1)
        for node in voters:
            group.kill(node)
            group.start(node)
            group[node].timing.log_time.start()
        group.elect()
