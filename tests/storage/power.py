"""A model of a disk that loses power, for the files of a log: what was synced stays, and the rest is in any state.

Each sector that was written later may be there, be zeros, or hold something older. The file may end anywhere after its
synced part, zeros may follow (`preallocate_wal`), and newer files may be there or not. The guard, which is never
synced, has one of its earlier contents. An entry file whose name was not synced may be missing.
"""

import os
import random
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from rayraft.raft.types import Entry, HardState, SnapshotMeta
from rayraft.storage.log import entry_files, rocks_open
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.sync_watermark import SyncPoint, SyncWatermark
from rayraft.storage.log.wal_files import read_records
from tests.storage.support import ALL, THREE, entry

# For a test that needs the entries' data in RocksDB's own files.
only_in_rocksdb = pytest.mark.parametrize("entry_storage", ["in RocksDB"], indirect=True)
SECTOR = 512
ZEROS = (0, 0, 3, 1 << 16)
RUNS = (1, 1, 1, 8, 8, 64)  # sectors that share their fate: one, a page, several


class State(NamedTuple):
    """All that a log holds."""

    hard_state: HardState
    snapshot: SnapshotMeta
    first: int
    entries: tuple[Entry, ...]


def state_of(log: RocksLogStore) -> State:
    first, last = log.first_index(), log.last_index()
    return State(log.hard_state(), log.snapshot(), first, tuple(log.entries(first, last + 1, ALL)))


class _EntryFile(NamedTuple):
    has_synced_data: bool
    has_synced_name: bool


class Moment(NamedTuple):
    """The disk after a write, or after a sync."""

    sizes: dict[str, int]  # of the write-ahead logs
    synced: dict[str, int]
    writes: int  # how many states there were, and how many of them were durable
    durable: int
    guards: int
    entry_files: dict[str, _EntryFile]


class Watched:
    """RocksDB, which tells when its write-ahead log is synced, and when it has got a write."""

    def __init__(self, db: Any, synced: Callable[[], None], written: Callable[[], None] = lambda: None) -> None:
        self._db = db
        self._synced = synced
        self._written = written

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def write(self, batch: Any) -> None:
        self._db.write(batch)
        self._written()

    def flush_wal(self, sync: bool) -> None:
        self._db.flush_wal(sync)
        if sync:
            self._synced()


class History:
    """A log in use, and everything that its disk has held since it was opened."""

    def __init__(self, path: Path, rng: random.Random, *, in_background: bool = False) -> None:
        self.path = path
        self.in_background = in_background
        self.rng = rng
        self.log = RocksLogStore(path, THREE)
        vars(self.log)["_db"] = Watched(self.log._db, self._has_synced, self._has_written)
        self.states = [state_of(self.log)]
        self.guards = [(path / "acknowledged").read_bytes()]
        self.moments: list[Moment] = []
        self._synced = self._sizes()
        self._durable = 0
        self._synced_data = self._entry_files()
        self._synced_names = self._entry_files()
        self._lock = threading.RLock()  # a background sync ends on another thread
        self._note()

    def _sizes(self) -> dict[str, int]:
        return {path.name: path.stat().st_size for path in (self.path / "rocksdb").glob("*.log")}

    def _entry_files(self) -> set[str]:
        return {path.name for path in self.path.glob("*.entries")}

    def _sync_file(self, file: Any) -> None:
        with self._lock:
            self._synced_data.add(Path(file.name).name)

    def _sync_directory(self, directory: Path) -> None:
        with self._lock:
            self._synced_names |= self._entry_files()

    def _has_written(self) -> None:
        if self.log.is_holding_write:  # `go_on` does not see the moment before the sync that follows
            self._note()

    def _has_synced(self) -> None:
        with self._lock:
            self._synced, self._durable = self._sizes(), len(self.states) - 1

    def _note(self) -> None:
        guard = (self.path / "acknowledged").read_bytes()
        if guard != self.guards[-1]:
            self.guards.append(guard)
        with self._lock:
            files = {
                name: _EntryFile(name in self._synced_data, name in self._synced_names) for name in self._entry_files()
            }
            counts = len(self.states), self._durable, len(self.guards)
            self.moments.append(Moment(self._sizes(), self._synced, *counts, files))

    def go_on(self, steps: int) -> None:
        """Write and sync at random, as a member does: it appends, replaces what is not committed, and votes."""
        with mock.patch.multiple(entry_files, sync_file=self._sync_file, sync_directory=self._sync_directory):
            self._take_steps(steps)
            self.log.finish_sync()

    def _take_steps(self, steps: int) -> None:
        rng, log = self.rng, self.log
        for _ in range(steps):
            last, state = log.last_index(), log.hard_state()
            if rng.random() < 0.4:
                if self.in_background:
                    log.finish_sync()
                    with self._lock:  # the moment always precedes the end of the sync, whichever thread is faster
                        log.start_sync()  # the next write or sync finishes it
                        self._note()
                else:
                    log.sync()
                    self._note()
                continue
            term = max(1, state.term) + (rng.random() < 0.2)
            low = max(state.commit, log.snapshot().index, last - rng.choice([0, 0, 0, 2])) + 1
            count = rng.choice([0, 1, 1, 2, 5])
            size = rng.choice([10, 300, 3_000, 12_000])
            content = rng.choice([bytes(size), rng.randbytes(size)])
            entries = [entry(low + number, term, content) for number in range(count)]
            end = low + count - 1 if count else last
            log.write(HardState(term, rng.randrange(4), rng.randint(min(state.commit, end), end)), entries)
            if log.is_holding_write:  # reading the entries would sync them
                before = self.states[-1]
                kept = before.entries[: low - before.first]
                self.states.append(before._replace(hard_state=log.hard_state(), entries=(*kept, *entries)))
            else:
                self.states.append(state_of(log))
            self._note()

    def close(self) -> None:
        """Close the log. Its disk stays as it was before."""
        self.log.finish_sync()
        copy = self.path.with_name(self.path.name + ".copy")
        shutil.copytree(self.path, copy)
        self.log.close()
        shutil.rmtree(self.path)
        copy.rename(self.path)

    def lose_power(self, to: Path, *, flip: bool = False) -> Moment:
        """Write to ``to`` what a disk may hold after a power loss at a random moment, and return that moment.

        With ``flip``, one bit of what was synced has changed as well.
        """
        rng, moment = self.rng, self.rng.choice(self.moments)
        shutil.copytree(self.path, to, ignore=shutil.ignore_patterns("*.log", "*.entries"))
        for name, file in sorted(moment.entry_files.items()):
            if file.has_synced_name or rng.random() < 0.5:
                written = (self.path / name).read_bytes()
                (to / name).write_bytes(written if file.has_synced_data else torn(written, 0, rng))
        (to / "acknowledged").write_bytes(rng.choice(self.guards[: moment.guards]))
        newest_synced = max(moment.synced)
        for name, size in sorted(moment.sizes.items()):
            synced = moment.synced.get(name, 0)
            if name > newest_synced and rng.random() < 0.2:
                break  # a name that was not synced, and so are all after it
            written = (self.path / "rocksdb" / name).read_bytes()[:size]
            (to / "rocksdb" / name).write_bytes(padded(torn(written, synced, rng), written, rng.choice(ZEROS)))
        if flip:
            name = rng.choice([name for name, size in moment.synced.items() if size])
            with open(to / "rocksdb" / name, "r+b") as file:
                data = bytearray(file.read())
                data[rng.randrange(moment.synced[name])] ^= 1 << rng.randrange(8)
                file.seek(0)
                file.write(data)
        return moment


def torn(data: bytes, synced: int, rng: random.Random) -> bytes:
    """Return what may be left of a file of which only the first ``synced`` bytes were synced."""
    found = bytearray(data[:synced])
    kinds = rng.choices(["there", "zeros", "older"], [rng.random() + 0.1, rng.random(), rng.random() / 4], k=1000)
    at = synced
    while at < len(data):
        run = rng.choice(RUNS) * SECTOR
        end = min(len(data), at - at % SECTOR + run)
        kind = kinds[at // SECTOR % 1000]
        found += data[at:end] if kind == "there" else bytes(end - at) if kind == "zeros" else rng.randbytes(end - at)
        at = end
    return bytes(found[: rng.choice([len(data), rng.randint(synced, len(data))])])


def padded(left: bytes, written: bytes, zeros: int) -> bytes:
    """Append zeros to what is left of a file, unless they would complete a record except for one bit.

    That file would equal one with a flipped bit, which the log must reject. A disk loses only whole sectors.
    """
    end = next((each.end_offset for each in read_records(written, checked=False) if each.end_offset > len(left)), 0)
    lost_bits = int.from_bytes(written[len(left) : end], "little").bit_count()
    return left if lost_bits == 1 and len(left) % SECTOR else left + bytes(zeros)


def small_buffers(patch: pytest.MonkeyPatch) -> None:
    """Let RocksDB begin a new write-ahead log often, and write no tables, so that a crash leaves several."""
    true_options = rocks_open.options

    def options(**settings: bool) -> Any:
        o = true_options(**settings)
        o.set_write_buffer_size(64 << 10)
        o.set_max_write_buffer_number(1_000)
        o.set_min_write_buffer_number_to_merge(999)
        return o

    patch.setattr(rocks_open, "options", options)


def older_guard(path: Path, number: int) -> None:
    """Let the guard say what it said after the write ``number``."""
    guard = SyncWatermark(path / "acknowledged")
    guard.store(SyncPoint(number, 1, 0))
    guard.close()


def fast_directory() -> str | None:
    """Return a directory in memory, where a sync costs nothing, if there is one."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
