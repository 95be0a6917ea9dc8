"""Forked children of a node's process, isolated so that they disturb neither the node nor its neighbors.

1. A child exits with its node, even if it is blocked on a lock that was held during the fork.
2. It keeps none of the node's open files. Otherwise the node's connections would outlive the node, and Ray and the
   other nodes would mistake it for a slow one.
3. A background child runs at low priority, and only one runs per machine at a time, unless that one hangs.
4. Its result or failure is reported through its pipe, never through its exit status. If SIGCHLD is ignored, as Ray may
   leave it, the kernel reaps the child and its PID may already belong to another process.
5. It aborts before its pages exhaust memory, and is the OOM killer's first choice if that comes too late.
6. It is never forked while another thread is in the middle of user code (`rayraft.machine.user_code`), or if a library
   would not survive that (`survives_fork`).
7. Once a child has died or hung, the process never forks again, and does the work itself (`ChildLost`).
"""

import contextlib
import fcntl
import gc
import itertools
import logging
import os
import select
import signal
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from rayraft.machine.disk.rows import EngineDetached
from rayraft.machine.user_code import is_user_code_running
from rayraft.replica.memory.headroom import headroom
from rayraft.util import linux
from rayraft.util.procfs import deadlock_mark, sleep_mark

log = logging.getLogger("rayraft")

# Added to the parent's niceness; under contention the child gets a third of its share, enough to finish in time.
CHILD_NICE_INCREMENT = 5
MAX_LOCK_WAIT_SECONDS = 60.0  # for other children on the machine, in case one of them is busy forever
STALL_SECONDS = 1.0  # a thread that sleeps for this long without waking up counts as hung
FORK_UNSAFE_MODULES = ("cupy", "duckdb", "jax", "polars", "tensorflow")  # a shortcut: no child needs to fail first
POLL_SECONDS = 0.02  # seconds
MAX_PAGE_COPY_RATE = 4 << 30  # the assumed maximum rate, in bytes per second, at which headroom shrinks
MAX_RESULT_BYTES: Final = 4095  # bytes; together with `_RESULT_PREFIX`, this fits in a pipe without blocking

_RESULT_PREFIX: Final = b"+"  # prefixes a result; any other byte prefixes a failure reason
_FAILURE_PREFIX: Final = b"-"
_OUT_OF_MEMORY_PREFIX: Final = b"m"
_UNSUITABLE_PREFIX: Final = b"u"
_WATCHER: Final = "rayraft-watcher"  # names a child's threads that do no part of its work; Linux keeps 15 bytes
_has_lost_child = threading.Event()


class ParentExited(Exception):
    """The node has exited, so the child's work is no longer needed."""


class ChildFailed(Exception):
    """A forked child exited without a result."""


class ForkUnsuitable(ChildFailed):
    """The work may still succeed in the parent process."""


class OutOfHeadroom(ForkUnsuitable):
    """A forked child aborted because memory ran low."""


class ChildLost(ForkUnsuitable):
    """A forked child has died or hung, probably because it lacks a library's threads. See `stop_forking`."""


def stop_forking(reason: str) -> ChildLost:
    """Keep this process from forking again, and return the error to raise for the child that was lost."""
    _has_lost_child.set()
    log.warning("this node pauses from now on instead of forking, because it has lost a forked child: %s", reason)
    return ChildLost(reason)


class ForkedChild:
    """A handle to a forked child, which may be running or finished."""

    def __init__(self, pid: int, pipe: int, *, may_exit: bool = False) -> None:
        self.pid = pid
        self._may_exit = may_exit
        self.pipe = pipe  # the read end of the result pipe
        self._deadlock_mark = ""
        self._marked_at = time.monotonic()
        self._reaped = False  # once `waitpid` has reaped the child, its PID may be reused
        self._pidfd: int | None = None  # a pidfd, which unlike the PID is never reused
        with contextlib.suppress(OSError):  # not available on every system
            self._pidfd = linux.pidfd_open(pid)
            weakref.finalize(self, os.close, self._pidfd)

    def result(self) -> bytes | None:
        """Return the child's result, or None while it is running. Raise ChildFailed if it failed."""
        ended = self.has_ended()  # checked before reading, so a finished child's result is complete
        try:
            output = os.read(self.pipe, len(_RESULT_PREFIX) + MAX_RESULT_BYTES)
        except BlockingIOError:
            if not ended:
                return None
            output = b""  # another process has inherited the pipe
        if not output:
            reason = "its process exited without a result and may have been killed"
            raise ChildFailed(reason) if self._may_exit else stop_forking(reason)
        if output[:1] != _RESULT_PREFIX:
            failures = {_OUT_OF_MEMORY_PREFIX: OutOfHeadroom, _UNSUITABLE_PREFIX: ForkUnsuitable}
            raise failures.get(output[:1], ChildFailed)(output[1:].decode(errors="replace"))
        return output[1:]

    def raise_if_deadlocked(self) -> None:
        """Raise ChildLost if all of the child's threads have waited for each other ever since the check before."""
        if time.monotonic() < self._marked_at + STALL_SECONDS:
            return
        before = self._deadlock_mark
        self._deadlock_mark = deadlock_mark(self.pid, _WATCHER)
        self._marked_at = time.monotonic()
        if before and before == self._deadlock_mark:
            raise stop_forking("its forked process waited for a thread that only the node's process has")

    def wait(self, seconds: float) -> bytes:
        """Wait for the result and stop the child. Raise ChildFailed on failure or after ``seconds``."""
        poller = select.poll()
        poller.register(self.pipe, select.POLLIN)
        deadline = time.monotonic() + seconds
        try:
            while time.monotonic() < deadline and not poller.poll(POLL_SECONDS * 1000):
                self.raise_if_deadlocked()
            result = self.result()
        finally:
            self.kill()
        if result is None:
            raise ChildFailed(f"its process did not finish within {seconds} s")
        return result

    def has_ended(self) -> bool:
        try:
            return self._wait(block=False)
        except ChildProcessError:  # already reaped
            return True

    def kill(self) -> None:
        """Kill the child if it is still running.

        A thread reaps it, because the kernel takes 0.1 s to free the pages that a large child has written.
        """
        os.close(self.pipe)
        with contextlib.suppress(ProcessLookupError):
            if self._pidfd is not None:
                linux.pidfd_send_signal(self._pidfd, signal.SIGKILL)
            elif not self.has_ended():
                os.kill(self.pid, signal.SIGKILL)
        with contextlib.suppress(RuntimeError):  # without a thread, the child remains a zombie
            threading.Thread(target=self._reap, name="rayraft-reap", daemon=True).start()

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):  # the kernel has reaped it
            self._wait(block=True)

    def _wait(self, *, block: bool) -> bool:
        """Return whether the child has exited. Where the system allows, only ``block`` reaps it."""
        if not hasattr(os, "waitid"):  # macOS
            if not self._reaped and os.waitpid(self.pid, 0 if block else os.WNOHANG)[0]:
                self._reaped = True
            return self._reaped
        options = os.WEXITED if block else os.WEXITED | os.WNOHANG | os.WNOWAIT
        if self._pidfd is not None:
            return os.waitid(linux.P_PIDFD, self._pidfd, options) is not None
        return os.waitid(os.P_PID, self.pid, options) is not None


def survives_fork() -> bool:
    """Return whether a child could use the libraries that this process has loaded. This decides for every fork."""
    if _has_lost_child.is_set() or any(name in sys.modules for name in FORK_UNSAFE_MODULES):
        return False
    cuda = sys.modules.get("torch.cuda")
    mps = sys.modules.get("torch.backends.mps")  # Apple's GPU, which does not tell whether it is in use
    with contextlib.suppress(AttributeError):  # another thread is still importing them
        return not ((cuda is not None and cuda.is_initialized()) or (mps is not None and mps.is_built()))
    return False


def fork(
    work: Callable[[], bytes], *, keep: int | None = None, background: bool = True, may_exit: bool = False
) -> ForkedChild:
    """Fork a child that calls ``work``, which must return at most `MAX_RESULT_BYTES` bytes.

    The child sees the state as of this call, however late it starts (`MAX_LOCK_WAIT_SECONDS`), but has none of the open
    files except the descriptor ``keep``. It exits without cleanup, and is killed when the calling thread ends. Turn off
    ``background`` if a caller is waiting for the result. With ``may_exit``, the child's death is blamed on ``work``
    and not on the fork. Raise OSError if the fork fails or is unsafe.
    """
    if not survives_fork():
        raise OSError("the process has loaded a library that does not survive a fork")
    _raise_if_user_code_is_running()
    node = os.getpid()
    pipe, pipe_end = os.pipe()
    try:
        pid = os.fork()
    except OSError:
        os.close(pipe)
        os.close(pipe_end)
        raise
    if pid == 0:
        answering = threading.Lock()  # never released, so the headroom guard cannot append to a result

        def answer(output: bytes) -> None:
            answering.acquire()
            try:
                os.write(pipe_end, output)
            finally:
                os._exit(0)

        try:
            _raise_if_user_code_is_running()  # a thread may have entered it since the first check
            _exit_with_parent(node)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # with which a library may refuse to run in a child
            _close_descriptors_except({pipe_end} if keep is None else {pipe_end, keep})
            gc.disable()  # a collection writes to every object it visits, which copies shared pages
            _stop_using_openmp_pools()
            os.nice(CHILD_NICE_INCREMENT if background else 0)
            _abort_child_on_low_memory(lambda: answer(_OUT_OF_MEMORY_PREFIX + b"memory ran low, so its child aborted"))
            with machine_wide_lock(lambda: _raise_if_parent_exited(node)) if background else contextlib.nullcontext():
                answer(_RESULT_PREFIX + work())  # exit while holding the lock, since the next child needs this memory
        except BaseException as error:
            if _has_lost_child.is_set():  # this child has lost its own, so the node must stop forking too
                answer(b"")
            prefix = _UNSUITABLE_PREFIX if isinstance(error, ForkUnsuitable | EngineDetached) else _FAILURE_PREFIX
            answer(prefix + f"{type(error).__name__}: {error}".encode()[:MAX_RESULT_BYTES])
        finally:
            os._exit(0)
    os.close(pipe_end)
    os.set_blocking(pipe, False)
    return ForkedChild(pid, pipe, may_exit=may_exit)


def _raise_if_user_code_is_running() -> None:
    if is_user_code_running():
        raise OSError("the process cannot fork while another thread is running the class's code")


def _stop_using_openmp_pools() -> None:
    """Keep these libraries from waiting for the OpenMP threads that the fork has left behind."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)
    if "faiss" in sys.modules:
        sys.modules["faiss"].omp_set_num_threads(1)


def _exit_with_parent(node: int) -> None:
    if not linux.die_with_parent():
        threading.Thread(target=_exit_when_orphaned, args=(node,), name=_WATCHER, daemon=True).start()
    _raise_if_parent_exited(node)  # the parent may have exited before that took effect


def _exit_when_orphaned(node: int) -> None:
    while os.getppid() == node:
        time.sleep(POLL_SECONDS)
    os._exit(0)


def _raise_if_parent_exited(node: int) -> None:
    if os.getppid() != node:
        raise ParentExited


def _abort_child_on_low_memory(abort: Callable[[], None]) -> None:
    """Abort this forked child when free memory runs low, because other processes may grow after the fork."""

    def watch() -> None:
        while (left := headroom()) >= 0:
            time.sleep(min(max(left / MAX_PAGE_COPY_RATE, POLL_SECONDS), 1.0))
        abort()

    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    with contextlib.suppress(RuntimeError):  # no thread can be started
        threading.Thread(target=watch, name=_WATCHER, daemon=True).start()


def _close_descriptors_except(keep: set[int]) -> None:
    """Close every descriptor, such as sockets and database files, except ``keep`` and the standard streams."""
    highest = max(map(int, os.listdir("/dev/fd")))
    for below, above in itertools.pairwise([2, *sorted(keep), highest + 1]):
        os.closerange(max(below + 1, 3), above)


@contextlib.contextmanager
def machine_wide_lock(check: Callable[[], None]) -> Iterator[None]:
    """Wait until no other child is working on this machine, to leave CPU and memory for commits.

    ``check`` is called while waiting, and may raise.
    """
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError, RuntimeError):  # correctness does not depend on this lock
            lock = os.open(tempfile.gettempdir(), os.O_RDONLY)  # a path that every child shares
            held.callback(os.close, lock)
            deadline = time.monotonic() + MAX_LOCK_WAIT_SECONDS
            while time.monotonic() < deadline:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(POLL_SECONDS)
                check()
            done = threading.Event()
            args = lock, threading.get_native_id(), done
            watcher = threading.Thread(target=_unlock_if_hung, args=args, name=_WATCHER, daemon=True)
            watcher.start()
            held.callback(watcher.join)
            held.callback(done.set)
        yield


def _unlock_if_hung(lock: int, holder: int, done: threading.Event) -> None:
    before = ""
    while not done.wait(STALL_SECONDS):
        mark = sleep_mark(holder)
        if mark and mark == before:
            fcntl.flock(lock, fcntl.LOCK_UN)
        before = mark
