"""What the leaders' wall clocks showed in true simulated time, which is what a point-in-time restore is judged by."""

from dataclasses import dataclass
from math import inf

from rayraft.lab.simulation.images import WALL_CLOCK_START


@dataclass(slots=True)
class ClockSpan:
    """An interval of true time in which one leader's wall clock did not jump."""

    start: float
    end: float
    skew: float


class LeaderClocks:
    """The wall clocks of all leaders in a run, including deposed ones."""

    def __init__(self) -> None:
        self._spans: list[ClockSpan] = []
        self._span_by_leadership: dict[object, ClockSpan] = {}
        self.min_rate = self.max_rate = 1.0  # of their monotonic clocks

    @property
    def max_skew(self) -> float:
        return max((span.skew for span in self._spans), default=0.0)

    def observe(self, leadership: object, now: float, skew: float, rate: float) -> None:
        self.min_rate, self.max_rate = min(self.min_rate, rate), max(self.max_rate, rate)
        span = self._span_by_leadership.get(leadership)
        if span is None or span.skew != skew:
            span = self._span_by_leadership[leadership] = ClockSpan(now, now, skew)
            self._spans.append(span)
        span.end = now

    def skews(self, start: float, end: float) -> list[float]:
        """Return the skews of the clocks that may date a moment between two true times."""
        return [span.skew for span in self._widened_spans() if span.start <= end and start <= span.end]

    def showed_once(self, wall_time: float, tolerance: float) -> bool:
        """Return whether one clock certainly showed ``wall_time``, and no other can have."""
        time = wall_time - WALL_CLOCK_START
        certain = {
            span.skew for span in self._spans if span.start + tolerance < time - span.skew < span.end - tolerance
        }
        possible = {
            span.skew
            for span in self._widened_spans()
            if span.start - tolerance <= time - span.skew <= span.end + tolerance
        }
        return len(certain) == 1 and certain == possible

    def _widened_spans(self) -> list[ClockSpan]:
        """A time without a leader may be dated by the clock before it or by the one after it."""
        return [
            ClockSpan(
                max(
                    (other.end for other in self._spans if other.end <= span.start and other is not span), default=-inf
                ),
                min(
                    (other.start for other in self._spans if other.start >= span.end and other is not span), default=inf
                ),
                span.skew,
            )
            for span in self._spans
        ]
