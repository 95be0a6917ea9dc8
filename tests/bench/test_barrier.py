"""The clock of a load starts when all of its callers are ready."""

import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.bench.load import barrier, run
from rayraft.bench.load.barrier import Ready, TimedRun
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import WARM_UP_CALLS, measure_interleaved
from rayraft.bench.load.verifier import Verification, WriteVerifier
from rayraft.bench.load.ycsb import WORKLOADS, Operation
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.sharding import EMULATION_NOTE, ScalingPoint, scaling_results
from rayraft.lab.stats import clock
from tests.bench.support import Store


def test_clock_starts_after_every_thread_is_ready_and_before_any_runs() -> None:
    timed, before, after = TimedRun(60), list[float](), list[float]()

    def work(ready: Ready) -> None:
        before.append(clock())
        ready()
        after.append(clock())

    seconds = timed.run_threads([work] * 50)
    assert len(after) == 50
    assert max(before) <= timed.started_at <= min(after)
    assert max(after) - timed.started_at <= seconds


def test_switch_interval_is_restored_once_all_threads_run() -> None:
    usual, seen, running = sys.getswitchinterval(), set[float](), threading.Barrier(100)

    def work(ready: Ready) -> None:
        ready()
        running.wait()
        seen.add(sys.getswitchinterval())

    TimedRun(60).run_threads([work] * 100)
    assert seen == {usual}


def test_caller_that_fails_before_the_barrier_stops_the_others() -> None:
    timed, stopped = TimedRun(60), list[bool]()

    def work(ready: Ready) -> None:
        ready()
        stopped.append(timed.is_over())

    with pytest.raises(ZeroDivisionError):
        timed.run_threads([work, Mock(side_effect=ZeroDivisionError), work])
    assert stopped == [True, True]


def test_thread_that_cannot_start_releases_those_that_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    first, refused = threading.Thread, Mock(start=Mock(side_effect=RuntimeError("can't start new thread")))
    factories: Iterator[Callable[..., Any]] = iter([first, lambda **_: refused])
    threads = SimpleNamespace(**{**vars(threading), "Thread": lambda **options: next(factories)(**options)})
    monkeypatch.setattr(barrier, "threading", threads)
    with pytest.raises(RuntimeError, match="can't start"):
        TimedRun(60).run_threads([lambda ready: ready()] * 3)


@pytest.mark.parametrize(
    ("style", "rate"),
    [(ClientStyle.CLOSED, None), (ClientStyle.AWAITED, None), *((ClientStyle.PIPELINED, one) for one in (None, 1e4))],
)
def test_key_tables_are_built_before_the_clock_starts(
    monkeypatch: pytest.MonkeyPatch, style: ClientStyle, rate: float | None
) -> None:
    built, store = list[float](), Store()

    def operations(*_: Any, **__: Any) -> Iterator[tuple[Operation, int]]:
        built.append(clock())
        while True:
            yield Operation.READ, 0

    monkeypatch.setattr(run, "generate_operations", operations)
    result = run.run_load(store, Load(WORKLOADS["C"], 8, style, 4, operations=8, rate=rate), WriteVerifier(16))
    store.pool.shutdown()
    assert result.operations == 8
    assert max(built) <= result.started_at


@pytest.mark.parametrize(("theirs", "offset"), [(10.5, 0.0), (1011.0, 1000.0), (1.0, -10.0)])
def test_clock_of_another_machine_is_aligned_by_a_round_trip(
    monkeypatch: pytest.MonkeyPatch, theirs: float, offset: float
) -> None:
    monkeypatch.setattr(barrier, "clock", partial(next, iter([10.0, 12.0])))
    monkeypatch.setattr(barrier, "ray", SimpleNamespace(get=lambda _: theirs))
    assert barrier._clock_offset(SimpleNamespace(__ray_call__=Mock())) == offset


@pytest.mark.parametrize("count", [1, 30, 45])
def test_interleaved_calls_are_measured_exactly_as_often_as_requested(count: int) -> None:
    assert [one.count for one in measure_interleaved([Mock(), Mock()], count, 20)] == [count, count]


def test_timed_interleaved_calls_are_enough_for_a_p99() -> None:
    call = Mock()
    assert measure_interleaved([call], 40, 2, seconds=0)[0].count == 100
    assert call.call_count == WARM_UP_CALLS + 5 * (1 + 20)


@pytest.mark.parametrize("is_emulated", [False, True])
def test_speedup_on_emulated_machines_is_not_called_scaling(is_emulated: bool) -> None:
    points = [ScalingPoint(count, count, count, count, Latency.from_samples([1]), Verification()) for count in (3, 6)]
    results = scaling_results(16, points, is_emulated=is_emulated)
    assert (EMULATION_NOTE in results.notes, "Scaling" not in results.title) == (is_emulated, is_emulated)
