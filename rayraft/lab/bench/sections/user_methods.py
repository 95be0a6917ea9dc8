"""Benchmark the methods of a user's object."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from rayraft.client.handle import Method
from rayraft.lab.bench.loops import CallStats, measure_in_coroutines, measure_open_loop
from rayraft.lab.bench.metrics import count_metric, rate_metric
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import ProgressDisplay
from rayraft.lab.bench.results import Results, Row

LOAD_FRACTIONS: Final = (0.25, 0.5, 0.75)  # open-loop loads, as fractions of the closed-loop throughput
TABLE_FOOTNOTES: Final = (
    "callers: closed loop; each caller waits for a reply before its next call",
    "open loop: calls are sent on a schedule, at a percentage of the closed-loop throughput; latency is measured "
    "from the scheduled send time",
)


def _call_stats_row(title: str, name: str, calls: CallStats) -> Row:
    failed = {"failed": count_metric(calls.error_count)} if calls.errors else {}
    return Row(title, {"ops/s": rate_metric(f"{name}.rate", calls.rate), **calls.latency.table_cells(name), **failed})


def method_section(method: Method, arguments: Any) -> Callable[[Plan, ProgressDisplay], Results]:
    """Return a section that benchmarks ``method``. ``arguments`` is fixed, or a function of the call number."""
    numbers, name = count(), method._name

    def send(_: int = 0) -> Any:
        made = arguments(next(numbers)) if callable(arguments) else arguments
        return method.remote(*(made if isinstance(made, tuple) else (made,)))

    def measure(plan: Plan, stage: ProgressDisplay) -> Results:
        each = plan.seconds / (2 + len(LOAD_FRACTIONS))
        send().result()  # fail fast on an invalid call instead of measuring errors
        with stage.phase(f"{name}: one caller"):
            alone = measure_in_coroutines(send, 1, each)
        with stage.phase(f"{name}: {plan.callers} callers"):
            together = measure_in_coroutines(send, plan.callers, each)
        scheduled = {}
        for part in LOAD_FRACTIONS if together.rate else ():
            with stage.phase(f"{name}: open loop at {part:.0%}", each) as phase:
                calls = measure_open_loop(lambda _: send().result, part * together.rate, each, plan.seed, phase)
            scheduled[f"{part * 100:.0f}"] = calls
        rows = [
            _call_stats_row("one caller", "alone", alone),
            _call_stats_row(f"{plan.callers} callers", "callers", together),
        ]
        rows += [_call_stats_row(f"open loop at {part}%", part, calls) for part, calls in scheduled.items()]
        errors = sum((Counter(one.errors) for one in (alone, together, *scheduled.values())), Counter[str]())
        notes = [*TABLE_FOOTNOTES, *(f"failed: {number:,} {error}" for error, number in errors.items())]
        details = {"method": name, "callers": plan.callers, "alone": alone, "together": together}
        return Results(name, rows, notes, details={**details, "scheduled": scheduled})

    return measure
