"""`--stalls`: pause threads at random where they synchronize, to expose races that otherwise need a busy machine."""

import random
import sys
import threading
import time
from collections.abc import Callable, Generator
from types import FrameType
from typing import Any

import pytest

# The names of built-in functions after which another thread may run.
SWITCH_POINTS = frozenset({"acquire", "release", "__exit__", "put", "sleep", "monotonic", "start_new_thread"})
SWITCH_POINTS |= {"accept", "poll", "select", "recv", "recv_into", "send", "sendall", "shutdown"}
MAX_PAUSES, PAUSE_WEIGHTS = (0.002, 0.02, 0.3), (60, 35, 5)  # seconds
BUDGET_SECONDS = 0.8  # for each thread in each test
RATES = 0.002, 0.002, 0.03, 0.1, 0.3  # each thread draws one, so that some threads overtake others


class Stalls:
    def __init__(self, rng: random.Random, sleep: Callable[[float], None] = time.sleep) -> None:
        self._rng, self._sleep = rng, sleep
        self._threads: dict[int, tuple[float, float]] | None = None  # rate and remaining budget; None between tests

    def profile(self, frame: FrameType, event: str, function: Any) -> None:
        if event != "c_return" or function.__name__ not in SWITCH_POINTS or (threads := self._threads) is None:
            return
        rate, budget = threads.setdefault(threading.get_ident(), (self._rng.choice(RATES), BUDGET_SECONDS))
        if budget > 0 and self._rng.random() < rate:
            pause = self._rng.random() * self._rng.choices(MAX_PAUSES, PAUSE_WEIGHTS)[0]
            threads[threading.get_ident()] = rate, budget - pause
            self._sleep(pause)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None, Any, Any]:
        self._threads, before = {}, sys.getprofile()
        sys.setprofile(self.profile)
        try:
            return (yield)
        finally:
            sys.setprofile(before)
            self._threads = None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stalls", action="store_true", help="Pause threads at random, to expose races.")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--stalls"):
        config.pluginmanager.register(stalls := Stalls(random.Random()))
        threading.setprofile(stalls.profile)  # from the start, because fixtures and earlier tests start threads too
