"""The sandbox clock."""

import datetime
import time
from types import BuiltinFunctionType

from rayraft.util.redirect import builtin_subclass, builtins_of

_EARLIEST_TIME = 0.001  # in a log entry, zero stands for no time


class SandboxClock:
    """The test's wall clock, which may be a fake, and the real monotonic clock. Both include the skipped time."""

    def __init__(self) -> None:
        self.skipped_seconds = 0.0
        self.has_seen_fakes = False  # commands read a fake clock instead of their entry's, so a replay would differ
        self._monotonic = next(each for each in builtins_of(time) if each.__name__ == "monotonic")
        self._date = builtin_subclass(object, "date")
        self._datetime = builtin_subclass(self._date, "datetime")

    def monotonic(self) -> float:
        return float(self._monotonic()) + self.skipped_seconds

    def now(self) -> float:
        self.has_seen_fakes = self.has_seen_fakes or self._has_fakes()
        return max(float(time.time()), _EARLIEST_TIME) + self.skipped_seconds

    def _has_fakes(self) -> bool:
        clocks = time.time, time.time_ns, time.monotonic, time.perf_counter
        has_real_classes = datetime.date is self._date and datetime.datetime is self._datetime
        return not (has_real_classes and all(type(clock) is BuiltinFunctionType for clock in clocks))
