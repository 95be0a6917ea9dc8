"""Waiting that is interrupted. `ray.cancel` sets Python's flag for Ctrl-C, which wakes no thread by itself."""

from __future__ import annotations

import _thread
import signal
import threading
from collections.abc import Callable
from typing import Any

import pytest

from rayraft.client import interrupts
from rayraft.client.interrupts import wait_for
from rayraft.client.waiting import WaitableFuture
from tests.client.support import PATIENCE, Story, story, story_in_session

LONG = 1e6  # seconds


class Cancelled(Exception):
    pass


def interrupted(wait: Callable[[], Any], waits: Callable[[], Any], patience: float = PATIENCE) -> None:
    """Check that the flag ends ``wait`` in this thread, as soon as ``waits`` says that it waits."""
    ended, noticed = threading.Event(), []

    def interrupt() -> None:
        while not waits():
            threading.Event().wait(0.001)
        _thread.interrupt_main()
        noticed.append(ended.wait(patience))
        if not noticed[0]:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)  # which wakes it

    def begin() -> None:
        other.start()  # only now, because ``waits`` may be true already
        wait()

    other = threading.Thread(target=interrupt)
    with pytest.raises(KeyboardInterrupt):
        begin()
    ended.set()
    other.join()
    assert noticed == [True]


def check_results(patience: float = PATIENCE) -> None:
    with story_in_session() as made:
        packet = made.note("a")._packet
        interrupted(lambda: packet.wait(LONG), lambda: packet.waiter_count, patience)
        made.next().ok()
        assert packet.wait(PATIENCE)


def check_room(patience: float = PATIENCE) -> None:
    with story(max_open_calls=1) as made:
        made.note("a")
        interrupted(lambda: made.note("b", LONG), lambda: made.client._blocked_callers, patience)


def check_arrivals(patience: float = PATIENCE) -> None:
    arrival = WaitableFuture()
    begun = threading.Event()

    def wait() -> None:
        begun.set()
        arrival.with_timeout(None).result()

    interrupted(wait, begun.is_set, patience)


CHECKS = [check_results, check_room, check_arrivals]


@pytest.mark.parametrize("check", CHECKS)
def test_the_flag_ends_the_waiting(check: Callable[..., None]) -> None:
    check()


@pytest.mark.parametrize("check", CHECKS)
def test_the_checks_notice_a_thread_that_sleeps_on(check: Callable[..., None], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interrupts, "CANCEL_CHECK_SECONDS", LONG)
    with pytest.raises(AssertionError):
        check(0.1)


def test_a_cancelled_method_of_an_actor_stops_waiting_in_any_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[None] = []

    def look() -> bool:
        looks.append(None)
        if len(looks) == 3:
            raise Cancelled
        return True

    monkeypatch.setattr(interrupts, "check_cancelled", look)
    made = Story()
    raised: list[type[BaseException]] = []

    def wait() -> None:
        try:
            made.note("a").result()
        except Cancelled as error:
            raised.append(type(error))

    other = threading.Thread(target=wait)
    other.start()
    other.join(PATIENCE)
    made.client.close()
    assert raised == [Cancelled]


def test_an_arrival_with_a_timeout_as_its_error_is_no_timeout() -> None:
    arrival = WaitableFuture()
    arrival.set_exception(TimeoutError("its own"))
    with pytest.raises(TimeoutError, match="its own"):
        arrival.with_timeout(0.0).result()


def test_waiting_ends_when_its_time_is_over() -> None:
    parts: list[float] = []
    assert not wait_for(lambda seconds: parts.append(seconds) or False, 0.0)  # type: ignore[func-returns-value]
    assert parts == [0.0]
    assert wait_for(lambda seconds: True, 0.0)
