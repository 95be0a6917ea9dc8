"""The load generator's own time is not blamed on the system under test."""

import asyncio
from collections.abc import Generator
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from rayraft.bench.load.bottleneck import check_cpu, check_late_sends, collect_warnings
from rayraft.bench.load.loops import measure_open_loop
from rayraft.bench.plan import Plan
from rayraft.bench.progress import Phase, ProgressDisplay
from rayraft.bench.sections.user_methods import MethodLoads, method_section


class Clock:
    now = 0.0

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in ("load.loops", "load.barrier", "sections.user_methods"):
        monkeypatch.setattr(f"rayraft.bench.{module}.clock", lambda: clock.now)
    monkeypatch.setattr("rayraft.bench.load.loops.time", clock)
    return clock


class Reply:
    def result(self) -> None: ...

    def __await__(self) -> Generator[Any]:
        yield


@pytest.mark.parametrize("argument_seconds", [0.1, 0.0])
def test_time_spent_building_arguments_is_excluded_from_latency(clock: Clock, argument_seconds: float) -> None:
    def remote(number: int) -> Reply:
        clock.sleep(0.001)
        sent.append(number)
        return Reply()

    def arguments(number: int) -> int:
        clock.sleep(argument_seconds)
        return number

    sent: list[int] = []
    method: Any = SimpleNamespace(remote=remote, _name="put")
    with collect_warnings() as warnings:
        results = method_section(method, arguments)(Plan(seconds=5, callers=4), ProgressDisplay(Console(quiet=True)))
    assert max(results.details[load].latency.max for load in ("alone", "together")) < 0.005
    assert results.details["alone"].rate == pytest.approx(1000)
    assert sent == [*range(len(sent))]
    assert ("arguments" in warnings) is bool(argument_seconds)
    assert "seconds=5 is divided among the 5 loads: 1.00 s each" in results.notes


def test_late_open_loop_sends_cause_a_warning_but_no_errors(clock: Clock) -> None:
    def slow_send(_: object) -> Any:
        clock.sleep(0.05)
        return lambda: None

    with collect_warnings() as warnings:
        calls = measure_open_loop(slow_send, 100, 1, 0, Phase(lambda *_: None, 1.0))
    assert calls.late > 50
    assert not calls.errors
    assert "late" in warnings["The load generator"]


@pytest.mark.parametrize("limited", [True, False])
def test_bottleneck_warning_appears_only_if_the_load_generator_is_saturated(limited: bool) -> None:
    with collect_warnings() as warnings:
        check_cpu(0.95 if limited else 0.5, 1.0, "a load")
        check_late_sends(100 if limited else 10, 1000, 1000)
    assert len(warnings) == 2 * limited


def test_open_loop_throughput_covers_the_idle_end_of_the_schedule(clock: Clock) -> None:
    calls = measure_open_loop(lambda _: lambda: None, 1, 2, 1, Phase(lambda *_: None, 1.0))
    assert (calls.latency.count, calls.rate) == (1, 0.5)


def test_slow_reply_does_not_delay_the_replies_that_overtake_it(clock: Clock) -> None:
    overtaken = asyncio.Event()

    async def remote(number: int) -> None:
        if number == 0:
            await overtaken.wait()
            clock.sleep(1000)
        elif number == 9:
            overtaken.set()

    arguments = SimpleNamespace(prepare=lambda *_: None, available=lambda: numbers, take=lambda: [numbers.pop(0)])
    numbers = [*range(10)]
    loads = MethodLoads(SimpleNamespace(remote=remote), arguments)
    latency = loads.open_loop(100, 10, 0, Phase(lambda *_: None, 1.0)).latency
    assert latency.count == 10
    assert latency.p50 < 1 < 1000 <= latency.max
