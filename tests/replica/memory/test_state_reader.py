"""`StateReader` works on the state as it was at the start, without delaying the node."""

import contextlib
import fcntl
import os
import select
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.replica.memory import forked, state_reader
from rayraft.replica.memory.forked import MAX_LOCK_WAIT_SECONDS, POLL_SECONDS, ChildFailed, ForkedChild
from rayraft.replica.memory.pausing import StateReaderThread
from rayraft.replica.memory.state_reader import (
    BYTES_PER_TIMEOUT,
    HANG_TIMEOUT_SECONDS,
    InlineReader,
    StateReader,
)
from tests.replica.support import Clock, no_pause
from tests.storage.support import join_threads, open_files
from tests.support import until


@pytest.fixture
def forking() -> Iterator[StateReader]:
    reader = StateReader()
    yield reader
    reader.check()
    reader.cancel()


def hang() -> bytes:
    signal.pause()
    return b"never"


def fail() -> bytes:
    raise ValueError("this state has no digest")


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[int]:
    lock = os.open(directory, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    yield lock
    os.close(lock)


def child_of(reader: StateReader) -> ForkedChild:
    assert isinstance(reader.worker, ForkedChild)
    return reader.worker


def outcome(reader: StateReader) -> bytes | None:
    reader.check()
    select.select([child_of(reader).pipe], [], [], 30)  # until it has reported something or ended
    return reader.poll()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(state_reader, "time", clock := Clock())
    return clock


def test_forked_digest_reflects_the_state_at_fork_time(forking: StateReader) -> None:
    machine = ReplicatedMachine(ObjectMachine(KeyValue))
    before = machine.digest()
    forking.start(machine.digest, no_pause)
    machine.machine._object.put("later", 1)  # type: ignore[attr-defined]
    assert outcome(forking) == before
    assert machine.digest() != before
    assert not forking.busy
    assert forking.poll() is None


def test_exception_in_the_child_raises_child_failed_with_its_message(forking: StateReader) -> None:
    forking.start(fail, no_pause)
    with pytest.raises(ChildFailed, match="no digest"):
        outcome(forking)


def test_killed_child_raises_child_failed(forking: StateReader) -> None:
    forking.start(hang, no_pause)
    assert forking.poll() is None
    os.kill(child_of(forking).pid, signal.SIGKILL)
    with pytest.raises(ChildFailed, match="killed"):
        outcome(forking)


def test_results_and_failures_are_reported_when_sigchld_is_ignored(forking: StateReader) -> None:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        forking.start(lambda: b"seven", no_pause)
        assert outcome(forking) == b"seven"
        forking.start(fail, no_pause)
        with pytest.raises(ChildFailed, match="no digest"):
            outcome(forking)
    finally:
        signal.signal(signal.SIGCHLD, before)


@pytest.mark.parametrize(("size", "progress", "timeouts"), [(0, None, 1), (2, None, 3), (2, 0, 1)])
def test_timeout_for_a_hung_child_grows_with_state_size_unless_the_child_reports_progress(
    forking: StateReader, clock: Clock, monkeypatch: pytest.MonkeyPatch, size: int, progress: int | None, timeouts: int
) -> None:
    monkeypatch.setattr(state_reader, "state_bytes", lambda: size * BYTES_PER_TIMEOUT)
    forking.start(hang, no_pause)
    pid = child_of(forking).pid
    assert forking.poll(progress) is None
    clock.now = timeouts * (MAX_LOCK_WAIT_SECONDS + HANG_TIMEOUT_SECONDS)
    assert forking.poll(progress) is None
    clock.now += 1
    with pytest.raises(forked.ChildLost, match="hung"):
        forking.poll(progress)
    join_threads("rayraft-reap")
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_node_stays_paused_until_a_timed_out_state_reader_thread_actually_ends(
    forking: StateReader, clock: Clock
) -> None:
    gate, paused_for = threading.Event(), list[StateReaderThread]()
    forking.start_thread(lambda: bytes(gate.wait(60)), paused_for.append)
    clock.now = 1e9
    with pytest.raises(ChildFailed, match="hung"):
        forking.poll()
    assert not forking.busy
    assert not paused_for[0].has_ended()
    gate.set()
    forking.join()
    assert paused_for[0].has_ended()
    assert forking.poll() is None


def test_starting_a_new_state_read_replaces_the_forked_child_that_is_still_running(forking: StateReader) -> None:
    forking.start(hang, no_pause)
    forking.start(lambda: b"eight", no_pause)
    assert outcome(forking) == b"eight"


def test_state_reader_expects_to_pause_the_node_after_a_failed_fork_until_a_fork_succeeds(forking: StateReader) -> None:
    def no_memory() -> int:
        raise OSError("no memory")

    files = open_files()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fork", no_memory)
        forking.start(hang, None)
    assert not forking.busy, "without a pause, the work does not run"
    assert open_files() <= files
    assert forking.would_pause()
    forking.start(lambda: b"seven", no_pause)
    assert outcome(forking) == b"seven"
    assert not forking.would_pause()


@pytest.mark.parametrize("reader", [InlineReader(), StateReader()])
def test_cancelled_state_read_returns_no_result(reader: InlineReader | StateReader) -> None:
    reader.start(lambda: b"seven", no_pause)
    assert reader.busy
    reader.cancel()
    assert not reader.busy
    assert reader.poll() is None


def test_only_one_forked_child_runs_at_a_time_per_machine(
    forking: StateReader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with locked(tmp_path) as lock:
        forking.start(lambda: b"seven", no_pause)
        assert select.select([child_of(forking).pipe], [], [], 10 * POLL_SECONDS)[0] == []
        fcntl.flock(lock, fcntl.LOCK_UN)  # the child has inherited the file
    assert outcome(forking) == b"seven"


def test_forked_child_runs_anyway_after_timing_out_on_the_machine_wide_fork_lock(
    forking: StateReader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("rayraft.replica.memory.forked.MAX_LOCK_WAIT_SECONDS", 0.0)
    with locked(tmp_path):
        forking.start(lambda: b"seven", no_pause)
        assert outcome(forking) == b"seven"


def test_child_runs_when_the_lock_directory_is_missing(
    forking: StateReader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    forking.start(lambda: b"seven", no_pause)
    assert outcome(forking) == b"seven"


def test_child_waiting_for_the_lock_exits_with_its_parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    alive, inherited = os.pipe()
    with locked(tmp_path):
        node = os.fork()
        if node == 0:
            StateReader().start(hang, no_pause)
            os._exit(0)
        os.close(inherited)
        os.waitpid(node, 0)
        assert select.select([alive], [], [], 30)[0], "the child waits for its turn although nobody wants it"
        assert os.read(alive, 1) == b""
    os.close(alive)


@pytest.mark.parametrize(
    ("is_urgent", "free", "waits"), [(True, 1 << 60, False), (True, -1, True), (False, 1 << 60, True)]
)
def test_urgent_work_skips_the_lock_of_the_machine_unless_memory_is_tight(
    is_urgent: bool, free: int, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    forks: list[bool] = []
    monkeypatch.setattr(state_reader, "headroom", lambda: free)
    monkeypatch.setattr(state_reader, "has_memory_to_fork", lambda _: True)
    monkeypatch.setattr(state_reader, "fork", lambda *_, keep, background, may_exit: forks.append(background))
    StateReader(is_urgent=lambda: is_urgent).start(bytes, no_pause)
    assert forks == [waits]


@pytest.mark.skipif(not Path("/proc/self/wchan").exists(), reason="needs Linux")
def test_deadlocked_child_fails_and_the_next_work_does_not_fork(
    forking: StateReader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forked, "STALL_SECONDS", 0.05)
    assert forking.try_fork(lambda: bytes(threading.Event().wait()), background=False)
    with pytest.raises(forked.ForkUnsuitable, match="waited for a thread"):
        until(forking.poll)
    assert forking.would_pause()


@pytest.mark.skipif(not Path("/proc/self/wchan").exists(), reason="needs Linux")
@pytest.mark.parametrize(
    "wait",
    [time.sleep, threading.Event().wait, lambda seconds: ThreadPoolExecutor().submit(time.sleep, seconds).result()],
    ids=["sleep", "lock with a timeout", "own thread"],
)
def test_child_whose_wait_will_end_is_not_deadlocked(
    wait: Callable[[float], object], forking: StateReader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forked, "STALL_SECONDS", 0.1)
    assert forking.try_fork(lambda: repr(wait(0.5)).encode(), background=False)
    assert until(forking.poll) in (b"None", b"False")
    assert not forking.would_pause()


@pytest.mark.skipif(not Path("/proc/self/wchan").exists(), reason="needs Linux")
def test_hung_child_lets_the_next_one_on_the_machine_work(
    forking: StateReader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(forked, "STALL_SECONDS", 0.05)
    assert forking.try_fork(lambda: bytes((tmp_path / "began").write_text("")) + hang())
    until((tmp_path / "began").exists)
    monkeypatch.setattr(forked, "STALL_SECONDS", MAX_LOCK_WAIT_SECONDS)
    assert forked.fork(lambda: b"done").wait(MAX_LOCK_WAIT_SECONDS / 2) == b"done"


def test_process_with_an_initialized_gpu_is_not_forked(forking: StateReader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch.cuda", SimpleNamespace(is_initialized=lambda: True))
    assert forking.would_pause()
    with pytest.raises(OSError, match="does not survive a fork"):
        forked.fork(bytes)
