"""Where the timed calls of a group went, and what happened to the group while they were timed."""

from collections.abc import Iterable
from dataclasses import dataclass

from rayraft.util.text import counted


@dataclass(frozen=True, slots=True)
class CallPath:
    """The machines of one measured group by name. `GroupDescription` has what is equal between equal setups."""

    nodes: int
    machines: tuple[str, ...]  # those of the nodes
    leaders: tuple[str, ...]  # the machines of the leaders when the measurement began; several only with shards
    client: str = ""  # the machine of the benchmark's own process; empty if it is not one of Ray's machines
    transport: str = ""  # how that process reached the group; empty if it made no calls
    changes: tuple[str, ...] = ()  # such as a lost node or a new leader

    def __str__(self) -> str:
        parts = [f"{counted(self.nodes, 'node')} on {', '.join(self.machines)}"]
        if self.leaders:
            parts.append(f"{'leader' if len(self.leaders) == 1 else 'leaders'} on {', '.join(self.leaders)}")
        client = [f"on {self.client}"] * bool(self.client) + [f"using {self.transport}"] * bool(self.transport)
        if client:
            parts.append(f"client {', '.join(client)}")
        return "; ".join(parts)

    @property
    def warning(self) -> str:
        """What makes the figures of this group unreliable. Empty if nothing happened to it."""
        if not self.changes:
            return ""
        return f"While the {self.nodes}-node group was measured, {', and '.join(self.changes)}."


def disturbances(paths: Iterable[CallPath]) -> list[str]:
    """Return the distinct warnings of the groups."""
    return [*dict.fromkeys(path.warning for path in paths if path.changes)]
