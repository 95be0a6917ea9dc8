"""Ten times the items cost the coordinator at most twelve times as much.

``python -m tests.coordination.test_linear_cost [WORKLOAD ...]`` prints CPU times for 10,000 and 100,000 items. They
include the work inside built-in containers, most of which a count of executed lines misses.
"""

import gc
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any

import pytest

from rayraft.machine.api.context import APPLY_CONTEXT, now
from rayraft.machine.api.services import Services
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.holdings import UNLOCKED
from rayraft.machine.coordination.indexes import SortedNames
from rayraft.machine.coordination.retries import WAKE_AT_ONCE
from rayraft.machine.coordination.runs import RECORDING, RUNS
from rayraft.machine.coordination.workflows import Submission

Workload = Callable[[Any, list[str]], None]  # gets a coordinator and a ticket per item, which also serves as its name
WORKLOADS: dict[str, Workload] = {}
QUEUE, LEDGER, OTHER = "queue/q", "progress/p", "other#0+"
EVERY_MINUTE = [0], [*range(60)], [*range(24)], [*range(1, 13)], [(1 << 29) - 2] * 28, False, [], [0]


def workload(function: Workload) -> Workload:
    WORKLOADS[function.__name__] = function
    return function


def pass_a_minute(coord: Any, place: str) -> None:
    APPLY_CONTEXT.time = (APPLY_CONTEXT.time or 0) + 61_000
    while coord._alarms.get(place, (inf,))[0] <= now():
        coord._wake(place)


@workload
def cancel_queued_jobs(coord: Any, items: list[str]) -> None:
    coord.put(QUEUE, OTHER, items, ids=items)
    assert coord.drop(QUEUE, items) == len(items)
    coord.put(QUEUE, OTHER, items, ids=items)
    assert all(coord.drop(QUEUE, [each]) for each in reversed(items))


@workload
def cancel_taken_jobs(coord: Any, items: list[str]) -> None:
    assert all(coord.take(QUEUE, each) is None for each in items)
    coord.put(QUEUE, OTHER, items, ids=items)
    assert coord.drop(QUEUE, items) == len(items)


@workload
def waiting_producers(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.put(QUEUE, each, [each], maxsize=1)
    assert all(coord.take(QUEUE, OTHER)[0] == each and coord.finish(OTHER) for each in items)


@workload
def delayed_and_failed_jobs(coord: Any, items: list[str]) -> None:
    coord.put(QUEUE, OTHER, items, delay=1)
    pass_a_minute(coord, QUEUE)
    assert all(coord.take(QUEUE, each, attempts=1) and coord.fail(each, "error") for each in items)
    assert len(coord.sealed_failures("", len(items), True)[QUEUE]) == coord.retry(QUEUE) == len(items)


@workload
def lock_waiters(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.acquire("election/e", each, ttl=10)
    assert all(coord.renew(each, 10) and coord.leave(each) for each in items)


@workload
def oversized_semaphore_requests(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.acquire("semaphore/s", each, size=2, amount=2)
    coord.resize("semaphore/s", 1)
    coord.leave(items[0])
    assert all(coord.acquire("semaphore/s", OTHER) and coord.leave(OTHER) for _ in items)


@workload
def overview_and_process_exit(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.acquire(f"election/{each}", each)
    assert len(coord.overview()) == len(coord.scan()) == len(coord.answers(items)) == len(items)
    coord._process_ended("process")
    assert not coord.overview()


@workload
def barriers_and_latches(coord: Any, items: list[str]) -> None:
    assert [coord.meet("barrier/b", each, len(items)) for each in items][-1] == len(items) - 1
    for each in items:
        coord.pass_by(f"latch/{each}", each, 1)
    assert all(coord.count_down(f"latch/{each}", 1) == 0 and coord.forget(f"latch/{each}") for each in items)


@workload
def failed_parts_with_waiting_workers(coord: Any, items: list[str]) -> None:
    coord.plan(LEDGER, items)
    assert all(coord.work(LEDGER, each, attempts=1) for each in items)
    assert all(coord.work(LEDGER, f"idle {each}") is None for each in items)
    assert all(coord.fail(each, "error") for each in items)
    assert coord.retry(LEDGER) == len(items)


@workload
def cancel_taken_parts(coord: Any, items: list[str]) -> None:
    coord.plan(LEDGER, items)
    assert all(coord.work(LEDGER, each) for each in items)
    assert coord.drop(LEDGER, items) == coord.counts(LEDGER)["done"] == len(items)


@workload
def disjoint_work_lists(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.plan(LEDGER, [each], each, 1)
    assert all(coord.work(LEDGER, each) == [each, 1] for each in items)
    assert all(coord.work(LEDGER, f"idle {each}", items=each) is None for each in items)
    assert all(coord.counts(LEDGER, each)["doing"] == 1 for each in items)
    assert all(coord.fail(each, "error") and coord.finish(f"idle {each}") for each in items)
    assert coord.retry(LEDGER, items) == coord.drop(LEDGER, items[::-1]) == len(items)


@workload
def overlapping_work_lists(coord: Any, items: list[str]) -> None:
    coord.plan(LEDGER, ["held"])
    coord.work(LEDGER, OTHER)
    for each in items:
        coord.plan(LEDGER, [each, "held", "pending"], each, 3)
    assert all(coord.work(LEDGER, each, items=each) and coord.finish(each) for each in items)
    assert coord.drop(LEDGER, ["pending"])
    assert all(coord.work(LEDGER, each, items=each) is None for each in items)
    assert coord.finish(OTHER)


@workload
def execute_list_and_expire_runs(coord: Any, items: list[str]) -> None:
    generation, after = coord.open_pool("pool", now()), ""
    coord.retain_runs(1)
    for each in items:
        coord.begin_run(each, b"code", now(), 0, "pool")
    for each in items:
        assert coord.serve_pool(RUNS, each, "pool", now(), generation)
        assert coord.end_run(each, True, b"")
    while page := coord.list_runs("", (), after, 5):
        after = max(page)
    pass_a_minute(coord, RUNS)
    while coord.run_outcome(items[-1]):
        coord.runs_expired()


@workload
def idle_workers_and_sleeping_runs(coord: Any, items: list[str]) -> None:
    generation = coord.open_pool("pool", now())
    for each in items:
        coord.serve_pool(RUNS, each, "pool", now(), generation)
        coord.begin_run(each, b"code", now(), 1)
    pass_a_minute(coord, RUNS)
    assert coord.count_runs("") == {"waiting": len(items)}


@workload
def sleeping_runs_with_skewed_clocks(coord: Any, items: list[str]) -> None:
    for number, each in enumerate(items):
        coord.begin_run(each, b"code", now() + number * 5 % 15, 30)
    pass_a_minute(coord, RUNS)
    assert coord.count_runs("") == {"waiting": len(items)}


@workload
def runs_of_mixed_pools(coord: Any, items: list[str]) -> None:
    coord.open_pool("pool", now())
    for each in items:
        assert coord.begin_run(f"pooled {each}", b"code", now(), 0, "pool") is False
        coord.begin_run(each, b"code", now())
        assert coord.join_run(RUNS, each, "", now())[0] == each
    coord.open_pool("replacement", now(), ["pool"])
    assert all(coord.open_pool(each, now()) and not coord.displaced_runs(each) for each in items)


@workload
def workers_of_mixed_versions(coord: Any, items: list[str]) -> None:
    generation = coord.open_pool("pool", now())
    for each in items:
        coord.begin_run(each, b"code", now(), 0, "pool")
        assert coord.serve_pool(RUNS, each + RECORDING, "pool", now(), generation)
    for each in items:
        coord.leave(each + RECORDING)
        assert coord.serve_pool(RUNS, each, "pool", now(), generation) is None


@workload
def cancel_retry_and_delete_children(coord: Any, items: list[str]) -> None:
    coord.join_run(RUNS, OTHER, "parent", now(), b"code")
    for each in items:
        coord.begin_run(each, b"code", now(), submission=Submission(submitter=OTHER))
    assert coord.pause_run(OTHER, None, False, now(), awaited=items)
    assert coord.cancel_run("parent", False)
    assert coord.retry(RUNS, ["parent"])
    assert coord.forget_runs(items, "waiting", "parent") == len(items)


@workload
def messages_and_steps(coord: Any, items: list[str]) -> None:
    coord.join_run(RUNS, OTHER, "run", now(), b"code")
    assert all(coord.send_to_run("run", b"message") for _ in items)
    assert all(coord.read_in_run(RUNS, each, OTHER, f"~message:{each}", "", b"") for each in items)
    assert all(coord.record_step(OTHER, each, "", b"", True, b"") for each in items)
    assert coord.continue_run(OTHER, b"", [])


@workload
def rewind_critical_sections(coord: Any, items: list[str]) -> None:
    coord.join_run(RUNS, OTHER, "run", now(), b"code")
    for number in range(len(items)):
        assert coord.request_in_run(OTHER, f":{number}", "acquire", "lock/a", (), True, False, ())[0]
        assert coord.record_step(OTHER, f":{number}", "acquire('lock/a')", b"", True, b"")
        assert coord.release_in_run(OTHER, f":{number}", UNLOCKED, "leave", ())
    assert coord.end_run(OTHER, False, b"")
    assert coord.rewind_run("run", len(items))


@workload
def schedules(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.set_schedule(each, b"code", now(), "", (EVERY_MINUTE, b"", b"", "all", "allow", ()), b"", ())
        coord.report_clock(now())
    pass_a_minute(coord, RUNS)
    assert coord.run_outcome(f"{items[-1]}/1970-01-01T00:01:00Z")


@workload
def schedules_with_skewed_clocks(coord: Any, items: list[str]) -> None:
    for each in items:
        coord.set_schedule(each, b"code", now() + 3600, "", (EVERY_MINUTE, b"", b"", "all", "allow", ()), b"", ())
        coord.report_clock(now())
    pass_a_minute(coord, RUNS)
    assert coord.run_outcome(f"{items[-1]}/1970-01-01T00:01:00Z")


@contextmanager
def applying(count: int) -> Iterator[tuple[Coordinator, list[str]]]:
    before = APPLY_CONTEXT.time, APPLY_CONTEXT.services
    APPLY_CONTEXT.time, APPLY_CONTEXT.services = 1000, Services()
    try:
        yield Coordinator(), [f"process#{number:06}" for number in range(count)]
    finally:
        APPLY_CONTEXT.time, APPLY_CONTEXT.services = before


def cost(action: Callable[[], None]) -> int:
    """Return the number of lines that an action executes, plus the lengths of the lists that it searches."""
    total = 0

    def trace(*_: Any) -> Any:
        nonlocal total
        total += 1
        return trace

    def profile(frame: Any, event: str, function: Any) -> None:
        nonlocal total
        if event == "c_call" and function.__qualname__ in ("list.remove", "list.index", "list.count"):
            total += len(function.__self__)

    tracer, profiler = sys.gettrace(), sys.getprofile()
    sys.settrace(trace)
    sys.setprofile(profile)
    try:
        action()
    finally:
        sys.settrace(tracer)
        sys.setprofile(profiler)
    return total


def costs(name: str, count: int) -> tuple[int, int]:
    """Return the cost of a workload, and of checking the invariants after it."""
    with applying(count) as (coord, items):
        return cost(lambda: WORKLOADS[name](coord, items)), cost(coord.check)


@pytest.mark.parametrize("count", [20, pytest.param(100, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", WORKLOADS)
def test_cost_is_linear(name: str, count: int) -> None:
    (small, small_check), (large, large_check) = costs(name, count), costs(name, 10 * count)
    assert large <= 12 * small
    assert large_check <= 12 * small_check


def test_simultaneous_deadlines_are_spread_over_several_commands() -> None:
    with applying(WAKE_AT_ONCE + 1) as (coord, items):
        coord.put(QUEUE, OTHER, items, delay=1)
        APPLY_CONTEXT.time = 3000
        coord._wake(QUEUE)
        assert coord.look(QUEUE)["size"] == WAKE_AT_ONCE
        pass_a_minute(coord, QUEUE)
        assert coord.look(QUEUE)["size"] == len(items)


def test_sleeping_runs_follow_clock_corrections_after_a_restart() -> None:
    with applying(0) as (original, _):
        for name, delay in ("late", 500), ("second", 120), ("first", 110):
            original.begin_run(name, b"code", now(), delay)
        original.report_clock(now() + 10)
        restarted = pickle.loads(pickle.dumps(original))
        assert restarted.__getstate__() == original.__getstate__()
        restarted.report_clock(now() + 100)
        pass_a_minute(restarted, RUNS)
        assert [*restarted._places[RUNS].line] == ["first", "second"]


def test_sorted_names_follow_changes_between_listings() -> None:
    names = SortedNames({f"a{number}": 0 for number in range(100)})
    for number in range(300):
        names[f"{'ab'[number % 2]}{number * 7 % 150}"] = 0
        names.pop(f"a{number * 11 % 150}", None)
        assert [*names.names("a", "a2")] == sorted(name for name in names if "a2" < name < "b")


class TimedCalls:
    """Forwards calls to a coordinator, and keeps the CPU time and name of the longest."""

    def __init__(self, coord: Coordinator) -> None:
        self._coord, self._alarms, self.longest = coord, coord._alarms, (0.0, "")

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            began = time.process_time()
            result = getattr(self._coord, name)(*args, **kwargs)
            self.longest = max(self.longest, (time.process_time() - began, name))
            return result

        return call


def measure(name: str, count: int) -> tuple[float, float, str]:
    gc.collect()
    with applying(count) as (coord, items):
        began = time.process_time()
        WORKLOADS[name](timed := TimedCalls(coord), items)
        return time.process_time() - began, *timed.longest


if __name__ == "__main__":
    for chosen in sys.argv[1:] or WORKLOADS:
        (small, *_), (large, longest, method) = measure(chosen, 10_000), measure(chosen, 100_000)
        print(f"{chosen:36} {small:.2f} s {large:5.2f} s {large / small:4.1f}x  longest: {method} {longest:.2f} s")
