"""Exponential backoff."""

import random

from rayraft.util.backoff import Backoff


def test_the_delay_doubles_up_to_the_maximum_and_restarts_after_a_reset() -> None:
    backoff = Backoff(0.5, 3.0)
    assert [backoff.next_delay() for _ in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    backoff.reset()
    assert backoff.delay == 0.5


def test_the_delay_does_not_overflow_in_a_long_outage() -> None:
    assert Backoff(0.5, 3.0, attempts=1_000_000).delay == 3.0


def test_resetting_the_backoff_does_not_change_an_already_scheduled_retry() -> None:
    backoff = Backoff(0.5, 3.0)
    assert [backoff.postpone(10.0), backoff.postpone(20.0)] == [0.5, 1.0]
    backoff.reset()
    assert backoff.retry_at == 21.0


def test_jittered_delays_stay_in_range_and_do_not_depend_on_the_global_random_seed() -> None:
    state, runs = random.getstate(), []
    for _ in range(20):
        random.setstate(state)
        backoff = Backoff(0.5, 3.0)
        runs.append([backoff.next_jittered() for _ in range(5)])
    assert all(most / 2 <= delay <= most for run in runs for delay, most in zip(run, [0.5, 1, 2, 3, 3], strict=True))
    assert len({run[-1] for run in runs}) > 1
