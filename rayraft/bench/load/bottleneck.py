"""Collect warnings about a measurement, and detect when the load generator is what limits it."""

import contextlib
import time
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Final

from rayraft.util.console import format_rate

LATE_SEND_SECONDS: Final = 0.01  # twice Python's thread switch interval, so one wait for the GIL is not late
MAX_LATE_FRACTION: Final = 0.05
MAX_CPU_FRACTION: Final = 0.9  # of one core, which is all that the GIL lets a Python process use
MIN_SECONDS_FOR_CPU_CHECK: Final = 0.2

_warnings: Final[ContextVar[dict[str, str] | None]] = ContextVar("bottleneck_warnings", default=None)


@contextlib.contextmanager
def collect_warnings() -> Iterator[dict[str, str]]:
    """Collect the warnings of all loads that this thread runs in the block: the first one for each cause."""
    warnings: dict[str, str] = {}
    with _warnings.set(warnings):
        yield warnings


def warn(cause: str, message: str) -> None:
    if (warnings := _warnings.get()) is not None:
        warnings.setdefault(cause, message)


@contextlib.contextmanager
def watch_cpu(load: str) -> Iterator[None]:
    """Warn if this process is CPU-bound during the block. ``load`` describes the load."""
    begin, used = time.perf_counter(), time.process_time()
    yield
    check_cpu(time.process_time() - used, time.perf_counter() - begin, load)


def check_cpu(cpu_seconds: float, seconds: float, load: str) -> None:
    if seconds >= MIN_SECONDS_FOR_CPU_CHECK and cpu_seconds >= MAX_CPU_FRACTION * seconds:
        warn(
            "cpu",
            f"The load generator was the bottleneck ({load}): its process used {cpu_seconds / seconds:.0%} of a core. "
            "More client processes may reach a higher throughput.",
        )


def check_errors(errors: Mapping[str, int], load: str) -> None:
    if errors:
        counts = ", ".join(f"{number:,} {error}" for error, number in errors.items())
        warn("errors", f"Calls failed ({load}): {counts}. Throughput and latency cover only the successful calls.")


def check_late_sends(late: int, sent: int, rate: float, generator: str = "The load generator") -> None:
    if late > MAX_LATE_FRACTION * sent:
        warn(
            generator,
            f"{generator} was the bottleneck at {format_rate(rate)}: it sent {late:,} calls late or not at all, and "
            "its lag counts as latency.",
        )
