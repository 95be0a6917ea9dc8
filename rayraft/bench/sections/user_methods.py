"""Benchmark the methods of a user's object."""

import math
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import asdict, replace
from itertools import count
from typing import Any, Final

import cloudpickle

from rayraft.bench.group_watch import begin_watch, record_description
from rayraft.bench.load.bottleneck import check_errors, collect_warnings, warn
from rayraft.bench.load.loops import CallStats, collect_as_completed, measure_in_coroutines, measure_open_loop
from rayraft.bench.observe import describe_group
from rayraft.bench.plan import Plan
from rayraft.bench.progress import Phase, ProgressDisplay
from rayraft.bench.report.metrics import count_metric, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle, Method
from rayraft.lab.stats import clock
from rayraft.sharding.handle import ShardedHandle
from rayraft.util.console import format_duration, format_rate
from rayraft.util.text import counted

LOAD_FRACTIONS: Final = (0.25, 0.5, 0.75)  # open-loop loads, as fractions of the closed-loop throughput
TABLE_FOOTNOTES: Final = (
    "callers: closed loop; each caller waits for a reply before its next call",
    "open loop: calls are sent on a schedule, at a percentage of the closed-loop throughput; latency is measured "
    "from the scheduled send time",
    "errors: calls that failed; late: calls that the load generator sent over 10 ms behind schedule, or not at all",
)
MAX_PREPARED_BYTES: Final = 256 << 20
BYTES_PER_PREPARED_CALL: Final = 200  # estimated memory besides the serialized arguments
SIZE_SAMPLE_INTERVAL: Final = 16
SPARE_FACTOR: Final = 1.2  # arguments prepared per expected call


class PreparedArguments:
    """The arguments of upcoming calls. They are built between measurements, so that time is never latency."""

    def __init__(self, arguments: Any) -> None:
        self._arguments, self._numbers, self._ready = arguments, count(), deque[Any]()
        self.seconds = 0.0  # total time spent building

    def prepare(self, calls: float, seconds: float) -> None:
        """Build arguments for this many calls, but for at most ``seconds`` and within `MAX_PREPARED_BYTES`."""
        begin, size = clock(), 0
        while callable(self._arguments) and len(self._ready) < calls:
            self._ready.append(self._arguments(next(self._numbers)))
            if not size or len(self._ready) % SIZE_SAMPLE_INTERVAL == 0:
                size = max(size, _estimated_size(self._ready[-1]))
            if clock() - begin >= seconds or size * len(self._ready) >= MAX_PREPARED_BYTES:
                break
        self.seconds += clock() - begin

    def available(self) -> bool:
        return bool(self._ready) or not callable(self._arguments)

    def take(self) -> tuple[Any, ...]:
        made = self._ready.popleft() if callable(self._arguments) else self._arguments
        return made if isinstance(made, tuple) else (made,)


def _estimated_size(arguments: Any) -> int:
    try:
        return BYTES_PER_PREPARED_CALL + len(cloudpickle.dumps(arguments))
    except Exception:  # the call itself reports arguments that cannot be serialized
        return BYTES_PER_PREPARED_CALL


class MethodLoads:
    """Closed-loop and open-loop loads on one method. Each may spend as long on arguments as on calls."""

    def __init__(self, method: Method, arguments: PreparedArguments) -> None:
        self._method, self._arguments = method, arguments

    def _send(self, _: object = None) -> Any:
        return self._method.remote(*self._arguments.take())

    def call_once(self) -> None:
        self._arguments.prepare(1, math.inf)
        self._send().result()

    def closed_loop(self, callers: int, seconds: float) -> CallStats:
        """Alternate between building arguments and making calls, with the clock running only for the calls."""
        arguments, rounds, elapsed, calls = self._arguments, list[CallStats](), 0.0, 0
        limit = arguments.seconds + seconds
        while elapsed < seconds and arguments.seconds < limit:
            wanted = SPARE_FACTOR * calls / elapsed * (seconds - elapsed) if elapsed else 0.0
            arguments.prepare(max(wanted, 4 * callers), limit - arguments.seconds)
            begin = clock()
            rounds.append(measure_in_coroutines(self._send, callers, seconds - elapsed, arguments.available))
            elapsed += clock() - begin
            calls += rounds[-1].latency.count + rounds[-1].error_count
        if elapsed < seconds:
            self._warn_about_arguments(calls)
        return CallStats.pooled(rounds)

    def open_loop(self, rate: float, seconds: float, seed: int, phase: Phase) -> CallStats:
        self._arguments.prepare(SPARE_FACTOR * rate * seconds + 30, seconds)  # Poisson arrivals vary in number
        calls = measure_open_loop(
            self._send, rate, seconds, seed, phase, self._arguments.available, collect_as_completed
        )
        if not self._arguments.available():
            self._warn_about_arguments(calls.latency.count + calls.error_count)
        return calls

    @staticmethod
    def _warn_about_arguments(calls: int) -> None:
        warn(
            "arguments",
            f"The load generator was the bottleneck: `arguments` is slow or its values are large, so a load ended "
            f"after {calls:,} calls. Building arguments does not count toward latency or throughput.",
        )


def _call_stats_row(title: str, name: str, calls: CallStats, *, scheduled: bool = False) -> Row:
    cells = {"ops/s": rate_metric(f"{name}.rate", calls.rate), **calls.latency.table_cells(name)}
    late = {"late": count_metric(calls.late)} if scheduled else {}
    return Row(title, {**cells, "errors": count_metric(calls.error_count, f"{name}.errors"), **late})


def method_section(method: Method, arguments: Any) -> Callable[[Plan, ProgressDisplay], Results]:
    """Return a section that benchmarks ``method``. ``arguments`` is fixed, or a function of the call number."""
    loads = MethodLoads(method, PreparedArguments(arguments))

    def measure(plan: Plan, stage: ProgressDisplay) -> Results:
        if not plan.repeat:
            loads.call_once()  # fail fast on an invalid call instead of measuring errors
        handle = _handle_of(method)
        before = describe_group(handle)
        if plan.warmup:
            with stage.phase(f"{method._name}: warming up", plan.warmup) as phase, collect_warnings():
                if plan.rate:
                    loads.open_loop(plan.rate, plan.warmup, plan.seed, phase)
                else:
                    loads.closed_loop(plan.callers, plan.warmup)
        begin_watch(handle)
        results = _measure_loads(method._name, loads, plan, stage)
        after = describe_group(handle)
        record_description(before)
        record_description(after)
        if before and after and before != after:
            warn("group changed", "The group changed during the measurement, so the report describes it twice.")
        options = _handle_options(handle)
        notes = [f"handle: {', '.join(f'{name}={value}' for name, value in options.items())}"] if options else []
        return replace(results, notes=[*results.notes, *notes], details={**results.details, "handle": options})

    return measure


def _handle_of(method: Any) -> Handle | None:
    """Return the handle that a `Method` or a `ShardedMethod` belongs to."""
    return Handle(*method._settings) if isinstance(method, Method) else getattr(method, "_handle", None)


def _handle_options(handle: Handle | None) -> dict[str, Any]:
    """Return the arguments of `Handle.options` that are in effect, and the non-default client settings."""
    if isinstance(handle, ShardedHandle):
        shard = handle._shard_handle(handle._router.routing, 0)
        return _handle_options(shard.options(chunked=handle._chunked))
    if handle is None:
        return {}
    settings = handle._arguments()
    options = {
        "read": settings.reads.consistency.name.lower(),
        "max_staleness_s": settings.reads.max_age,
        "durability": settings.access.durability,
        "timeout_s": settings.timeout_s,
        "fence": bool(settings.fence),
        "trace": settings.trace is not None,
        "chunked": settings.chunked,
    }
    options, defaults = {name: value for name, value in options.items() if value}, asdict(ClientConfig())
    options = {
        name: value for name, value in asdict(settings.access.config).items() if value != defaults[name]
    } | options
    return {name: "inf" if value == math.inf else value for name, value in options.items()}  # valid JSON


def _measure_loads(name: str, loads: MethodLoads, plan: Plan, stage: ProgressDisplay) -> Results:
    rows, closed, scheduled, notes = [], {}, {}, [*TABLE_FOOTNOTES]
    if plan.rate:
        each, rates = plan.seconds, {"fixed": (f"open loop at {format_rate(plan.rate)}", plan.rate)}
    else:
        count = 2 + len(LOAD_FRACTIONS)
        each = plan.seconds / count
        notes.append(f"seconds={plan.seconds:g} is divided among the {count} loads: {format_duration(each)} each")
        for key, metric, title, callers in (
            ("alone", "alone", "one caller", 1),
            ("together", "callers", counted(plan.callers, "caller"), plan.callers),
        ):
            with stage.phase(f"{name}: {title}"):
                closed[key] = loads.closed_loop(callers, each)
            rows.append(_call_stats_row(title, metric, closed[key]))
        top = closed["together"].rate
        rates = {f"{part * 100:.0f}": (f"open loop at {part:.0%}", part * top) for part in LOAD_FRACTIONS if top}
    for key, (title, rate) in rates.items():
        with stage.phase(f"{name}: {title}", each) as phase:
            scheduled[key] = loads.open_loop(rate, each, plan.seed, phase)
        rows.append(_call_stats_row(title, key, scheduled[key], scheduled=True))
    errors = sum((Counter(one.errors) for one in (*closed.values(), *scheduled.values())), Counter[str]())
    check_errors(errors, "all loads")
    notes += [f"failed: {number:,} {error}" for error, number in errors.items()]
    details = {"method": name, "callers": plan.callers, "seconds_per_load": each, **closed, "scheduled": scheduled}
    return Results(name, rows, notes, details=details)
