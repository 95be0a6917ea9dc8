"""What one launch of a group passes on to the next: its disks, and the history that they stand for."""

from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from rayraft.lab.simulation.machines import initial_machine
from rayraft.lab.simulation.plan import Plan
from rayraft.machine.protocol import Replies
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NO_NODE, Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.guards.identity import new_cluster_id
from rayraft.storage.guards.lineage_store import LineageRecord
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore

WALL_CLOCK_START = 1_000.0  # initial wall clock, in seconds; large enough that no jump goes back past the epoch


class State(NamedTuple):
    """The model's state after one entry, and the replies to that entry."""

    data: dict[str, Any]
    version: int
    sessions: dict[int, int]  # the last applied sequence number of each
    fenced: str
    last_token: int
    replies: Replies
    is_backup: bool = False  # a backup of this state was restored, without its sessions and its archive


class EntryTimes(NamedTuple):
    """When an entry was proposed and first applied, in true time, and the skew of its leader's wall clock."""

    proposed: float
    skew: float
    applied: float

    @property
    def wall_time(self) -> float:
        return WALL_CLOCK_START + self.proposed + self.skew


@dataclass(slots=True)
class History:
    """A group's committed log from index 1, including what it inherited, and its states from index 0."""

    entries: list[Entry] = field(default_factory=list)
    states: list[State] = field(default_factory=list)  # as far as any node has applied the entries
    times: list[EntryTimes] = field(default_factory=lambda: [EntryTimes(-inf, 0.0, -inf)])  # with an archive only
    skipped_commands: dict[int, set[tuple[int, int]]] = field(default_factory=dict)  # (request, call) by index

    def prefix(self, index: int) -> History:
        skipped = {target: set(calls) for target, calls in self.skipped_commands.items() if target <= index}
        return History(self.entries[:index], self.states[: index + 1], self.times[: index + 1], skipped)

    def copy(self) -> History:
        return self.prefix(len(self.entries))

    def common_length(self, other: History) -> int:
        """Return the index after which two histories diverge."""
        for mine, theirs in zip(self.entries, other.entries, strict=False):
            if mine is not theirs and (mine.term, effect_of(mine)) != (theirs.term, effect_of(theirs)):
                return mine.index - 1
        return min(len(self.entries), len(other.entries))


def effect_of(entry: Entry) -> bytes:
    """Return what an entry does to the object. A restore replaces the other kinds with no-ops."""
    return entry.data if entry.kind in (EntryKind.COMMAND, EntryKind.REPAIR) else b""


@dataclass(slots=True)
class DiskImage:
    """The content of one node's disk."""

    is_witness: bool
    log: MemoryLogStore
    snapshots: MemorySnapshotStore = field(default_factory=MemorySnapshotStore)
    is_usable: bool = True
    lineage: LineageRecord | None = None
    synced_writes: int = 0

    @classmethod
    def empty(cls, configuration: Configuration, *, is_witness: bool) -> DiskImage:
        """``configuration`` is empty for a node that joins a running group."""
        return cls(is_witness, MemoryLogStore(configuration))

    def seed_witness(self, plan: Plan, meta: SnapshotMeta) -> None:
        """Start a witness at the index of a restored state, without that state."""
        self.snapshots.save(meta, ReplicatedMachine(initial_machine(plan)).save)
        self.log.install(meta, HardState(meta.term, NO_NODE, meta.index))

    def copy_to(self, log: MemoryLogStore, snapshots: MemorySnapshotStore) -> None:
        """Fill an empty disk, without the faults and the latency of a simulated one."""
        snapshot, first, state = self.log.snapshot(), self.log.first_index(), self.log.hard_state()
        plain = MemoryLogStore(snapshot.configuration)
        if first > 1:
            start = SnapshotMeta(first - 1, self.log.term(first - 1), snapshot.configuration)
            plain.install(start, HardState(state.term, state.vote, start.index))
        plain.write(state, self.log.entries(first, self.log.last_index() + 1, 1 << 60))
        if snapshot.index >= first:
            plain.compact(snapshot, first)
        plain.sync()
        vars(log).update(vars(plain))
        if snapshot.index:
            content = MemorySnapshotStore.read(self.snapshots, snapshot, 0, self.snapshots.size(snapshot))
            MemorySnapshotStore.receive(snapshots, snapshot, 0, content)
            MemorySnapshotStore.finish(snapshots, snapshot)


@dataclass(frozen=True, slots=True)
class GroupImage:
    """The disks that a group starts from. ``copy`` tells apart copies of one group's disks."""

    cluster_id: str
    copy: int
    disks: list[DiskImage]
    configurations: list[tuple[int, Configuration]]  # the committed ones, with their indexes
    history: History = field(default_factory=History)
    highest_old_token: int = 0  # of the groups that this one replaces
    proposals: dict[tuple[int, int], tuple[float, float]] = field(default_factory=dict)  # see `ArchivedGroup`
    is_resumed: bool = False  # a group has run on them
    is_copy: bool = False  # their files were copied, which a node detects
    is_rollback: bool = False  # that copy has taken the place of its original
    may_have_twin: bool = False  # the group is not known to have stopped

    @classmethod
    def empty(cls, plan: Plan, bootstrap_time: int, copy: int) -> GroupImage:
        """Return empty disks. The random part of their cluster ID is replaced, so that the run is reproducible."""
        cluster_id = ""
        if bootstrap_time:
            template, time = new_cluster_id(bootstrap_time), f"{bootstrap_time:x}"
            prefix = template[: template.index(time) + len(time)]
            cluster_id = f"{prefix}{copy:0{len(template) - len(prefix)}x}"
        peers = tuple(range(1, plan.nodes + 1))
        configuration = Configuration(peers, witnesses=peers[plan.nodes - plan.witnesses :])
        disks = [DiskImage.empty(configuration, is_witness=peer in configuration.witnesses) for peer in peers]
        return cls(cluster_id, copy, disks, [(0, configuration)])

    @property
    def configuration(self) -> Configuration:
        return self.configurations[-1][1]
