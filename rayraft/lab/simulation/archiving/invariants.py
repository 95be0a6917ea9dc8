"""The invariants of the archive, checked whenever the store changes and whenever a node replies or compacts its log.

- archive prefix: every record in the retention period restores to a prefix of the committed log, in which each poison
  command has its repair.
- loss window: an archived call is answered only once it is archived, and a record's time is never much later than a
  missing command. Without faults, a command is archived within the upload interval, and the status shows any lag.
- one writer: only the holder of the newest claim extends the archive. Any other group is fenced, and the rightful
  writer never is.
- newest truth: `start` uses the disks if they are the newest state, and otherwise the end of the archive. A stale
  branch is never served or uploaded, an unreachable archive is not an empty one, and foreign disks are refused.
- archive outage: the group serves while the store is down, keeps its log up to the backlog limit and no further,
  catches up afterward, and reports each interval that it skipped.
- original's archive: a resumed group uploads nothing until `start` confirms it. Unless it is told to, `start` confirms
  neither a known copy nor a possible one whose original holds the lease.
- restorable: an archived call is answered only if the store can restore it, unless the damage is too recent for the
  writer's checks. A damaged archive is repaired, at the latest before a shutdown.
- retention: nothing is given up or deleted that a moment of the retention period needs, in true time.
- point in time: a restore returns a state that existed while a leader's clock showed the requested time, or refuses.
- slow store: a restore outlasts throttling, records flow while a snapshot is slow, and an error ends with its cause.
- snapshot budget: a snapshot is uploaded only if it saves enough replay, or if retention or a gap needs it.
- growing tokens: a restored group's fencing tokens are greater than all tokens of earlier groups.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from rayraft.archive.chain import Chain
from rayraft.archive.records import ArchivedSnapshot, RecordHeader, RecordKind, record_name, record_number
from rayraft.archive.restoring import RestorePoint, archived_entries, point_of
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import DamagedArchive, WrongArchive
from rayraft.lab.simulation.archiving.clocks import LeaderClocks
from rayraft.lab.simulation.archiving.damage import DamagedStore, needed_objects, newest_number
from rayraft.lab.simulation.archiving.group import ArchivedGroup, ArchivedNode
from rayraft.lab.simulation.archiving.store import SimulatedStore
from rayraft.lab.simulation.checks.invariants import InvariantViolated
from rayraft.lab.simulation.images import WALL_CLOCK_START, History, effect_of
from rayraft.lab.simulation.machines import comparable_state, initial_machine
from rayraft.lab.simulation.plan import Feature, Plan
from rayraft.machine.archive_state import ArchiveSettings
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import Entry, EntryKind, total_entry_size
from rayraft.storage.memory import MemorySnapshotStore

PREFIX, LOSS_WINDOW, ONE_WRITER = "archive prefix", "loss window", "one writer"
NEWEST_TRUTH, OUTAGE, GROWING_TOKENS = "newest truth", "archive outage", "growing tokens"
RESTORABLE, RETENTION, POINT_IN_TIME, SLOW_STORE = "restorable", "retention", "point in time", "slow store"
ORIGINAL, SNAPSHOT_BUDGET = "original's archive", "snapshot budget"
MIN_REPLAY_SHARE = 0.5  # of the budget, which a snapshot must save


class SequentialChain(Chain):
    """A chain that downloads without threads, which would take most of a run's time."""

    def download(self, read: Callable[[str], bytes], names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        return ((name, read(name)) for name in names)


def _effects(entries: list[Entry]) -> list[bytes]:
    return [*map(effect_of, entries)]


def _repaired(entries: list[Entry]) -> set[int]:
    return {decode_repair(entry.data).index for entry in entries if entry.kind is EntryKind.REPAIR}


def _writer_of(header: RecordHeader) -> tuple[int, int, int]:
    return header.claim, header.term, header.nonce


def _raise_to(indexes: dict[int, int], copy: int, index: int) -> None:
    indexes[copy] = max(indexes.get(copy, 0), index)


def is_prefix(prefix: History, history: History) -> bool:
    start = history.entries[: len(prefix.entries)]
    return start == prefix.entries or _effects(start) == _effects(prefix.entries)


class StoredRecord(NamedTuple):
    header: RecordHeader
    archived: History  # what it stands for


class ArchiveInvariants:
    """Tracks what the archive should contain, and checks it. Each hook raises InvariantViolated on failure."""

    head: RecordHeader  # the newest record in the store, or the last one before the store was emptied

    def __init__(
        self,
        plan: Plan,
        store: SimulatedStore,
        settings: ArchiveSettings,
        tuning: WriterTuning,
        clocks: LeaderClocks,
        check_window: float,
        fail: Callable[[str, str], InvariantViolated],
    ) -> None:
        self.store, self._settings, self._clocks, self.fail = store, settings, clocks, fail
        self._plan, self._tuning = plan, tuning
        self.chain = SequentialChain(store.bucket)
        self.damage = DamagedStore(store, check_window, self._retained_objects, self._on_damage)
        self.headers: list[RecordHeader] = []  # each record that was the newest when it was created
        self.archived = History()  # what the newest record stands for
        self.writer_history = History()  # its writer's log, which may go further
        self.writer = 0  # the `GroupImage.copy` that made the newest claim
        self.is_intact = True  # whether the newest record can be restored
        self._records: dict[bytes, StoredRecord] = {}
        self._claims: set[int] = set()
        self._last_claim: RecordHeader | None = None
        self._archived_index_by_copy: dict[int, int] = {}
        self._restorable_index_by_copy: dict[int, int] = {}  # as far as its writer can know
        self._verified_snapshots: set[ArchivedSnapshot] = set()
        self._fenced_copies: set[int] = set()
        self._last_token_by_cluster: dict[str, int] = {}

    @property
    def is_repaired(self) -> bool:
        """Whether the archive can be relied on as if the store had never been damaged."""
        return self.is_intact and not (self.damage.lost and self.damage.threatens(self.head))

    def _stored_headers(self) -> list[RecordHeader]:
        records = (self._records.get(data) for data in self.store.bucket.objects.values())
        return sorted((record.header for record in records if record is not None), key=lambda header: header.number)

    def retained_headers(self) -> list[RecordHeader]:
        return [header for header in self._stored_headers() if header.number >= self.head.oldest]

    def _retained_objects(self) -> set[str]:
        return needed_objects(self.retained_headers())

    # --- the store ----------------------------------------------------------------------------------------------------

    def on_created(self, copy: int, group: ArchivedGroup | None, name: str) -> None:
        """Check a new object, which is from a leader of ``group`` or else from `start`."""
        if group is not None and not group.may_upload:
            raise self.fail(ORIGINAL, f"a resumed group uploads {name} before start has confirmed its archive")
        if (number := record_number(name)) is None:
            return
        objects, header = self.store.bucket.objects, self.chain.header(number)
        archived = (self.archived if group is None else group.history).prefix(header.last_index)
        self._records[objects[name]] = StoredRecord(header, archived)
        is_newest = number == newest_number(objects)
        text = "record {}: {} of epoch {}, term {}, up to entry {}; time {:.2f}, oldest {}"
        self.store.trace.log(
            text, number, header.kind.value, header.epoch, header.term, header.last_index, header.time, header.oldest
        )
        if is_newest:
            self._on_newest_record(copy, group, header, archived)
        elif number in self._claims:
            raise self.fail(ONE_WRITER, f"claim {number} was replaced, so it no longer fences the previous writer")
        else:
            self.store.trace.event_counts["archive: writes to deleted numbers"] += 1
        missing = self._check_latest_state() if is_newest or not self.is_intact else set()
        is_unnoticed = self.damage.may_be_unnoticed
        if is_newest:
            is_unnoticed |= bool(missing) and missing <= self.damage.found_only_by_audit
        if group is not None and (is_unnoticed or (is_newest and self.is_intact)):
            _raise_to(self._restorable_index_by_copy, copy, header.last_index)
        if group is not None and (is_newest or self.damage.was_rolled_back):
            _raise_to(self._archived_index_by_copy, copy, header.last_index)

    def _on_newest_record(
        self, copy: int, group: ArchivedGroup | None, header: RecordHeader, archived: History
    ) -> None:
        previous = self.head if self.headers else header
        self.store.trace.event_counts[f"archive: {header.kind.value}s"] += 1
        is_successor = self._check_writer(copy, group, previous, header)
        self.headers.append(header)
        if group is not None:
            self.store.trace.coverage.on_use(Feature.ARCHIVE)
            if not is_prefix(self.archived, group.history):
                message = f"record {header.number} is from a group whose log does not continue the archive"
                raise self.fail(NEWEST_TRUTH, message)
            if header.last_index >= len(group.history.states) or (
                is_successor and header.last_index < previous.last_index
            ):
                raise self.fail(PREFIX, f"record {header.number} ends at entry {header.last_index}")
            self.writer_history = group.history
            if is_successor:
                self._check_oldest(group, previous, header)
                self._check_times(group, previous, header)
                self._check_snapshot_budget(group, previous, header)
        self.head, self.archived = header, archived

    def _check_writer(
        self, copy: int, group: ArchivedGroup | None, previous: RecordHeader, header: RecordHeader
    ) -> bool:
        """Return whether ``header`` continues ``previous``. After a rollback, it may continue a lost record."""
        is_claim = header.kind is RecordKind.CLAIM
        if group is not None and (group.cluster_id, header.epoch) != (previous.cluster_id, previous.epoch):
            raise self.fail(ONE_WRITER, f"record {header.number} is from a cluster that does not own the archive")
        if not is_claim and copy != self.writer:
            raise self.fail(ONE_WRITER, f"record {header.number} is from a writer without the newest claim")
        is_successor = header.number == (previous.number + 1 if self.headers else 0)
        is_successor &= is_claim or _writer_of(header) == _writer_of(previous)
        if not is_successor and not self.damage.was_rolled_back:
            raise self.fail(ONE_WRITER, f"record {header.number} does not continue record {previous.number}")
        if is_claim:
            self.writer, self._last_claim = copy, header
            self._claims.add(header.number)
        elif not is_successor and self._last_claim is not None and _writer_of(header) != _writer_of(self._last_claim):
            self.damage.open_window()  # the rollback has removed the claim that fenced this writer
        return is_successor

    def _check_oldest(self, group: ArchivedGroup, previous: RecordHeader, header: RecordHeader) -> None:
        if header.oldest <= previous.oldest:
            return
        oldest = next((each for each in self._stored_headers() if each.number >= header.oldest), header)
        if oldest.number > header.oldest and self.damage.lost:
            return  # the record itself is lost
        age = group.now - group.history.times[oldest.last_index].proposed
        if age < self._settings.retention / self._clocks.max_rate - 0.01:
            raise self.fail(RETENTION, f"record {header.number} gives up a state that is only {age:.2f} s old")

    def _check_times(self, group: ArchivedGroup, previous: RecordHeader, header: RecordHeader) -> None:
        if header.kind is RecordKind.SEGMENT:
            return
        if header.last_index > previous.last_index:
            self.store.trace.event_counts["archive: gaps"] += previous.base is not None
            if previous.base is not None and header.time > previous.time and header.gaps == previous.gaps:
                raise self.fail(OUTAGE, f"record {header.number} skips entries without reporting the interval")
        elif header.time > previous.time:
            missing = next((time for time, index in group.acknowledgments if index > header.last_index), None)
            if missing is None:
                return
            drift = (group.now - missing) * (1 - self._clocks.min_rate)
            if header.time > WALL_CLOCK_START + missing + self._clocks.max_skew + drift + 0.01:
                raise self.fail(LOSS_WINDOW, f"record {header.number} lacks a command from {missing:.2f} s")

    def _check_snapshot_budget(self, group: ArchivedGroup, previous: RecordHeader, header: RecordHeader) -> None:
        old, new, tuning = previous.base, header.base, self._tuning
        if old is None or new is None or new.index <= old.index or new.claim != old.claim:
            return
        age = group.now - group.history.times[old.index + 1].proposed
        is_old = age >= self._settings.retention / 2 / self._clocks.max_rate or previous.first_segment < header.oldest
        if is_old or header.gaps != previous.gaps:
            return
        records = (header.first_segment or header.number) - previous.first_segment
        entries = group.history.entries[old.index : new.index]
        log_bytes = total_entry_size(entries) + len(entries) * tuning.replay_bytes_per_entry
        if records / tuning.snapshot_records + log_bytes / tuning.min_replay_bytes < MIN_REPLAY_SHARE:
            raise self.fail(SNAPSHOT_BUDGET, f"the snapshot at index {new.index} saves only {records} records")

    def _check_latest_state(self) -> set[str]:
        """Update ``is_intact``, and return the lost objects that the latest state needs."""
        head, damage = self.head, self.damage
        missing = needed_objects([head]) - self.store.bucket.objects.keys() if damage.lost else set()
        self.is_intact = not missing or not (damage.was_rolled_back or missing <= damage.lost)
        if self.is_intact and head.base is not None:
            self.is_intact = self.check_point(point_of(self.chain.url, head), may_be_damaged=damage.was_rolled_back)
        return missing

    def _on_damage(self) -> None:
        objects = self.store.bucket.objects
        if (number := newest_number(objects)) >= 0:
            self.head, self.archived = self._records[objects[record_name(number)]]
        self._claims = {header.number for header in self._stored_headers() if header.kind is RecordKind.CLAIM}
        self._verified_snapshots.clear()
        self._check_latest_state()

    def on_deleted(self, names: Sequence[str]) -> None:
        damage = self.damage
        for name in names:
            if (number := record_number(name)) in self._claims and name not in damage.expired | damage.lost:
                raise self.fail(ONE_WRITER, f"retention deleted claim {number}, which fences a paused writer")
        needed = self._retained_objects() | set(map(record_name, range(self.head.oldest, self.head.number + 1)))
        if deleted := needed.intersection(names):
            if wrong := deleted - damage.expired - damage.lost:
                raise self.fail(RETENTION, f"retention deleted {min(wrong)}, which a restorable record needs")
            damage.count_as_lost(deleted)
            self._on_damage()

    def check_point(self, point: RestorePoint, *, may_be_damaged: bool) -> bool:
        """Check that ``point`` restores to a prefix of the writer's log, and return whether its objects are intact."""
        history = self.writer_history
        try:
            entries = [entry for segment in archived_entries(self.chain, point) for entry in segment]
            if point.base.index and point.base not in self._verified_snapshots:
                self._check_snapshot(point.base)
        except (DamagedArchive, WrongArchive) as error:
            if may_be_damaged:
                return False
            raise self.fail(PREFIX, str(error)) from error
        if _effects(entries) != _effects(history.entries[point.base.index : point.last_index]):
            raise self.fail(PREFIX, f"the entries up to {point.last_index} differ from the committed log")
        skipped = {index for index in _repaired(history.entries) if point.base.index < index <= point.last_index}
        if separated := _repaired(entries) ^ skipped:
            raise self.fail(PREFIX, f"a restore separates entry {min(separated)} from its repair")
        return True

    def _check_snapshot(self, base: ArchivedSnapshot) -> None:
        snapshots, machine = MemorySnapshotStore(), initial_machine(self._plan)
        snapshots.receive(base.meta, 0, b"".join(self.chain.snapshot_parts(base)))
        snapshots.finish(base.meta)
        ReplicatedMachine(machine).restore(snapshots.load(base.meta))
        state = self.writer_history.states[base.index]
        if (comparable_state(machine), machine.version) != (state.data, state.version):
            raise self.fail(PREFIX, f"the snapshot at index {base.index} differs from the committed state")
        self._verified_snapshots.add(base)
        self.store.trace.event_counts["archive: snapshots"] += 1

    # --- the nodes ----------------------------------------------------------------------------------------------------

    def on_archived_reply(self, group: ArchivedGroup, index: int) -> None:
        if index > self._archived_index_by_copy.get(group.copy, 0):
            raise self.fail(LOSS_WINDOW, f"an archived call was answered before entry {index} was archived")
        if index > self._restorable_index_by_copy.get(group.copy, 0):
            raise self.fail(RESTORABLE, f"an archived call was answered, but the store cannot restore entry {index}")

    def on_first_apply(self, group: ArchivedGroup) -> None:
        before, after = group.history.states[-2:]
        if after.fenced and group.copy not in self._fenced_copies:
            self._fenced_copies.add(group.copy)
            self.store.trace.log_fault("archive: fenced", "{}", after.fenced)
            if group.copy == self.writer:
                raise self.fail(ONE_WRITER, "the archive's rightful writer was fenced")
        if after.last_token != before.last_token:
            tokens = self._last_token_by_cluster
            if group.cluster_id not in tokens and after.last_token <= self._newest_token(group):
                raise self.fail(GROWING_TOKENS, f"token {after.last_token} is not greater than an earlier group's")
            tokens[group.cluster_id] = max(tokens.get(group.cluster_id, 0), after.last_token)

    def _newest_token(self, group: ArchivedGroup) -> int:
        """Return the greatest token of the groups that owned the archive before ``group``."""
        ancestors = next((header.ancestors for header in self.headers if header.cluster_id == group.cluster_id), ())
        return max((self._last_token_by_cluster.get(ancestor, 0) for ancestor in ancestors), default=0)

    def on_compaction(self, node: ArchivedNode, previous_first_index: int) -> None:
        """Check the log of a node that has recorded a snapshot of its own."""
        assert node.machine is not None
        state, first, snapshot = node.machine.archive, node.store.first_index(), node.store.snapshot()
        if state.attachment is None or state.fenced or state.attachment.cluster_id != node.world.cluster_id:
            return
        if state.log_bytes - state.archived_bytes <= state.attachment.settings.max_backlog_bytes:
            if first > max(previous_first_index, max(self._archived_index_by_copy.values(), default=0) + 1):
                raise self.fail(OUTAGE, f"node {node.id} compacted to entry {first} before its backlog was full")
        elif not node.is_leader and first < snapshot.index + 1 - node.world.plan.snapshot_trailing:
            raise self.fail(OUTAGE, f"node {node.id} keeps more log than the archive may use")
