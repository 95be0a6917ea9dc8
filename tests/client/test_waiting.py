"""Waiting that is interrupted. `ray.cancel` sets Python's flag for Ctrl-C, which wakes no thread by itself."""

import threading
from collections.abc import Callable

import pytest

from rayraft.client.process import interrupts
from rayraft.client.process.interrupts import wait_for
from rayraft.client.waiting import WaitableFuture
from tests.client.support import WAIT_TIMEOUT, Scenario, interrupted, scenario, scenario_in_session

LONG = 1e6  # seconds


class Cancelled(Exception):
    pass


def check_results(wait_timeout: float = WAIT_TIMEOUT) -> None:
    with scenario_in_session() as made:
        packet = made.note("a")._packet
        interrupted(lambda: packet.wait(LONG), lambda: packet.waiter_count, wait_timeout)
        made.next().ok()
        assert packet.wait(WAIT_TIMEOUT)


def check_room(wait_timeout: float = WAIT_TIMEOUT) -> None:
    with scenario(max_open_calls=1) as made:
        made.note("a")
        interrupted(lambda: made.note("b", LONG), lambda: made.client.backlog.blocked_callers, wait_timeout)


def check_arrivals(wait_timeout: float = WAIT_TIMEOUT) -> None:
    arrival = WaitableFuture()
    begun = threading.Event()

    def wait() -> None:
        begun.set()
        arrival.with_timeout(None).result()

    interrupted(wait, begun.is_set, wait_timeout)


CHECKS = [check_results, check_room, check_arrivals]


@pytest.mark.parametrize("check", CHECKS)
def test_simulated_ctrl_c_raises_keyboard_interrupt_in_a_blocking_wait(check: Callable[..., None]) -> None:
    check()


@pytest.mark.parametrize("check", CHECKS)
def test_planted_bug_never_polling_for_interrupts_is_caught(
    check: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interrupts, "CANCEL_CHECK_SECONDS", LONG)
    with pytest.raises(AssertionError):
        check(0.1)


def test_cancelling_an_actor_task_interrupts_a_wait_in_a_non_main_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[None] = []

    def look() -> bool:
        looks.append(None)
        if len(looks) == 3:
            raise Cancelled
        return True

    monkeypatch.setattr(interrupts, "check_cancelled", look)
    made = Scenario()
    raised: list[type[BaseException]] = []

    def wait() -> None:
        try:
            made.note("a").result()
        except Cancelled as error:
            raised.append(type(error))

    other = threading.Thread(target=wait)
    other.start()
    other.join(WAIT_TIMEOUT)
    made.client.close()
    assert raised == [Cancelled]


def test_future_that_failed_with_timeout_error_raises_that_original_error() -> None:
    arrival = WaitableFuture()
    arrival.set_exception(TimeoutError("its own"))
    with pytest.raises(TimeoutError, match="its own"):
        arrival.with_timeout(0.0).result()


def test_wait_for_with_a_zero_timeout_checks_the_condition_once() -> None:
    parts: list[float] = []
    assert not wait_for(lambda seconds: parts.append(seconds) or False, 0.0)  # type: ignore[func-returns-value]
    assert parts == [0.0]
    assert wait_for(lambda seconds: True, 0.0)
