"""A forked copy of a node must not outlive the node, nor keep its connections open."""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.replica.memory import forked
from rayraft.util import linux
from tests.storage.support import join_threads
from tests.support import until

SECONDS = 30.0

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

# A node whose copy prints its process id and hangs. The copy ignores every signal that it can.
NODE = """
import os, signal, time
from rayraft.replica.memory.forked import fork

def hang():
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    print(os.getpid(), flush=True)
    time.sleep(600)

copy = fork(hang)
time.sleep(600)
"""


def hang() -> bytes:
    time.sleep(600)
    return b""


def outcome(copy: forked.ForkedChild) -> bytes | None:
    assert select.select([copy.pipe], [], [], SECONDS)[0], "the copy neither says anything nor ends"
    return copy.result()


@pytest.fixture
def unreaped() -> Iterator[None]:
    """Let the kernel reap children, as in a process whose orphans a raylet looks after."""
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    yield
    signal.signal(signal.SIGCHLD, before)


def ends(pid: int) -> bool:
    """Return whether the process ends in time. One that nobody has reaped counts as ended."""
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        try:
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
            threads = len(os.listdir(f"/proc/{pid}/task"))
        except FileNotFoundError, ProcessLookupError:
            return True
        if state == "Z" and threads == 1:
            return True
    return False


def check_that_a_copy_ends_with_its_node() -> None:
    node = subprocess.Popen([sys.executable, "-c", NODE], stdout=subprocess.PIPE, text=True)
    assert node.stdout is not None
    copy = int(node.stdout.readline())
    node.kill()
    node.wait()
    try:
        assert ends(copy), "the copy outlives its node"
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(copy, signal.SIGKILL)


def check_that_a_copy_holds_no_connection(directory: Path) -> None:
    """The other end must notice when this process closes its connection, although the copy lives."""
    ours, theirs = socket.socketpair()
    at_work = directory / "at work"
    os.mkfifo(at_work)

    def say_so_and_hang() -> bytes:
        at_work.write_bytes(b"!")
        return hang()

    copy = forked.fork(say_so_and_hang)
    try:
        assert at_work.read_bytes() == b"!"
        ours.close()
        assert select.select([theirs], [], [], 1.0)[0], "the copy keeps the connection up"
        assert theirs.recv(1) == b""
    finally:
        copy.kill()
        theirs.close()


def test_forked_child_exits_when_its_parent_is_killed() -> None:
    check_that_a_copy_ends_with_its_node()


def test_forked_child_closes_inherited_sockets(tmp_path: Path) -> None:
    check_that_a_copy_holds_no_connection(tmp_path)


@pytest.mark.long
def test_planted_descriptor_leak_in_a_forked_child_is_caught(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(forked, "_close_descriptors_except", lambda kept: None)
    with pytest.raises(AssertionError, match="keeps the connection up"):
        check_that_a_copy_holds_no_connection(tmp_path)


def test_forked_child_keeps_the_standard_streams_open() -> None:
    copy = forked.fork(lambda: str(len([os.fstat(number) for number in (0, 1, 2)])).encode())
    assert outcome(copy) == b"3"
    copy.kill()


def test_forked_child_can_return_an_empty_result() -> None:
    copy = forked.fork(bytes)
    assert outcome(copy) == b""
    copy.kill()


def test_child_exit_is_detected_while_another_process_holds_its_pipe() -> None:
    pipe, pipe_end = os.pipe()
    os.set_blocking(pipe, False)
    ended = subprocess.Popen(["true"])
    assert ended.wait() == 0
    copy = forked.ForkedChild(ended.pid, pipe)
    with pytest.raises(forked.ChildFailed, match="without a result"):
        copy.result()
    copy.kill()
    os.close(pipe_end)


# --- where the kernel reaps -------------------------------------------------------------------------------------------


@pytest.fixture(params=[True, False], ids=["by handle", "by number"])
def by_handle(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    if not request.param:
        monkeypatch.setattr(linux, "_libc", None)
    return bool(request.param)


@pytest.mark.usefixtures("unreaped", "by_handle")
def test_child_result_is_returned_when_sigchld_is_ignored() -> None:
    copy = forked.fork(lambda: b"done")
    assert ends(copy.pid)
    assert copy.result() == b"done"
    copy.kill()
    until(copy.has_ended)  # the kernel lists it as a zombie just before it reaps it


@pytest.mark.usefixtures("unreaped", "by_handle")
def test_child_can_be_killed_when_sigchld_is_ignored() -> None:
    copy = forked.fork(hang)
    assert copy.result() is None
    copy.kill()
    assert ends(copy.pid)
    join_threads("rayraft-reap")
    assert copy.has_ended()


@pytest.mark.usefixtures("unreaped", "by_handle")
def test_killed_child_raises_child_failed_when_sigchld_is_ignored() -> None:
    copy = forked.fork(hang)
    os.kill(copy.pid, signal.SIGKILL)
    with pytest.raises(forked.ChildFailed):
        outcome(copy)
    copy.kill()


@pytest.mark.usefixtures("unreaped")
@pytest.mark.skipif(linux._libc is None, reason="a process has no handle on this system")
def test_kill_spares_an_unrelated_process_that_reused_the_child_pid() -> None:
    copy = forked.fork(bytes)
    assert ends(copy.pid)
    with subprocess.Popen(["sleep", "600"]) as other:
        copy.pid = other.pid
        copy.kill()
        join_threads("rayraft-reap")
        try:
            assert other.poll() is None
        finally:
            other.kill()
