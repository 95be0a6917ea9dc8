"""A history for the linearizability check that stops growing, and reports how much it left out."""

import math
from dataclasses import dataclass, fields
from typing import Final

from rayraft.lab.history import History, Kind, Limits, Operation, Report, check
from rayraft.lab.history.models import Register
from rayraft.lab.stats import clock

# A few seconds of search. A hot key with many indeterminate writes may need more.
LINEARIZABILITY_CHECK_LIMITS: Final = Limits(max_transitions=100_000)


@dataclass(slots=True)
class BoundedReport(Report):
    omitted: int = 0  # later operations on the same keys, which the history had no room for

    def __str__(self) -> str:
        omission = f"; {self.omitted:,} later operations on these keys were checked only for stale and lost values"
        return Report.__str__(self) + omission * bool(self.omitted)


class BoundedHistory:
    """The operations up to the moment at which there are ``limit`` of them. Safe to share between threads.

    A write that was in flight at that moment is still added, because a recorded read may have seen it. So the verdict
    is exact for the recorded period.
    """

    def __init__(self, limit: int) -> None:
        self.limit, self.omitted = limit, 0
        self.operations: list[Operation] = []
        self._full_at = math.inf

    def add(self, kind: Kind, key: str, given: int | None, read: int | None, begin: float, end: float | None) -> None:
        if len(self.operations) >= self.limit:
            if self._full_at == math.inf:
                self._full_at = clock()
            if kind is Kind.READ or begin > self._full_at:
                self.omitted += 1
                return
        self.operations.append(Operation("load", kind, key, given, read, begin, end))

    def check(self) -> BoundedReport:
        report = check(History(self.operations), Register(), LINEARIZABILITY_CHECK_LIMITS)
        return BoundedReport(**{one.name: getattr(report, one.name) for one in fields(report)}, omitted=self.omitted)
