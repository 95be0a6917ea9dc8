"""How fast the methods of a program's own object are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from rayraft.client.handle import Method
from rayraft.lab.bench.figures import amount, rate
from rayraft.lab.bench.loops import Calls, in_coroutines, on_schedule
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.results import Results, Row

PARTS: Final = (0.25, 0.5, 0.75)  # of the callers' rate, in calls that come by a schedule
NOTES: Final = (
    "callers: each makes its next call when it has the answer to the last one",
    "by a schedule: calls come whether earlier ones were answered or not; their time counts from when they were due",
)


def _row(title: str, name: str, calls: Calls) -> Row:
    failed = {"failed": amount(calls.failed)} if calls.errors else {}
    return Row(title, {"calls": rate(f"{name}.rate", calls.rate), **calls.latency.cells(name), **failed})


def own(method: Method, arguments: Any) -> Callable[[Plan, Stage], Results]:
    """Return what measures a method. ``arguments`` makes them from the number of the call, or are always the same."""
    numbers, name = count(), method._name

    def send(_: int = 0) -> Any:
        made = arguments(next(numbers)) if callable(arguments) else arguments
        return method.remote(*(made if isinstance(made, tuple) else (made,)))

    def measure(plan: Plan, stage: Stage) -> Results:
        each = plan.seconds / (2 + len(PARTS))
        send().result()  # what is wrong with the call is said at once, and not measured
        with stage.phase(f"{name}: one caller"):
            alone = in_coroutines(send, 1, each)
        with stage.phase(f"{name}: {plan.callers} callers"):
            together = in_coroutines(send, plan.callers, each)
        scheduled = {}
        for part in PARTS if together.rate else ():
            with stage.phase(f"{name}: {part:.0%} of that, by a schedule", each) as phase:
                calls = on_schedule(lambda _: send().result, part * together.rate, each, plan.seed, phase)
            scheduled[f"{part * 100:.0f}"] = calls
        rows = [_row("one caller", "alone", alone), _row(f"{plan.callers} callers", "callers", together)]
        rows += [_row(f"{part} % of that, by a schedule", part, calls) for part, calls in scheduled.items()]
        errors = sum((Counter(one.errors) for one in (alone, together, *scheduled.values())), Counter[str]())
        notes = [*NOTES, *(f"failed: {number:,} {error}" for error, number in errors.items())]
        details = {"method": name, "callers": plan.callers, "alone": alone, "together": together}
        return Results(name, rows, notes, details={**details, "scheduled": scheduled})

    return measure
