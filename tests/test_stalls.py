"""The `--stalls` option."""

import random
import threading

from tests.stalls import BUDGET_SECONDS, MAX_PAUSES, Stalls


def test_thread_is_paused_at_a_lock_until_its_budget_is_spent() -> None:
    pauses, lock = list[float](), threading.Lock()
    during_test = Stalls(random.Random(0), pauses.append).pytest_runtest_call()
    next(during_test)
    for _ in range(50_000):
        lock.acquire()
        lock.release()
    during_test.close()
    assert BUDGET_SECONDS <= sum(pauses) < BUDGET_SECONDS + max(MAX_PAUSES)
