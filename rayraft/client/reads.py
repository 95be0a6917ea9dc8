"""Read consistency: how recent a query's state must be, and therefore which nodes can serve it."""

from dataclasses import dataclass

from rayraft.errors import BadConfiguration
from rayraft.machine.wire.requests import MONITORING_READ, Consistency
from rayraft.util.parameters import POSITIVE


@dataclass(frozen=True, slots=True)
class Reads:
    """The consistency level of queries. ``max_age`` is in seconds and applies only to stale reads."""

    consistency: Consistency = Consistency.LINEARIZABLE
    max_age: float = 0.0

    @classmethod
    def of(cls, name: str, max_staleness_s: float | None) -> Reads:
        """Parse the read arguments of `Handle.options`. Raise BadConfiguration if they are invalid."""
        try:
            consistency = Consistency[str(name).upper()]
        except KeyError:
            names = ", ".join(repr(each.name.lower()) for each in Consistency)
            raise BadConfiguration(f"read must be one of {names}, not {name!r}") from None
        if consistency is Consistency.STALE and max_staleness_s is None:
            raise BadConfiguration("read='stale' needs max_staleness_s, the maximum age of the state in seconds")
        if consistency is not Consistency.STALE and max_staleness_s is not None:
            raise BadConfiguration(f"max_staleness_s is only for read='stale', not for read={name!r}")
        if max_staleness_s is not None:
            POSITIVE.check("max_staleness_s", max_staleness_s)
        return cls(consistency, max_staleness_s or 0.0)

    @property
    def from_any_node(self) -> bool:
        return self.consistency in (Consistency.FOLLOWER, Consistency.STALE)


LINEARIZABLE = Reads()
LOOKUP_READS = Reads()  # equal to `LINEARIZABLE`, but its identity marks the queries that may be streamed
MONITORING_READS = Reads(max_age=MONITORING_READ)  # linearizable reads made by monitoring tools
