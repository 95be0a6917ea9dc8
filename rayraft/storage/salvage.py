"""Salvage a damaged disk for `recovery`: its newest intact snapshot, and the consecutive entries that follow it.

In a file-by-file copy of a running node, each file dates from another moment, and some are missing. The result may lack
acknowledged entries, so it must only be used under a new cluster ID.
"""

import contextlib
import itertools
import shutil
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from rayraft.errors import DamagedLog, DamagedSnapshot, LostDisk, StorageError, WrongDirectory
from rayraft.raft.membership import decode_configuration
from rayraft.raft.types import NO_NODE, Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.files import make_directory, sync_directory, sync_file
from rayraft.storage.guards.identity import Identity
from rayraft.storage.log.entry_files import load_entry
from rayraft.storage.log.intact_writes import LogFragment, read_fragments
from rayraft.storage.log.preflight import open_copy
from rayraft.storage.log.records import READABLE_FORMAT_VERSIONS, BadRecord, FiledEntry
from rayraft.storage.log.rocks_open import DAMAGED_NODE_ADVICE
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.sync_watermark import SyncWatermark
from rayraft.storage.snapshot.file_format import snapshot_stem
from rayraft.storage.snapshot.file_store import FileSnapshotStore, NoSnapshot
from rayraft.storage.space import translate_disk_errors

ORIGINALS_DIRECTORY = "before-recovery"
_REBUILT_LOG, _REPLACED_LOG = "log.rebuilt", "log.replaced"


@dataclass(frozen=True, slots=True)
class IntactPrefix:
    """The usable part of a damaged disk."""

    damage: str
    snapshot: SnapshotMeta
    entries: Sequence[Entry]
    hard_state: HardState
    configuration: Configuration
    highest_known_index: int  # the log once reached at least this far

    @property
    def last(self) -> Entry | SnapshotMeta:
        return self.entries[-1] if self.entries else self.snapshot


def find_damage(directory: Path, identity: Identity) -> str:
    """Return what is wrong with a stopped node's log or snapshot, or an empty string. Raises StorageError."""
    try:
        with open_copy(directory, identity) as log:
            snapshot = log.snapshot()
    except (DamagedLog, LostDisk) as error:
        return str(error).removesuffix(f". {DAMAGED_NODE_ADVICE}")
    return _snapshot_damage(directory, snapshot) if snapshot.index else ""


def _snapshot_damage(directory: Path, meta: SnapshotMeta) -> str:
    snapshots = FileSnapshotStore(directory / "snapshots")
    try:
        snapshots.verify(meta)
        snapshots.verify_files(meta)
    except (DamagedSnapshot, NoSnapshot) as error:
        return str(error.args[0])
    return ""


def read_intact_prefix(directory: Path, identity: Identity, damage: str) -> IntactPrefix:
    """Return what can be salvaged. Raises StorageError if that is nothing."""
    path = directory / ("log" if (directory / "log").exists() else _REPLACED_LOG)
    log = _MergedLog()
    with translate_disk_errors(directory, "reading it"):
        for fragment in read_fragments(path / "rocksdb"):
            start = fragment.start
            if start and (start.owner != identity.disk_id or start.format not in READABLE_FORMAT_VERSIONS):
                raise WrongDirectory(f"{path} holds the log of another disk, or of a newer version of rayraft")
            log.merge(fragment)
        saved, synced = _saved_snapshots(directory), _last_synced_index(path)
    base = next((meta for meta in saved if not _snapshot_damage(directory, meta)), SnapshotMeta())
    with translate_disk_errors(directory, "reading it"):
        entries = list(_load_until_damage(path, log.entries_after(base)))
    if not (last := entries[-1] if entries else base).index:
        raise StorageError(f"{damage}; it has neither an intact snapshot nor the beginning of its log")
    return IntactPrefix(
        damage,
        SnapshotMeta(base.index, base.term, log.configuration_at(base.index) or identity.configuration),
        entries,
        HardState(max(log.state.term, last.term), log.state.vote, min(max(log.state.commit, base.index), last.index)),
        log.configuration_at(last.index) or identity.configuration,
        max(log.last_index, log.state.commit, synced, *(meta.index for meta in saved)),
    )


def _load_until_damage(log: Path, entries: Iterable[Entry | FiledEntry]) -> Iterator[Entry]:
    with contextlib.suppress(BadRecord):
        for entry in entries:
            yield load_entry(log, entry)


def _saved_snapshots(directory: Path) -> list[SnapshotMeta]:
    """Return the snapshots that have a file, newest first."""
    saved = []
    for path in sorted(directory.glob("snapshots/*.snapshot"), reverse=True):
        with contextlib.suppress(ValueError):
            index, term = map(int, path.stem.split("-"))
            saved.append(SnapshotMeta(index, term))
    return saved


def _last_synced_index(log: Path) -> int:
    with contextlib.suppress(FileNotFoundError), contextlib.closing(SyncWatermark(log / "acknowledged")) as watermark:
        return point.last_index if (point := watermark.read()) else 0
    return 0


class _MergedLog:
    """Replays fragments, but keeps compacted entries. It may have holes, and adjacent entries share one history."""

    def __init__(self) -> None:
        self.state, self.last_index = HardState(), 0
        self._entries: dict[int, Entry | FiledEntry] = {}
        self._snapshot_configurations: dict[int, Configuration] = {}
        self._next_sequence = 0
        self._commit_before_gap: int | None = None  # missing writes may have replaced the entries after this index

    def merge(self, fragment: LogFragment) -> None:
        if fragment.sequence[0] != self._next_sequence and self._commit_before_gap is None:
            self._commit_before_gap = self.state.commit
        self._next_sequence = fragment.sequence[1]
        if (start := fragment.start) is not None:
            self._snapshot_configurations[start.snapshot.index] = start.snapshot.configuration
            if self._conflicts(start.first - 1, start.base_term):  # the leader's snapshot has replaced the log
                self._truncate(min(self.state.commit, start.first - 2))
        for entry in fragment.entries:
            if self._entries.get(entry.index) != entry:
                if self._commit_before_gap is not None and self._conflicts(entry.index - 1, entry.term):
                    self._truncate(self._commit_before_gap)
                self._truncate(entry.index - 1)
                self._entries[entry.index], self.last_index = entry, entry.index
            self._commit_before_gap = None
        if fragment.state is not None:
            self.state = fragment.state.hard_state

    def _conflicts(self, index: int, term: int) -> bool:
        return index in self._entries and self._entries[index].term != term

    def _truncate(self, last_index: int) -> None:
        while self._entries and next(reversed(self._entries)) > last_index:
            self._entries.popitem()

    def entries_after(self, snapshot: SnapshotMeta) -> list[Entry | FiledEntry]:
        if self._conflicts(snapshot.index, snapshot.term):
            return []
        indexes = itertools.takewhile(self._entries.__contains__, itertools.count(snapshot.index + 1))
        return [self._entries[index] for index in indexes]

    def configuration_at(self, index: int) -> Configuration | None:
        """Return the last known configuration up to ``index``, or else that of the next snapshot."""
        known = self._snapshot_configurations | {
            entry.index: decode_configuration(entry.data)
            for entry in self._entries.values()
            if isinstance(entry, Entry) and entry.kind == EntryKind.CONFIGURATION and entry.index <= index
        }
        return known.get(max((at for at in known if at <= index), default=min(known, default=0)))


def copy_originals(directory: Path) -> None:
    """Durably copy the files that a recovery changes to a new, numbered directory. Raises DiskFailed."""
    targets = (directory / ORIGINALS_DIRECTORY / str(number) for number in itertools.count(1))
    target = next(path for path in targets if not path.exists())
    with translate_disk_errors(target, "copying the damaged files"):
        try:
            for pattern in ("*", "log*/**/*", "snapshots/**/*"):
                for path in filter(Path.is_file, directory.glob(pattern)):
                    make_directory((copy := target / path.relative_to(directory)).parent)
                    with open(shutil.copy(path, copy), "rb") as file:
                        sync_file(file)
                    sync_directory(copy.parent)
        except BaseException:
            shutil.rmtree(target, ignore_errors=True)
            raise


def rebuild_log(directory: Path, identity: Identity, prefix: IntactPrefix, closing: Entry) -> None:
    """Replace the log with ``prefix`` and the committed entry ``closing``. Call `copy_originals` first.

    The disk remains damaged until the last rename, so an interrupted recovery can be retried. Raises DiskFailed.
    """
    log, rebuilt, replaced = directory / "log", directory / _REBUILT_LOG, directory / _REPLACED_LOG
    shutil.rmtree(rebuilt, ignore_errors=True)
    with contextlib.closing(RocksLogStore(rebuilt, prefix.snapshot.configuration, owner=identity.disk_id)) as store:
        store.install(prefix.snapshot, HardState(closing.term, NO_NODE, prefix.snapshot.index))
        store.write(HardState(closing.term, NO_NODE, closing.index), [*prefix.entries, closing])
        store.sync()
    with translate_disk_errors(directory, "replacing its log"):
        for meta in _saved_snapshots(directory):
            if meta.index > prefix.snapshot.index:  # damaged, but its name would pass for a complete snapshot
                (directory / "snapshots" / f"{snapshot_stem(meta)}.snapshot").unlink()
        if log.exists():
            shutil.rmtree(replaced, ignore_errors=True)
            log.rename(replaced)
        rebuilt.rename(log)
        sync_directory(directory)
    shutil.rmtree(replaced, ignore_errors=True)
