"""The "target" and "met" columns of the `archive` and `disk` sections."""

from typing import Final, NamedTuple

from rayraft.bench.report.metrics import Unit

# Printed below the table.
TARGETS_FOOTNOTE: Final = "target: the value rayraft should reach; a / b is the ratio of two results from this run"


class Bound(NamedTuple):
    """The value that a result should reach."""

    value: float
    unit: Unit
    is_minimum: bool

    def __str__(self) -> str:
        return f"{'≥' if self.is_minimum else '≤'} {self.unit.display(self.value)}"

    def is_met(self, measured: float) -> bool:
        return measured >= self.value if self.is_minimum else measured <= self.value

    def cells(self, *measured: float, is_complete: bool = True) -> dict[str, str]:
        """Return the "target" and "met" columns. One miss decides, even if other results are missing."""
        if not all(map(self.is_met, measured)):
            return {"target": str(self), "met": "no"}
        return {"target": str(self), "met": "yes" if is_complete else "unknown"}


def at_most(value: float, unit: Unit = Unit.RATIO) -> Bound:
    return Bound(value, unit, is_minimum=False)


def at_least(ratio: float) -> Bound:
    return Bound(ratio, Unit.RATIO, is_minimum=True)
