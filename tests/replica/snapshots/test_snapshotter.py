"""The state is saved in a child process, which must never harm its parent."""

import fcntl
import io
import os
import select
import signal
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO
from unittest.mock import MagicMock

import pytest

from rayraft.raft.types import SnapshotMeta
from rayraft.replica.memory import state_reader
from rayraft.replica.memory.forked import MAX_LOCK_WAIT_SECONDS, ForkedChild
from rayraft.replica.memory.pausing import StateReaderThread
from rayraft.replica.snapshots.snapshotter import (
    ForkSnapshotter,
    InlineSnapshotter,
    RetryWithoutFork,
    SaveStateCallback,
    SnapshotNotSaved,
    Snapshotter,
)
from rayraft.storage.memory import MemorySnapshotStore
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.replica.support import Clock, no_pause
from tests.storage.support import join_threads, open_files

META = SnapshotMeta(7, 2)

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


def writes(content: bytes) -> SaveStateCallback:
    def save(stream: BinaryIO) -> None:
        stream.write(content)

    return save


def cannot_be_pickled(stream: BinaryIO) -> None:
    stream.write(b"half")
    raise TypeError("cannot pickle '_thread.lock' object")


@pytest.fixture
def store(tmp_path: Path) -> FileSnapshotStore:
    return FileSnapshotStore(tmp_path)


@pytest.fixture
def forking(store: FileSnapshotStore) -> Iterator[ForkSnapshotter]:
    snapshotter = ForkSnapshotter(store)
    yield snapshotter
    snapshotter.close()


def child_of(snapshotter: ForkSnapshotter) -> ForkedChild:
    child = snapshotter._reader.worker
    assert isinstance(child, ForkedChild)
    return child


def outcome(snapshotter: ForkSnapshotter) -> SnapshotMeta | None:
    assert select.select([child_of(snapshotter).pipe], [], [], 30)[0], "the child did not end"
    return snapshotter.poll()


def poll_until_it_ends(snapshotter: Snapshotter) -> None:
    while snapshotter.poll() is None:
        pass


def content(store: FileSnapshotStore, meta: SnapshotMeta = META) -> bytes:
    with store.load(meta) as stream:
        return stream.read()


def test_forked_snapshot_captures_the_state_at_fork_time(store: FileSnapshotStore, forking: ForkSnapshotter) -> None:
    state = {"value": b"before"}
    forking.begin(META, lambda stream: writes(state["value"])(stream), no_pause)
    state["value"] = b"after"
    assert forking.busy
    assert outcome(forking) == META
    assert not forking.busy
    assert forking.poll() is None
    assert content(store) == b"before"


def test_forked_snapshot_of_a_large_state_is_saved_without_truncation(
    store: FileSnapshotStore, forking: ForkSnapshotter
) -> None:
    large = os.urandom(3 << 20)
    forking.begin(META, writes(large), no_pause)
    assert outcome(forking) == META
    assert content(store) == large


def test_unpicklable_state_reports_the_cause_and_leaves_no_file(
    store: FileSnapshotStore, forking: ForkSnapshotter, tmp_path: Path
) -> None:
    forking.begin(META, cannot_be_pickled, no_pause)
    with pytest.raises(SnapshotNotSaved, match=r"index 7 .*cannot pickle '_thread.lock' object"):
        outcome(forking)
    assert not forking.busy
    assert list(tmp_path.iterdir()) == []
    forking.begin(META, writes(b"better"), no_pause)
    assert outcome(forking) == META


def test_base_exception_in_the_child_fails_only_the_snapshot(forking: ForkSnapshotter) -> None:
    class NoWords(BaseException):
        def __str__(self) -> str:
            raise SystemExit(0)

    def fail(stream: BinaryIO) -> None:
        raise NoWords

    forking.begin(META, fail, no_pause)
    with pytest.raises(SnapshotNotSaved, match="without a result"):
        outcome(forking)


def test_huge_error_message_from_the_child_is_still_reported(forking: ForkSnapshotter) -> None:
    def fail(stream: BinaryIO) -> None:
        raise ValueError("x" * (1 << 20))

    forking.begin(META, fail, no_pause)
    with pytest.raises(SnapshotNotSaved, match="ValueError: xxx"):
        outcome(forking)


def test_snapshot_of_a_killed_child_is_retried_without_a_fork(
    store: FileSnapshotStore, forking: ForkSnapshotter
) -> None:
    forking.begin(META, lambda stream: signal.pause(), no_pause)
    assert forking.poll() is None
    os.kill(child_of(forking).pid, signal.SIGKILL)
    with pytest.raises(RetryWithoutFork, match="killed"):
        outcome(forking)
    forking.begin(META, writes(b"state"), StateReaderThread.join)
    assert forking.poll() == META


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(state_reader, "time", clock)
    return clock


def test_slow_child_is_not_timed_out_while_it_makes_progress(
    store: FileSnapshotStore, forking: ForkSnapshotter, clock: Clock, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory, part = tmp_path_factory.mktemp("steps"), os.urandom(2 << 20)
    written, seen = directory / "written", directory / "seen"
    for path in (written, seen):
        os.mkfifo(path)

    def save(stream: BinaryIO) -> None:
        for _ in range(4):
            stream.write(part)
            written.write_bytes(b"!")
            seen.read_bytes()

    forking.begin(META, save, no_pause)
    for _ in range(4):
        assert written.read_bytes() == b"!"
        clock.now += 299.0
        assert forking.poll() is None
        seen.write_bytes(b"!")
    assert outcome(forking) == META
    assert content(store) == 4 * part


def test_waiting_for_the_machine_wide_fork_lock_does_not_count_as_a_hang(
    forking: ForkSnapshotter, clock: Clock, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy = tmp_path_factory.mktemp("busy")
    monkeypatch.setattr(tempfile, "tempdir", str(busy))
    lock = os.open(busy, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    forking.begin(META, writes(b"state"), no_pause)
    clock.now = 300.0 + MAX_LOCK_WAIT_SECONDS
    assert forking.poll() is None
    fcntl.flock(lock, fcntl.LOCK_UN)  # which the child has inherited
    os.close(lock)
    assert outcome(forking) == META


def test_after_a_forked_child_hangs_all_snapshots_are_saved_without_forking(
    store: FileSnapshotStore, forking: ForkSnapshotter, clock: Clock, tmp_path: Path
) -> None:
    def hang(stream: BinaryIO) -> None:
        stream.write(os.urandom(2 << 20))
        signal.pause()

    forking.begin(META, hang, no_pause)
    while not forking._reader._progress:
        assert forking.poll() is None
    clock.step = 301.0 + MAX_LOCK_WAIT_SECONDS
    with pytest.raises(SnapshotNotSaved, match="hung"):
        poll_until_it_ends(forking)
    join_threads("rayraft-discard")
    assert list(tmp_path.iterdir()) == []
    assert forking.would_pause_long()
    forking.begin(META, writes(b"state"), StateReaderThread.join)
    assert forking.poll() == META
    forking.begin(SnapshotMeta(8, 2), writes(b"newer"), StateReaderThread.join)
    assert forking.poll() == SnapshotMeta(8, 2)


def test_snapshot_that_deadlocked_in_a_forked_child_succeeds_on_retry_in_the_parent(
    store: FileSnapshotStore, clock: Clock
) -> None:
    """A lock that another thread held during the fork is never released in the child."""
    hanging, clock.step = ForkSnapshotter(store), 1e9
    lock = threading.Lock()

    def save(stream: BinaryIO) -> None:
        with lock:
            stream.write(b"state")

    with lock:
        hanging.begin(META, save, no_pause)
        with pytest.raises(SnapshotNotSaved, match="hung"):
            poll_until_it_ends(hanging)
    assert not hanging.busy
    hanging.begin(META, save, StateReaderThread.join)
    assert hanging.poll() == META
    assert content(store) == b"state"


def test_snapshot_thread_that_timed_out_leaves_no_snapshot_file_when_it_finishes_later(
    forking: ForkSnapshotter, clock: Clock, tmp_path: Path
) -> None:
    gate = threading.Event()

    def save(stream: BinaryIO) -> None:
        gate.wait(60)
        stream.write(b"state")

    forking._reader.skips_next_fork, clock.step = True, 1e9
    forking.begin(META, save, lambda thread: None)
    with pytest.raises(SnapshotNotSaved, match="hung"):
        poll_until_it_ends(forking)
    gate.set()
    forking.close()
    assert list(tmp_path.iterdir()) == []


def test_snapshots_and_failures_are_reported_when_sigchld_is_ignored(
    store: FileSnapshotStore, forking: ForkSnapshotter
) -> None:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        forking.begin(META, writes(b"state"), no_pause)
        assert outcome(forking) == META
        assert content(store) == b"state"
        forking.begin(SnapshotMeta(8, 2), cannot_be_pickled, no_pause)
        with pytest.raises(SnapshotNotSaved, match="cannot pickle"):
            outcome(forking)
    finally:
        signal.signal(signal.SIGCHLD, before)


def test_close_kills_and_reaps_a_running_child(store: FileSnapshotStore) -> None:
    saving = ForkSnapshotter(store)
    saving.begin(META, lambda stream: signal.pause(), no_pause)
    pid = child_of(saving).pid
    saving.close()
    saving.close()
    join_threads("rayraft-reap")
    with pytest.raises(ChildProcessError):
        os.waitpid(pid, 0)


@pytest.mark.parametrize(
    ("is_urgent", "free", "waits"), [(True, 1 << 60, False), (True, -1, True), (False, 1 << 60, True)]
)
def test_urgent_save_in_a_thread_skips_the_lock_of_the_machine_unless_memory_is_tight(
    store: FileSnapshotStore, is_urgent: bool, free: int, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = MagicMock()
    monkeypatch.setattr("rayraft.replica.snapshots.snapshotter.machine_wide_lock", lock)
    monkeypatch.setattr(state_reader, "headroom", lambda: free)
    monkeypatch.setattr(state_reader, "is_user_code_running", lambda: True)
    saving = ForkSnapshotter(store, is_urgent=lambda: is_urgent)
    saving.begin(META, writes(b"state"), StateReaderThread.join)
    assert saving.poll() == META
    assert lock.called == waits


def test_a_process_that_cannot_fork_saves_in_a_thread_and_leaks_no_files(
    forking: ForkSnapshotter, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_memory() -> int:
        raise OSError("cannot allocate memory")

    monkeypatch.setattr(os, "fork", no_memory)
    before = open_files()
    for _ in range(3):
        forking.begin(META, writes(b"state"), StateReaderThread.join)
        assert forking.poll() == META
    assert not forking.busy
    assert open_files() <= before


def test_finished_children_leak_no_files(forking: ForkSnapshotter) -> None:
    before = open_files()
    for index in range(1, 4):
        forking.begin(SnapshotMeta(index, 1), writes(b"state"), no_pause)
        assert outcome(forking) == SnapshotMeta(index, 1)
    join_threads("rayraft-reap")
    assert open_files() <= before


def test_in_process_snapshotter_reports_success_and_failure_like_the_forking_snapshotter() -> None:
    store = MemorySnapshotStore()
    inline = InlineSnapshotter(store)
    with pytest.raises(SnapshotNotSaved, match=r"index 7 .*cannot pickle"):
        inline.begin(META, cannot_be_pickled, no_pause)
    assert not inline.busy
    inline.begin(META, writes(b"state"), no_pause)
    assert inline.busy
    assert inline.poll() == META
    assert isinstance(store.load(META), io.BytesIO)
    assert inline.poll() is None
