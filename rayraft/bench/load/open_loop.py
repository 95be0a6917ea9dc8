"""Open-loop puts at one offered load, and the test for saturation."""

import random
from dataclasses import dataclass
from typing import Final

from rayraft.bench.load.loops import CallStats, MeasuredCall, measure_open_loop
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.plan import GroupUnderTest
from rayraft.bench.progress import Phase
from rayraft.bench.report.metrics import Latency, Metric, count_metric
from rayraft.lab.stats import clock

MAX_BACKLOG_FRACTION: Final = 0.1  # time to finish the backlog, as a fraction of the load's duration
MAX_ERROR_FRACTION: Final = 0.01
OPEN_LOOP_FOOTNOTES: Final = (
    "offered, achieved: ops/s scheduled and completed; latency is measured from the scheduled send time",
    "errors: calls that failed; late: calls that the load generator sent over 10 ms behind schedule, or not at all",
)


@dataclass(frozen=True, slots=True)
class OfferedLoadResult:
    """The results at one offered load."""

    offered: float  # commands per second
    achieved: float
    latency: Latency  # measured from each command's scheduled send time
    late: int  # commands sent behind schedule, or never
    errors: dict[str, int]
    saturated: bool = False  # whether the system fell behind the load

    @classmethod
    def of(cls, offered: float, seconds: float, calls: CallStats) -> OfferedLoadResult:
        """Return the results of a load that was offered for ``seconds``."""
        errors = {name: count for name, count in calls.errors.items() if count}
        return cls(offered, calls.rate, calls.latency, calls.late, errors, _is_saturated(calls, seconds))

    def problem_cells(self) -> dict[str, Metric | str]:
        return {"errors": count_metric(sum(self.errors.values())), "late": count_metric(self.late)}

    @property
    def throughput_to_latency_ratio(self) -> float:
        return self.achieved / self.latency.mean if self.latency.count else 0.0


def _is_saturated(calls: CallStats, seconds: float) -> bool:
    """Return whether the system fell behind a load that was offered for ``seconds``, or failed too many calls."""
    completed = calls.latency.count
    if not completed or calls.error_count > MAX_ERROR_FRACTION * completed:
        return True
    # The last reply takes at least the minimum latency even without a backlog, which matters on a slow network.
    minimum_latency, _percentile = calls.latency.distribution[0]
    backlog_seconds = completed / calls.rate - seconds - minimum_latency
    return backlog_seconds > MAX_BACKLOG_FRACTION * seconds


def open_loop_puts(target: GroupUnderTest, rate: float, seconds: float, phase: Phase) -> CallStats:
    """Send puts to random keys as a Poisson process, and record them for verification."""
    put, verifier = target.handle.put, target.verifier

    def send(rng: random.Random) -> MeasuredCall:
        key = int(target.records * rng.random())
        version, value = verifier.next_value(key)
        sent = clock()
        try:
            result = put.remote(key_name(key), value)
        except Exception as error:
            verifier.record_failed_write(key, version, sent, error)
            raise

        def wait() -> None:
            try:
                result.result()
            except Exception as error:
                verifier.record_failed_write(key, version, sent, error)
                raise
            verifier.record_write(key, version, sent)

        return wait

    return measure_open_loop(send, rate, seconds, target.seed, phase)
