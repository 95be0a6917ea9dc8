"""After a power loss a log has all that was synced, and is in a state that it once had. Damage is still found."""

import random
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rayraft.errors import DamagedLog
from rayraft.raft.types import HardState
from rayraft.storage.log import entry_files, torn_tail
from rayraft.storage.log.entry_files import NewEntryFile
from rayraft.storage.log.rocks_open import WRITE_BUFFER_BYTES
from rayraft.storage.log.rocks_store import WAL_CHECK_INTERVAL, RocksLogStore
from tests.seeded import run_each
from tests.soak import Seeds
from tests.storage.power import (
    SECTOR,
    History,
    Moment,
    fast_directory,
    older_guard,
    only_in_rocksdb,
    small_buffers,
    state_of,
    torn,
)
from tests.storage.support import THREE, entry, flip, killed, opened, wal

pytestmark = pytest.mark.usefixtures("entry_storage")


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=fast_directory()) as path:
        yield Path(path)


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory for logs that begin new files often."""
    small_buffers(monkeypatch)
    return tmp_path


def recorded(path: Path, seed: int, steps: int = 80, *, in_background: bool = False) -> History:
    history = History(path, random.Random(seed), in_background=in_background)
    history.go_on(steps)
    history.close()
    return history


def assert_kept(history: History, moment: Moment, log: RocksLogStore) -> None:
    """Assert that the log is as it was after one of its writes, and none of them is one before the last sync."""
    possible = history.states[moment.durable : moment.writes]
    assert state_of(log) in possible, f"not one of the {len(possible)} states that may be left"
    log.check()


@pytest.mark.long
@pytest.mark.parametrize("in_background", [False, True])
def test_log_keeps_all_synced_writes_after_a_power_loss(directory: Path, seeds: Seeds, in_background: bool) -> None:
    def check(seed: int) -> None:
        history = recorded(directory / f"log-{seed}", seed, in_background=in_background)
        for number in range(40):
            image = directory / f"{seed}-{number}"
            moment = history.lose_power(image)
            with opened(image, create=False) as log:
                assert_kept(history, moment, log)
            shutil.rmtree(image)

    run_each(check, seeds(3, soak=8))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10, 12))
def test_bit_flip_in_the_log_is_detected_even_after_a_power_loss(directory: Path, seed: int) -> None:
    history = recorded(directory / "log", seed)
    found = 0
    for number in range(25):
        image = directory / str(number)
        moment = history.lose_power(image, flip=True)
        try:
            with opened(image, create=False) as log:
                assert_kept(history, moment, log)  # the bit is one that nobody reads
        except DamagedLog:
            found += 1
            with pytest.raises(DamagedLog):  # and it stays so
                RocksLogStore(image, THREE, create=False)
    assert found >= 23


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20, 22))
def test_synced_writes_survive_a_second_power_loss_during_log_recovery(
    directory: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = recorded(directory / "log", seed)

    class PowerLoss(BaseException):
        pass

    def failing(step: Callable[..., None]) -> Callable[..., None]:
        def fails_sometimes(*arguments: object) -> None:
            if history.rng.random() < 0.3:
                raise PowerLoss
            step(*arguments)
            if history.rng.random() < 0.3:
                raise PowerLoss

        return fails_sometimes

    for step in ("_truncate", "_remove"):
        monkeypatch.setattr(torn_tail, step, failing(getattr(torn_tail, step)))
    losses = 0
    for number in range(40):
        image = directory / str(number)
        moment = history.lose_power(image)
        while True:
            try:
                with opened(image, create=False) as log:
                    assert_kept(history, moment, log)
                break
            except PowerLoss:
                losses += 1
    assert losses


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30, 32))
def test_synced_writes_survive_repeated_power_losses(directory: Path, seed: int) -> None:
    """The log is used for a while in between, and the guard may still have its content of long ago."""
    history = recorded(directory / "0", seed, steps=30)
    for number in range(1, 20):
        image = directory / str(number)
        moment = history.lose_power(image)
        guards = history.guards[: moment.guards]
        with opened(image, create=False) as log:
            assert_kept(history, moment, log)
        history = recorded(image, 100 * seed + number, steps=30, in_background=number % 2 == 0)
        history.moments = [moment._replace(guards=len(guards) + moment.guards) for moment in history.moments]
        history.guards = [*guards, *history.guards]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40, 42))
def test_synced_writes_survive_a_torn_rocksdb_manifest_update(tmp_path: Path, seed: int) -> None:
    """RocksDB has written the log to a table, and begun to say so in its MANIFEST. The write-ahead logs are there."""
    rng = random.Random(seed)
    history = History(tmp_path / "log", rng)
    history.go_on(30)
    history.log.sync()
    before = tmp_path / "before"
    shutil.copytree(history.path, before)
    history.log._db.flush()
    history.log.close()
    (manifest,) = (before / "rocksdb").glob("MANIFEST*")
    synced = manifest.stat().st_size
    written = (history.path / "rocksdb" / manifest.name).read_bytes()
    assert len(written) > synced
    for number in range(40):
        image = tmp_path / str(number)
        shutil.copytree(history.path, image)
        for path in (before / "rocksdb").glob("*.log"):
            shutil.copy(path, image / "rocksdb")
        (image / "rocksdb" / manifest.name).write_bytes(torn(written, synced, rng))
        with opened(image, create=False) as log:
            assert state_of(log) == history.states[-1]


@pytest.mark.long
def test_log_opens_after_a_torn_manifest_update_for_unsynced_writes(tmp_path: Path) -> None:
    """A large write fills a buffer at once, and its write-ahead log is lost."""
    rng = random.Random(1)
    path = tmp_path / "log"
    with opened(path) as log:
        log.write(HardState(1), [entry(1)])
    with opened(path) as log:
        (manifest,) = (path / "rocksdb").glob("MANIFEST*")
        while not 400 < (synced := manifest.stat().st_size) % SECTOR < 500:  # so that the next change is in two sectors
            log.write(None, [entry(1)])
            log.sync()
            log._db.flush()
        log.write(None, [entry(index, data=bytes(1_000)) for index in range(2, 100)])
        guard = (path / "acknowledged").read_bytes()
        if log.is_holding_write:  # RocksDB gets it only in a sync, which the power loss interrupts
            log.sync()
        (path / "acknowledged").write_bytes(guard)
        shutil.copytree(path, tmp_path / "before")
        log._db.flush()
    written = manifest.read_bytes()
    assert len(written) > synced
    for number in range(30):
        image = tmp_path / str(number)
        shutil.copytree(path, image)
        for file in (tmp_path / "before" / "rocksdb").glob("*.log"):
            (image / "rocksdb" / file.name).write_bytes(torn(file.read_bytes(), 0, rng))
        (image / "rocksdb" / manifest.name).write_bytes(torn(written, synced, rng))
        with opened(image, create=False) as log:
            assert log.last_index() in (1, 99)
            log.check()


def test_bit_flip_in_the_rocksdb_manifest_is_detected(tmp_path: Path) -> None:
    rng = random.Random(1)
    history = recorded(tmp_path / "log", 1, steps=10)
    (manifest,) = (history.path / "rocksdb").glob("MANIFEST*")
    for number in range(20):
        image = tmp_path / str(number)
        shutil.copytree(history.path, image)
        flip(image / "rocksdb" / manifest.name, rng.randrange(manifest.stat().st_size))
        with pytest.raises(DamagedLog):
            RocksLogStore(image, THREE, create=False)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(50, 52))
def test_log_is_usable_after_a_power_loss_during_its_creation(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    killed(tmp_path / "log", "")
    (written,) = (tmp_path / "log" / "rocksdb").glob("*.log")
    for number in range(20):
        image = tmp_path / str(number)
        shutil.copytree(tmp_path / "log", image)
        older_guard(image, 0)
        (image / "rocksdb" / written.name).write_bytes(torn(written.read_bytes(), 0, rng))
        with opened(image) as log:
            assert log.snapshot().configuration == THREE
            log.write(HardState(1), [entry(1)])
            log.sync()
        with opened(image, create=False) as log:
            assert log.last_index() == 1


@pytest.fixture
def extended(tmp_path: Path) -> Path:
    """Return a log whose process was killed after it had gone on writing into an extended file."""
    write = "store.write(HardState(1), [entry(index, 1)]); store.sync()"
    killed(tmp_path, f"for index in range(1, {2 * WAL_CHECK_INTERVAL + 1}): {write}")
    assert wal(tmp_path).stat().st_size == WRITE_BUFFER_BYTES, "RocksDB writes where it was, not behind the zeros"
    return tmp_path


def test_log_with_a_preallocated_wal_keeps_all_entries_after_a_kill(extended: Path) -> None:
    with opened(extended, create=False) as log:
        assert state_of(log).entries == tuple(entry(index, 1) for index in range(1, 2 * WAL_CHECK_INTERVAL + 1))


@only_in_rocksdb
def test_planted_bug_treating_wal_zero_padding_as_a_lost_write_is_caught(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A planted bug: the unused end of a file is taken for a write that was lost."""
    monkeypatch.setattr(torn_tail, "_truncate_zeros", lambda wal: None)
    with pytest.raises((AssertionError, DamagedLog)):
        test_log_keeps_all_synced_writes_after_a_power_loss(directory, Seeds(None), in_background=False)


@pytest.mark.parametrize("entry_storage", ["in files"], indirect=True)
@pytest.mark.parametrize(
    "sync",
    [lambda file: entry_files.sync_file(file._file), lambda file: entry_files.sync_directory(file._directory)],
    ids=["only its data", "only its name"],
)
def test_planted_bug_that_does_not_sync_an_entry_file_is_caught(
    directory: Path, monkeypatch: pytest.MonkeyPatch, sync: Callable[[NewEntryFile], None]
) -> None:
    monkeypatch.setattr(NewEntryFile, "sync", sync)
    with pytest.raises((AssertionError, DamagedLog), match=r"\.entries"):
        test_log_keeps_all_synced_writes_after_a_power_loss(directory, Seeds(None), in_background=False)


@pytest.mark.long
@pytest.mark.parametrize("lost", [1, SECTOR, 10 * SECTOR])
def test_zeroed_synced_writes_are_reported_as_damage_not_wal_padding(extended: Path, lost: int) -> None:
    written = wal(extended).read_bytes().rstrip(b"\0")
    wal(extended).write_bytes(written[:-lost].ljust(WRITE_BUFFER_BYTES, b"\0"))
    with pytest.raises(DamagedLog):
        RocksLogStore(extended, THREE, create=False)
