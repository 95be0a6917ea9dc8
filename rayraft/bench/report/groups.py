"""The description of a measured group, as its nodes gave it."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from rayraft.util.console import format_size
from rayraft.util.text import counted

# The wording of each node setting that is on or off.
SWITCHES: Final = {
    "fsync": {True: "fsync on a majority before every reply", False: "fsync OFF"},
    "links": {True: "direct TCP enabled", False: "Ray remote calls only"},
    "tls": {True: "TLS", False: "no TLS"},
    "archive": {True: "archived", False: ""},
}
SOFTWARE: Final = ("rayraft", "ray", "rocksdict", "python")


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """A group, or all shards of an object. It has no names or addresses, so equal setups compare equal."""

    shards: int
    # The members of all shards together. A witness is also a voter.
    voters: int
    witnesses: int
    learners: int
    machines: list[list[str]]  # the responding nodes on each machine, as "node" or "shard/node"
    hostnames: int  # fewer than the machines if several of Ray's machines run on one host
    unresponsive: int = 0  # nodes that are missing from `machines` and `nodes`
    # The distinct values of each fact among the nodes. A fact that no node reported is absent.
    nodes: dict[str, list[Any]] = field(default_factory=dict)
    records: int | None = None  # preloaded by the benchmark
    value_bytes: int | None = None

    def __str__(self) -> str:
        return self.describe(self._members() + self._placement())

    def describe(self, members: str = "") -> str:
        """Return the class, the settings and the data, with ``members`` in the place of the group's size."""
        name = self._values("class")
        parts = [members, *self._switches(), self._values("file_system")]
        if self.records:
            size = f" of {counted(self.value_bytes, 'byte')}" if self.value_bytes else ""
            parts.append(counted(self.records, "record") + size)
        if self.unresponsive:
            parts.append(f"no response from {counted(self.unresponsive, 'node')}")
        return f"{name}: " * bool(name) + ", ".join(filter(None, parts))

    @property
    def platform(self) -> str:
        """The software and hardware of the nodes. Empty if they did not report it."""
        parts = [f"{name} {self._values(name)}" for name in SOFTWARE if name in self.nodes]
        parts += [f"CPU priority {self._values('niceness')}"] * ("niceness" in self.nodes)
        return ", ".join(filter(None, [*parts, self.hardware]))

    @property
    def hardware(self) -> str:
        """The cores, memory and processor of the nodes' machines. Empty if they did not report it."""
        parts = [" or ".join(counted(cores, "core") for cores in self.nodes.get("cores", ()))]
        parts += [" or ".join(f"CPU limit {limit:g}" for limit in self.nodes.get("cpu_limit", ()))]
        parts += [" or ".join(dict.fromkeys(map(format_size, self.nodes.get("memory_bytes", ()))))]
        return ", ".join(filter(None, [*parts, self._values("processor")]))

    def _values(self, fact: str) -> str:
        return " or ".join(map(str, self.nodes.get(fact, ())))

    def _members(self) -> str:
        text = counted(self.voters + self.learners, "node")
        if self.witnesses or self.learners:
            roles = {"full voter": self.voters - self.witnesses, "witness": self.witnesses, "learner": self.learners}
            text += f" ({', '.join(counted(count, role) for role, count in roles.items() if count)})"
        return f"{self.shards} shards with a total of {text}" if self.shards > 1 else text

    def _placement(self) -> str:
        if self.unresponsive:
            return ""
        if len(self.machines) == 1:
            return " on one machine"
        notes = [f"with {counted(self.hostnames, 'hostname')}"] * (self.hostnames < len(self.machines))
        if self.shards > 1:
            notes.append(f"{' + '.join(str(len(nodes)) for nodes in self.machines)} nodes")
        else:
            notes += [f"nodes {' and '.join(nodes)} share one" for nodes in self.machines if len(nodes) > 1]
        return f" on {len(self.machines)} machines" + f" ({'; '.join(notes)})" * bool(notes)

    def _switches(self) -> Iterator[str]:
        for fact, wording in SWITCHES.items():
            values = self.nodes.get(fact, [])
            if len(values) > 1:
                yield f"{'direct TCP' if fact == 'links' else fact} on some nodes only"
            elif values:
                yield wording[values[0]]


def distinct(lists: Iterable[Iterable[GroupDescription]]) -> list[GroupDescription]:
    """Return each description once, in order."""
    groups = [group for each in lists for group in each]
    return [group for position, group in enumerate(groups) if group not in groups[:position]]


def describe_conditions(groups: Sequence[GroupDescription]) -> Iterator[str]:
    """Yield the placement, the hardware and the settings of groups that may differ in size. Some may be empty."""
    if {(group.shards, len(group.machines), group.unresponsive) for group in groups} == {(1, 1, 0)}:
        yield "All nodes on one machine"
    else:
        yield ", ".join(dict.fromkeys(group._members() + group._placement() for group in groups))
    yield " or ".join(dict.fromkeys(group.hardware for group in groups if group.hardware))
    yield from dict.fromkeys(group.describe() for group in groups)
