"""The process in whose name `rayraft lock` holds its lock outlives every process of the job."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import rayraft
from rayraft.cli import job_guard
from rayraft.cli.guarded_job import GUARD_COMMAND, guarded_job
from rayraft.client.process.identity import process_name, process_state
from rayraft.util.process_state import ProcessState
from tests.macos.support import ROOT, without_linux
from tests.support import until

# `rayraft lock` without a group. SIGUSR1 makes it lose the lock.
LOCK = """
import os, signal, sys, threading, types
import rayraft
from rayraft.cli import guarded_job
if not hasattr(os, "waitid"):  # the guard loads sitecustomize too
    guarded_job.GUARD_COMMAND[1:3] = []
held = types.SimpleNamespace(fence="coord/lock/a:7", lost=threading.Event())
signal.signal(signal.SIGUSR1, lambda *_: held.lost.set())
with guarded_job.guarded_job(sys.argv[1:]) as job:
    print(rayraft.this_process(), flush=True)
    code = job.run(held)
    print("released", flush=True)
sys.exit(code)
"""
# A daemon in a session of its own that survives SIGTERM, until a line arrives on descriptor 3.
DAEMON = """
import os, signal
os.setsid()
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"terminated\\n"))
os.write(1, b"%d\\n" % os.getpid())
os.read(3, 1)
"""
SCRIPT = 'exec 3<&0; "$0" -S -c "$1" & '
pytestmark = pytest.mark.timeout(60)


class Locked:
    """A running `rayraft lock`, whose job has started a daemon."""

    def __init__(self, front: subprocess.Popen[str]) -> None:
        self.front = front
        self.holder = self.line()
        self.guard = int(self.holder.split("/")[1])
        self.daemon = process_name(int(self.line()))

    def line(self) -> str:
        assert self.front.stdout is not None
        return self.front.stdout.readline().strip()

    def end_daemon(self) -> None:
        assert self.front.stdin is not None
        self.front.stdin.close()


Start = Callable[..., Locked]


@pytest.fixture
def start() -> Iterator[Start]:
    with contextlib.ExitStack() as stack:

        def start(then: str = "wait", *, first: str = ":", linux: bool = True) -> Locked:
            command = [sys.executable, "-c", LOCK, "sh", "-c", f"{first}; {SCRIPT}{then}", sys.executable, DAEMON]
            environment = {**os.environ, "PYTHONPATH": str(ROOT)} if linux else without_linux()
            front = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
                text=True, env=environment, start_new_session=True,
            )  # fmt: skip
            return Locked(stack.enter_context(front))

        yield start


@pytest.mark.long
@pytest.mark.parametrize("linux", [True, pytest.param(False, marks=pytest.mark.long)])
def test_the_lock_is_held_until_background_processes_have_exited(start: Start, linux: bool) -> None:
    locked = start("exit 7", linux=linux)
    assert locked.front.stderr is not None
    assert "holding the lock until" in locked.front.stderr.readline()
    assert locked.front.poll() is None
    locked.end_daemon()
    assert (locked.line(), locked.front.wait()) == ("released", 7)


@pytest.mark.long
@pytest.mark.parametrize("linux", [True, False])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_all_processes_of_the_job_before_its_lock_is_released(
    start: Start, number: int, linux: bool
) -> None:
    locked = start("until wait; do :; done", first="trap : TERM INT", linux=linux)
    os.killpg(locked.front.pid, number)
    assert locked.line() == "terminated"
    locked.front.send_signal(number)  # a second one does not cut the wait short
    locked.end_daemon()
    assert (locked.line(), locked.front.wait()) == ("released", 128 + number)


@pytest.mark.parametrize("kill", [pytest.param(os.kill, marks=pytest.mark.long), os.killpg])
def test_lock_holding_process_waits_for_the_job_to_exit_after_the_cli_is_killed(
    start: Start, kill: Callable[..., None]
) -> None:
    locked = start()
    kill(locked.front.pid, signal.SIGKILL)
    assert locked.line() == "terminated"
    assert process_state(locked.holder) is ProcessState.RUNNING
    locked.end_daemon()
    until(lambda: process_state(locked.holder) is ProcessState.EXITED)
    assert process_state(locked.daemon) is ProcessState.EXITED


@pytest.mark.long
@pytest.mark.parametrize("cause", ["killed", "lost", "guard killed"])
def test_a_process_that_ignores_sigterm_is_killed_when_the_lock_cannot_be_kept(start: Start, cause: str) -> None:
    locked = start()
    victim = locked.guard if cause == "guard killed" else locked.front.pid
    os.kill(victim, signal.SIGUSR1 if cause == "lost" else signal.SIGKILL)
    assert locked.line() == "terminated"
    assert locked.line() == ("" if cause == "killed" else "released")
    assert process_state(locked.daemon) is ProcessState.EXITED
    assert locked.front.wait() != 0


@pytest.mark.parametrize(
    ("command", "code", "output"),
    [
        (["sh", "-c", "echo $RAYRAFT_FENCE; exit 3"], 3, "a lock:7\n"),
        (["sh", "-c", "kill -9 $$"], 137, ""),
        (["sh", "-c", "yes | head -1"], 0, "y\n"),  # SIGPIPE is not ignored
        (["no-such-program"], 127, "rayraft lock: no-such-program: No such file or directory\n"),
    ],
)
def test_guard_process_propagates_the_exit_code_of_the_job(command: list[str], code: int, output: str) -> None:
    near, far = socket.socketpair()
    with near, far:
        near.sendall(b"a lock:7".hex().encode() + b"\n")
        done = subprocess.run(
            [*GUARD_COMMAND, str(far.fileno()), *command],
            pass_fds=[far.fileno()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        assert (done.returncode, done.stdout, near.recv(1)) == (code, output, job_guard.JOB_FINISHED_REPLY)


def test_guard_process_terminates_the_job_when_the_lock_lease_expires() -> None:
    def lease(expiry: float) -> bytes:
        return job_guard.LEASE_REQUEST + job_guard.LEASE_EXPIRY.pack(expiry)

    near, far = socket.socketpair()
    near.sendall(b"\n" + lease(0) + lease(float("inf")))  # a pending renewal counts
    with near, far, subprocess.Popen(
        [*GUARD_COMMAND, str(far.fileno()), "cat"],
        pass_fds=[far.fileno()], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0,
    ) as guard:  # fmt: skip
        assert guard.stdin is not None
        assert guard.stdout is not None
        guard.stdin.write(b"running\n")
        assert guard.stdout.readline() == b"running\n"
        near.sendall(lease(0))
        assert b"lease has expired" in guard.stdout.readline()
        assert guard.wait() == 128 + signal.SIGTERM


def test_guarded_job_does_not_start_if_the_lock_is_never_acquired(tmp_path: Path) -> None:
    before = rayraft.this_process()
    with guarded_job(["touch", str(tmp_path / "ran")]):
        holder = rayraft.this_process()
    assert process_state(holder) is ProcessState.EXITED
    assert rayraft.this_process() == before
    assert not (tmp_path / "ran").exists()


def test_job_run_under_a_lock_inherits_the_file_descriptors_of_the_shell() -> None:
    script = '"$0" -c "$1" sh -c "cat <&5" 5<<END\nfrom five\nEND'
    assert "from five" in subprocess.check_output(["sh", "-c", script, sys.executable, LOCK], text=True)
