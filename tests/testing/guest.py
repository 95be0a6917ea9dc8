"""Use a sandbox with each kind of fake clock, and check that it leaves no trace. This needs a process of its own."""

import datetime
import gc
import os
import random
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import freezegun

THEN = 1_577_836_800.0


def travel() -> AbstractContextManager[Any]:
    import time_machine  # a test may import it while a sandbox is open

    return time_machine.travel(THEN, tick=False)


FAKES: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "freezegun": lambda: freezegun.freeze_time("2020-01-01"),
    "time-machine": travel,
    "mock": lambda: mock.patch("time.time", return_value=THEN),
}


class Log:
    def __init__(self) -> None:
        self.lines: list[Any] = []

    def stamp(self) -> float:
        random.seed(3)
        self.lines.append((datetime.datetime.now(), time.time(), time.monotonic(), random.random(), uuid.uuid1()))
        return time.time()


def process_state() -> list[Any]:
    return [
        [function.__self__ for function in (time.time, time.sleep, os.urandom, random.random, datetime.datetime.now)],
        (vars(datetime.date)["today"], uuid.uuid1.__code__, dict(vars(uuid.uuid1)), dict(vars(random._inst))),
        (sys.getrecursionlimit(), gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), [*sys.meta_path]),
        (dict(os.environ), time.tzname, random.getstate()),
    ]


def is_then(seconds: float) -> bool:
    return THEN <= seconds < THEN + 3600


def fake_first(fake: Callable[[], AbstractContextManager[Any]]) -> None:
    with fake():
        from rayraft.testing import Sandbox  # the first import is under the fake too

        sandbox = Sandbox()
        log = sandbox.start(Log)
        assert is_then(log.stamp())
        sandbox.restart()
        sandbox.advance(1)
        assert is_then(log.stamp())
    with sandbox:
        assert not is_then(log.stamp())
        sandbox.restart()
        assert not is_then(log.stamp())


def sandbox_first(fake: Callable[[], AbstractContextManager[Any]]) -> None:
    from rayraft.testing import Sandbox

    with Sandbox() as sandbox:
        log = sandbox.start(Log)
        assert not is_then(log.stamp())
        with fake():
            assert is_then(log.stamp())
            assert is_then(sandbox.now())
            sandbox.restart()
        assert not is_then(log.stamp())


def main(name: str, first: str) -> None:
    before = None
    for scenario in sorted((fake_first, sandbox_first), key=lambda each: each.__name__ != first):
        scenario(FAKES[name])
        assert time.time.__self__ is time
        assert before in (None, process_state())
        before = process_state()  # after the first one, because importing rayraft adds a finder
        assert threading.enumerate() == [threading.current_thread()]


if __name__ == "__main__":
    main(*sys.argv[1:])
