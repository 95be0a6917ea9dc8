"""The invariants of the archive, checked whenever the store changes and whenever a node replies or compacts its log.

- archive prefix: every record in the retention period restores to a prefix of the committed log, in which each poison
  command has its repair. The shards of an object restore to a state from which resharding finishes.
- loss window: an archived call is answered only once it is archived, and a record's time is never much later than a
  missing command. Without faults, a command is archived within the upload interval, and the status shows any lag.
- one writer: only the holder of the newest claim extends the archive. Any other group is fenced and then executes no
  command, and the rightful writer is never fenced.
- newest truth: `start` uses the disks if they are the newest state, and otherwise the end of the archive. A stale
  branch is never served or uploaded, an unreachable archive is not an empty one, and foreign disks are refused.
- archive outage: the group serves while the store is down, keeps its log up to the backlog limit and no further,
  catches up afterward, and reports each interval that it skipped.
- growing tokens: a restored group's fencing tokens are greater than all tokens of earlier groups.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from rayraft.archive.chain import Chain
from rayraft.archive.records import ArchivedSnapshot, RecordHeader, RecordKind, record_name, record_number
from rayraft.archive.restoring import RestorePoint, archived_entries, point_at, point_of
from rayraft.errors import DamagedArchive, WrongArchive
from rayraft.lab.simulation.archive_group import ArchivedGroup, ArchivedNode, History
from rayraft.lab.simulation.archive_store import SimulatedStore
from rayraft.lab.simulation.archive_workload import TallyMachine
from rayraft.lab.simulation.invariants import InvariantViolated
from rayraft.lab.simulation.node import WALL_CLOCK_START
from rayraft.machine.archive_state import ArchiveSettings
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import Entry, EntryKind
from rayraft.storage.memory import MemorySnapshotStore

PREFIX, LOSS_WINDOW, ONE_WRITER = "archive prefix", "loss window", "one writer"
NEWEST_TRUTH, OUTAGE, GROWING_TOKENS = "newest truth", "archive outage", "growing tokens"


class SequentialChain(Chain):
    """A chain that downloads without threads, which would take most of a run's time."""

    def records(self, numbers: Iterable[int]) -> Iterator[tuple[RecordHeader, list[Entry]]]:
        return map(self.record, numbers)

    def snapshot_parts(self, snapshot: ArchivedSnapshot) -> Iterator[bytes]:
        return map(self.content, snapshot.part_names)


def _effects(entries: list[Entry]) -> list[bytes]:
    """Return what the entries do to the object. A restore replaces the other kinds with no-ops."""
    return [entry.data if entry.kind in (EntryKind.COMMAND, EntryKind.REPAIR) else b"" for entry in entries]


def is_prefix(prefix: History, history: History) -> bool:
    start = history.entries[: len(prefix.entries)]
    return start == prefix.entries or _effects(start) == _effects(prefix.entries)


class ArchiveInvariants:
    """Tracks what the archive should contain, and checks it. Each hook raises InvariantViolated on failure."""

    def __init__(
        self, store: SimulatedStore, settings: ArchiveSettings, fail: Callable[[str, str], InvariantViolated]
    ) -> None:
        self._store, self._settings, self._fail = store, settings, fail
        self.chain = SequentialChain(store.bucket)
        self.headers: list[RecordHeader] = []  # including those of deleted records
        self.archived = History()  # what the newest record stands for
        self.writer = 0  # the `GroupImage.copy` that made the newest claim
        self._archived_index_by_copy: dict[int, int] = {}
        self._skipped: set[int] = set()  # the archived entries that have a committed repair
        self._verified_snapshots: set[ArchivedSnapshot] = set()
        self._max_clock_skew = 0.0  # of all writers so far
        self._fenced_copies: set[int] = set()
        self._last_token_by_cluster: dict[str, int] = {}

    # --- the store ----------------------------------------------------------------------------------------------------

    def on_created(self, copy: int, group: ArchivedGroup | None, name: str) -> None:
        """Check a new object, which is from a leader of ``group`` or else from `start`."""
        number = record_number(name)
        if number is None:
            return
        if number < len(self.headers):
            if self.headers[number].kind is RecordKind.CLAIM:
                raise self._fail(ONE_WRITER, f"claim {number} was replaced, so it no longer fences the previous writer")
            self._store.trace.event_counts["archive: writes to deleted numbers"] += 1
            return
        header = self.chain.header(number)
        previous = self.headers[-1] if self.headers else header
        text = "record {}: {} of epoch {}, term {}, up to entry {}; oldest {}"
        self._store.trace.log(
            text, number, header.kind.value, header.epoch, header.term, header.last_index, header.oldest
        )
        self._store.trace.event_counts[f"archive: {header.kind.value}s"] += 1
        self._check_writer(copy, group, previous, header)
        self.headers.append(header)
        if group is not None:
            if not is_prefix(self.archived, group.history):
                raise self._fail(
                    NEWEST_TRUTH, f"record {number} is from a group whose log does not continue the archive"
                )
            if not previous.last_index <= header.last_index < len(group.history.states):
                raise self._fail(PREFIX, f"record {number} ends at entry {header.last_index}")
            self.archived = group.history.prefix(header.last_index)
            self._archived_index_by_copy[copy] = header.last_index
            repairs = (entry for entry in group.history.entries if entry.kind is EntryKind.REPAIR)
            targets = (decode_repair(entry.data).index for entry in repairs)
            self._skipped = {index for index in targets if index <= header.last_index}
            self._check_times(group, previous, header)
        if header.base is not None:
            self.check_point(point_of(self.chain.url, header))

    def _check_writer(
        self, copy: int, group: ArchivedGroup | None, previous: RecordHeader, header: RecordHeader
    ) -> None:
        if header.number != len(self.headers):
            raise self._fail(ONE_WRITER, f"record {header.number} follows record {len(self.headers) - 1}")
        if group is not None and (group.cluster_id, header.epoch) != (previous.cluster_id, previous.epoch):
            raise self._fail(ONE_WRITER, f"record {header.number} is from a cluster that does not own the archive")
        if header.kind is RecordKind.CLAIM:
            self.writer = copy
        elif (copy, header.claim) != (self.writer, previous.claim):
            raise self._fail(ONE_WRITER, f"record {header.number} is from a writer without the newest claim")

    def _check_times(self, group: ArchivedGroup, previous: RecordHeader, header: RecordHeader) -> None:
        if header.oldest > previous.oldest:
            now = WALL_CLOCK_START + group.now + self._max_clock_skew
            if self.headers[header.oldest].time > now - self._settings.retention:
                raise self._fail(PREFIX, f"record {header.number} gives up a part of the retention period")
        if header.kind is RecordKind.SEGMENT:
            return
        if header.last_index > previous.last_index:
            self._store.trace.event_counts["archive: gaps"] += previous.base is not None
            if previous.base is not None and header.gaps[-1:] != ((previous.time, header.time),):
                raise self._fail(OUTAGE, f"record {header.number} skips entries without reporting the interval")
        elif header.time > previous.time:
            missing = next((time for time, index in group.acknowledgments if index > header.last_index), None)
            if missing is None:
                return
            drift = (group.now - missing) * max(0.0, 1 - group.plan.clock_rates[0])
            if header.time > WALL_CLOCK_START + missing + self._max_clock_skew + drift + 0.01:
                raise self._fail(LOSS_WINDOW, f"record {header.number} lacks a command from {missing:.2f} s")

    def on_deleted(self) -> None:
        head = self.headers[-1]
        needed = {record_name(header.number) for header in self.headers[head.oldest :]}
        for header in self.headers[head.oldest :]:
            if header.first_segment:
                needed.update(map(record_name, range(header.first_segment, min(header.last_segment + 1, head.oldest))))
            if header.base is not None:
                needed.update((header.base.class_name, *header.base.part_names))
        if missing := needed - self._store.bucket.objects.keys():
            raise self._fail(PREFIX, f"retention deleted {min(missing)}, which a restorable record needs")
        for header in self.headers:
            if header.kind is RecordKind.CLAIM and record_name(header.number) not in self._store.bucket.objects:
                raise self._fail(ONE_WRITER, f"retention deleted claim {header.number}, which fences a paused writer")

    def check_point(self, point: RestorePoint) -> None:
        """Check that ``point`` restores to a prefix of what is archived."""
        try:
            entries = [entry for segment in archived_entries(self.chain, point) for entry in segment]
            if point.base.index and point.base not in self._verified_snapshots:
                self._check_snapshot(point.base)
        except DamagedArchive as error:
            raise self._fail(PREFIX, str(error)) from error
        if _effects(entries) != _effects(self.archived.entries[point.base.index : point.last_index]):
            raise self._fail(PREFIX, f"the entries up to {point.last_index} differ from the committed log")
        repaired = {decode_repair(entry.data).index for entry in entries if entry.kind is EntryKind.REPAIR}
        if separated := repaired ^ {index for index in self._skipped if point.base.index < index <= point.last_index}:
            raise self._fail(PREFIX, f"a restore separates entry {min(separated)} from its repair")

    def _check_snapshot(self, base: ArchivedSnapshot) -> None:
        snapshots, tally = MemorySnapshotStore(), TallyMachine()
        snapshots.receive(base.meta, 0, b"".join(self.chain.snapshot_parts(base)))
        snapshots.finish(base.meta)
        ReplicatedMachine(tally).restore(snapshots.load(base.meta))
        if tally.state() != self.archived.states[base.index]:
            raise self._fail(PREFIX, f"the snapshot at index {base.index} differs from the committed state")
        self._verified_snapshots.add(base)
        self._store.trace.event_counts["archive: snapshots"] += 1

    def check_point_in_time(self, time: float) -> RestorePoint | None:
        """Check the restore to ``time`` and return its point, or None if the archive rightly refuses it."""
        head = self.headers[-1]
        earlier = [header for header in self.headers[head.oldest :] if header.time <= time and header.base is not None]
        try:
            point = point_at(self.chain, head, time)
        except WrongArchive as error:
            if earlier and not any(start < time < end for start, end in head.gaps):
                raise self._fail(PREFIX, f"a time outside all gaps cannot be restored: {error}") from error
            return None
        if any(start < time < end for start, end in head.gaps):
            raise self._fail(OUTAGE, f"the restore to {time} ignores a gap")
        following = self.headers[min(earlier[-1].number + 1, head.number)]
        if not earlier[-1].last_index <= point.last_index <= following.last_index:
            raise self._fail(PREFIX, f"the restore to {time} ends at entry {point.last_index}")
        self.check_point(point)
        self._store.trace.event_counts["archive: point-in-time restores"] += 1
        return point

    # --- the nodes ----------------------------------------------------------------------------------------------------

    def on_writer_step(self, node: ArchivedNode) -> None:
        self._max_clock_skew = max(self._max_clock_skew, node.wall_clock_skew)

    def on_archived_reply(self, group: ArchivedGroup, index: int) -> None:
        if index > self._archived_index_by_copy.get(group.copy, 0):
            raise self._fail(LOSS_WINDOW, f"an archived call was answered before entry {index} was archived")

    def check_state(self, node: ArchivedNode, index: int) -> None:
        if node.tally.state() != node.group.history.states[index]:
            raise self._fail(PREFIX, f"node {node.id}'s state at index {index} differs from the committed state")

    def on_first_apply(self, node: ArchivedNode, index: int) -> None:
        assert node.machine is not None
        group = node.group
        before, after = group.history.states[index - 1 : index + 1]
        self._store.trace.event_counts["archive: class upgrades"] += after.version > before.version
        if group.copy in self._fenced_copies and after.total != before.total:
            raise self._fail(ONE_WRITER, f"a fenced group executed a command at index {index}")
        if node.machine.archive.fenced and group.copy not in self._fenced_copies:
            self._fenced_copies.add(group.copy)
            self._store.trace.log_fault("archive: fenced", "{}", node.machine.archive.fenced)
            if group.copy == self.writer:
                raise self._fail(ONE_WRITER, "the archive's rightful writer was fenced")
        if after.last_token != before.last_token:
            tokens = self._last_token_by_cluster
            if group.cluster_id not in tokens and after.last_token <= self._newest_token(group):
                raise self._fail(GROWING_TOKENS, f"token {after.last_token} is not greater than an earlier group's")
            tokens[group.cluster_id] = max(tokens.get(group.cluster_id, 0), after.last_token)

    def _newest_token(self, group: ArchivedGroup) -> int:
        """Return the greatest token of the groups that owned the archive before ``group``."""
        ancestors = next((header.ancestors for header in self.headers if header.cluster_id == group.cluster_id), ())
        return max((self._last_token_by_cluster.get(ancestor, 0) for ancestor in ancestors), default=0)

    def on_compaction(self, node: ArchivedNode, previous_first_index: int) -> None:
        """Check the log of a node that has recorded a snapshot of its own."""
        assert node.machine is not None
        state, first, snapshot = node.machine.archive, node.store.first_index(), node.store.snapshot()
        if state.attachment is None or state.fenced or state.attachment.cluster_id != node.cluster_id:
            return
        if state.log_bytes - state.archived_bytes <= state.attachment.settings.max_backlog_bytes:
            if first > max(previous_first_index, max(self._archived_index_by_copy.values(), default=0) + 1):
                raise self._fail(OUTAGE, f"node {node.id} compacted to entry {first} before its backlog was full")
        elif not node.is_leader and first < snapshot.index + 1 - node.world.plan.snapshot_trailing:
            raise self._fail(OUTAGE, f"node {node.id} keeps more log than the archive may use")
