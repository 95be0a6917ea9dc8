"""Runs the job of `rayraft lock` so that the lock outlives all of the job's processes.

The lock is held on behalf of the guard process (`job_guard`), over this process's connections. A group releases a lock
only after its connections have closed and the owning process has exited. If either process is killed, the other
therefore keeps the lock and stops the job.

Through a gateway, the group cannot check the process, so the lock lasts only as long as this process renews its lease.
The guard is told when the lease expires, and stops the job in time even if this process is suspended.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

from rayraft.cli import job_guard
from rayraft.cli.common import print_error
from rayraft.cli.job_guard import (
    INTERRUPT_REQUEST,
    JOB_FINISHED_REPLY,
    KILL_GRACE_PERIOD_SECONDS,
    KILL_REQUEST,
    LEASE_EXPIRY,
    LEASE_REQUEST,
    POLL_INTERVAL_SECONDS,
    TERMINATE_REQUEST,
    Descendants,
)
from rayraft.client.process.identity import use_process_name
from rayraft.coordination.locks import Held
from rayraft.util.uptime import uptime

GUARD_COMMAND = [sys.executable, "-I", "-S", job_guard.__file__]


def _inherited_descriptors() -> Iterator[int]:
    for descriptor in map(int, os.listdir("/dev/fd") if os.path.isdir("/dev/fd") else ()):
        with contextlib.suppress(OSError):  # the descriptor used by listdir is already closed
            if descriptor > 2 and os.get_inheritable(descriptor):
                yield descriptor


INHERITED_DESCRIPTORS = [*_inherited_descriptors()]  # passed from the shell to the job; listed before Ray opens its own


@contextlib.contextmanager
def guarded_job(command_line: list[str]) -> Iterator[GuardedJob]:
    """Start the guard process that will run the command of `rayraft lock`.

    Locks acquired inside the block are owned by that process.
    """
    channel, theirs = socket.socketpair()
    with theirs:
        guard = subprocess.Popen(
            [*GUARD_COMMAND, str(theirs.fileno()), *command_line],
            pass_fds=[theirs.fileno(), *{*INHERITED_DESCRIPTORS} & {*_inherited_descriptors()}],
        )
    with guard, channel, use_process_name(guard.pid):  # the channel closes first, which makes an idle guard exit
        yield GuardedJob(guard, channel)


class GuardedJob:
    """The command that `rayraft lock` runs, controlled through a guard process that starts it on request."""

    def __init__(self, guard: subprocess.Popen[bytes], channel: socket.socket) -> None:
        self._guard_process, self._guard_socket = guard, channel
        self._last_signal_received = 0  # the last termination signal received

    def run(self, held: Held, *, is_leased: bool = False) -> int:
        """Run the job and return its exit code once all its processes have exited, even if a signal arrives."""
        unrelated = Descendants().refresh()
        job_guard.adopt_orphans()
        try:
            with self._forwarding_signals():
                self._send_request(
                    held.fence.encode().hex().encode() + b"\n" + (_lease_request(held) if is_leased else b"")
                )
                threading.Thread(target=self._stop_if_lock_lost, args=(held, is_leased), daemon=True).start()
                code = self._guard_process.wait()
                if not self._has_finished():
                    _stop_orphans(Descendants(unrelated))
                    print_error("the guard process was killed, so the command was stopped")
                    code = 128 - code if code < 0 else 1
        except BaseException:  # the caller releases the lock next
            self._send_request(KILL_REQUEST)
            self._guard_process.wait()
            raise
        finally:
            job_guard.adopt_orphans(False)
        return 128 + self._last_signal_received if self._last_signal_received else code

    @contextlib.contextmanager
    def _forwarding_signals(self) -> Iterator[None]:
        def forward(number: int, _: Any) -> None:
            self._last_signal_received = number
            self._send_request(INTERRUPT_REQUEST if number == signal.SIGINT else TERMINATE_REQUEST)

        with contextlib.ExitStack() as restore:
            for number in (signal.SIGTERM, signal.SIGINT):
                if signal.getsignal(number) is not signal.SIG_IGN:
                    restore.callback(signal.signal, number, signal.signal(number, forward) or signal.SIG_DFL)
            yield

    def _send_request(self, request: bytes) -> None:
        with contextlib.suppress(OSError):  # the guard has exited
            self._guard_socket.sendall(request)

    def _has_finished(self) -> bool:
        with contextlib.suppress(OSError):
            return self._guard_socket.recv(1, socket.MSG_DONTWAIT) == JOB_FINISHED_REPLY
        return False

    def _stop_if_lock_lost(self, held: Held, is_leased: bool) -> None:
        announced = None
        while is_leased and not held.lost.wait(POLL_INTERVAL_SECONDS):
            if announced != (announced := held.sure_until):
                self._send_request(_lease_request(held))
        held.lost.wait()
        if self._guard_process.returncode is None:
            self._send_request(KILL_REQUEST)
            print_error("the lock was lost: stopping the command")


def _lease_request(held: Held) -> bytes:
    return LEASE_REQUEST + LEASE_EXPIRY.pack(time.monotonic() + held.sure_until - uptime())


def _stop_orphans(orphans: Descendants) -> None:
    """Stop the job's processes that this process adopted because their guard process was killed."""
    kill_at = time.monotonic() + KILL_GRACE_PERIOD_SECONDS
    while orphans.refresh() or orphans.refresh():  # a single scan can miss the child of a process that exits mid-scan
        if time.monotonic() < kill_at:
            orphans.terminate()
        else:
            orphans.kill()
        time.sleep(POLL_INTERVAL_SECONDS)
