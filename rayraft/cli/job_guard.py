"""The guard process of `rayraft lock`: it runs the job and exits only after all its descendants have exited.

The guard runs as a script and imports only the standard library, so it starts quickly and is unlikely to be OOM-killed.
Its arguments are the descriptor of a socket to `rayraft lock` and the job's command line. It exits with the job's code.
"""

import contextlib
import ctypes
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple, NoReturn

KILL_GRACE_PERIOD_SECONDS: Final = 5.0  # from SIGTERM to SIGKILL; a lost lock is regranted after 9 s at the earliest
POLL_INTERVAL_SECONDS: Final = 0.25
# Delay after the command exits before the remaining processes are listed.
LEFTOVER_PROCESS_NOTICE_DELAY_SECONDS: Final = 1.0
NO_DEADLINE: Final = float("inf")
# One-byte requests, sent after the line with the fencing token. End of stream counts as KILL.
# The terminal sent SIGINT to the job: TERMINATE once the command exits or the grace period ends.
INTERRUPT_REQUEST: Final = b"i"
TERMINATE_REQUEST: Final = b"t"  # send SIGTERM
KILL_REQUEST: Final = b"k"  # send SIGTERM, then SIGKILL after the grace period
LEASE_REQUEST: Final = b"l"  # KILL at the `LEASE_EXPIRY` that follows, unless another one replaces it
LEASE_EXPIRY: Final = struct.Struct("d")  # on the monotonic clock
JOB_FINISHED_REPLY: Final = b"f"  # the guard's only reply: all descendants have exited
_SET_PARENT_DEATH_SIGNAL, _SET_CHILD_SUBREAPER = 1, 36


class ProcessIdentity(NamedTuple):
    """A process, identified by PID and start time to guard against PID reuse."""

    pid: int
    start_time: str


def _prctl(option: int, value: int) -> bool:
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    return prctl is not None and prctl(option, ctypes.c_ulong(value), 0, 0, 0) == 0


def adopt_orphans(enable: bool = True) -> bool:
    """Make this process the subreaper of its orphaned descendants. Return whether the system supports it."""
    return _prctl(_SET_CHILD_SUBREAPER, enable)


def _process_table() -> Iterator[tuple[ProcessIdentity, int]]:
    """Yield each running process with its parent's PID."""
    if os.path.exists("/proc/self/stat"):
        for pid in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].decode().split()
                if fields[0] != "Z" or int(fields[17]) > 1:  # a zombie's other threads may still run
                    yield ProcessIdentity(int(pid), fields[19]), int(fields[1])
        return
    columns = ["-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "lstart="]
    with subprocess.Popen(["/bin/ps", "-A", *columns], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as ps:
        rows = [line.split(None, 3) for line in ps.communicate()[0].decode(errors="replace").splitlines()]
    for pid, parent, state, started in rows:
        if int(pid) != ps.pid and not state.startswith("Z"):
            yield ProcessIdentity(int(pid), started), int(parent)


class Descendants:
    """Tracks and signals this process's descendants. Once seen, a process stays tracked even if it is orphaned."""

    def __init__(self, excluded: Collection[ProcessIdentity] = ()) -> None:
        """Processes in ``excluded`` and their descendants are ignored."""
        self.running: set[ProcessIdentity] = set()
        self._excluded = excluded
        self._terminated: set[ProcessIdentity] = set()

    def refresh(self) -> set[ProcessIdentity]:
        children: dict[int, list[ProcessIdentity]] = {}
        pending = []
        for process, parent in _process_table():
            children.setdefault(parent, []).append(process)
            if parent == os.getpid() or process in self.running:
                pending.append(process)
        self.running = set()
        while pending:
            if (process := pending.pop()) not in self.running and process not in self._excluded:
                self.running.add(process)
                pending += children.get(process.pid, ())
        return self.running

    def terminate(self) -> None:
        """Send SIGTERM once to each descendant, and resume any that are stopped."""
        new = self.refresh() - self._terminated
        self._terminated |= new
        _send_signal(new, signal.SIGTERM)
        _send_signal(new, signal.SIGCONT)

    def kill(self) -> None:
        _send_signal(self.refresh(), signal.SIGKILL)


def _send_signal(processes: Collection[ProcessIdentity], number: int) -> None:
    for process in sorted(processes):  # parents usually come first, so a script does not advance to its next line
        # Another user's process cannot be signaled, only waited for.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, number)


class JobGuard:
    """Runs one job.

    1. The job stays in the process group of `rayraft lock`, so it keeps the terminal. The guard leaves that group, so
       it survives a signal sent to the whole group.
    2. Where subreapers are supported, having no children proves that no descendants remain. Elsewhere the guard polls
       the process table and waits for EOF on a pipe that all descendants inherit.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._control_socket = channel
        self._is_subreaper = adopt_orphans()
        self._descendants = Descendants()
        self._exit_code: int | None = None  # the command's exit code, once it has exited
        self._terminate_at = self._kill_at = self._report_leftover_processes_at = NO_DEADLINE
        self._lease_expires_at = NO_DEADLINE
        self._terminated = False

    def run(self, command_line: list[str], fence: str) -> int:
        """Run the job until all its processes have exited, and return the command's exit code as a shell would."""
        wakeups, wake = os.pipe()
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        # When polling, a SIGCHLD handler would let each exiting `ps` trigger the next poll.
        signal.signal(signal.SIGCHLD, (lambda *_: None) if self._is_subreaper else signal.SIG_DFL)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) is not signal.SIG_IGN:  # the job inherits ignored signals, as under nohup
                signal.signal(number, lambda *_: self._handle_request(TERMINATE_REQUEST))
        liveness_pipe, inherited = os.pipe()
        os.set_inheritable(inherited, not self._is_subreaper)
        if (command := os.fork()) == 0:
            _exec_command(command_line, fence)
        os.close(inherited)
        with contextlib.suppress(OSError):
            os.setpgid(0, 0)
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # the guard may print from the background
        watched = {self._control_socket.fileno(), wakeups, liveness_pipe}
        while self._reap(command) or (
            not self._is_subreaper and (self._descendants.refresh() or liveness_pipe in watched)
        ):
            self._run_due_actions(command_line[0])
            next_action_at = min(self._terminate_at, self._report_leftover_processes_at, self._lease_expires_at)
            is_idle = self._is_subreaper and next_action_at == NO_DEADLINE
            for ready in select.select(watched, [], [], None if is_idle else POLL_INTERVAL_SECONDS)[0]:
                data = b""
                with contextlib.suppress(ConnectionError):
                    data = os.read(ready, 1)
                if not data:
                    watched.remove(ready)
                if ready == self._control_socket.fileno():
                    self._handle_request(data or KILL_REQUEST)
        assert self._exit_code is not None
        return 128 - self._exit_code if self._exit_code < 0 else self._exit_code

    def _handle_request(self, request: bytes) -> None:
        if request == LEASE_REQUEST:
            [self._lease_expires_at] = LEASE_EXPIRY.unpack(os.read(self._control_socket.fileno(), LEASE_EXPIRY.size))
            return
        now = time.monotonic()
        self._terminate_at = min(
            self._terminate_at, now + KILL_GRACE_PERIOD_SECONDS if request == INTERRUPT_REQUEST else now
        )
        if request == KILL_REQUEST:
            self._kill_at = min(self._kill_at, now + KILL_GRACE_PERIOD_SECONDS)

    def _reap(self, command: int) -> bool:
        """Reap exited children. Return whether any children remain."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == command and self._exit_code is None:
                    self._exit_code = os.waitstatus_to_exitcode(ended[1])
                    self._report_leftover_processes_at = time.monotonic() + LEFTOVER_PROCESS_NOTICE_DELAY_SECONDS
        except ChildProcessError:
            return False
        if not self._is_subreaper:
            self._descendants.refresh()
        return True

    def _run_due_actions(self, program: str) -> None:
        now = time.monotonic()
        # A renewal may be waiting, if this process was stopped.
        if now >= self._lease_expires_at and not select.select([self._control_socket], [], [], 0)[0]:
            self._lease_expires_at = NO_DEADLINE
            if self._kill_at == NO_DEADLINE:
                _print_notice("the lock's lease has expired: stopping the command")
            self._handle_request(KILL_REQUEST)
            now = time.monotonic()
        if now >= self._kill_at:
            self._descendants.kill()
        elif self._exit_code is not None and self._terminate_at != NO_DEADLINE:
            self._descendants.terminate()
        elif now >= self._terminate_at and not self._terminated:  # only once: the command may spawn cleanup processes
            self._terminated = True
            self._descendants.terminate()
        if now >= self._report_leftover_processes_at:
            self._report_leftover_processes_at = NO_DEADLINE
            pids = ", ".join(str(process.pid) for process in sorted(self._descendants.refresh())) or "unknown"
            _print_notice(f"{program} has exited; holding the lock until its child processes exit (pid {pids})")


def _exec_command(command_line: list[str], fence: str) -> NoReturn:
    try:
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
            signal.signal(number, signal.SIG_DFL)
        _prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGTERM)  # in case both the guard and `rayraft lock` are killed
        os.execvpe(command_line[0], command_line, {**os.environ, "RAYRAFT_FENCE": fence})
    except (OSError, ValueError) as error:
        _print_notice(f"{command_line[0]}: {getattr(error, 'strerror', error)}")
    finally:
        os._exit(127)


def _print_notice(message: str) -> None:
    with contextlib.suppress(OSError):  # the terminal may be closed
        os.write(2, os.fsencode(f"rayraft lock: {message}\n"))


def main() -> int:
    channel = socket.socket(fileno=int(sys.argv[1]))
    channel.set_inheritable(False)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback on Ctrl-C while waiting for the lock
    with channel.makefile("rb", buffering=0) as stream:
        line = stream.readline()
    code = JobGuard(channel).run(sys.argv[2:], bytes.fromhex(line.decode()).decode()) if line.endswith(b"\n") else 1
    with contextlib.suppress(OSError):
        channel.send(JOB_FINISHED_REPLY)
    return code


if __name__ == "__main__":
    sys.exit(main())
