"""Forked copies of a node's process, made so that they disturb neither the node nor its neighbours.

1. A copy ends with its node, whatever it is doing, even if it hangs on a lock that was held at the moment of the fork.
2. It holds nothing that was open in the node. Otherwise the node's connections would stay open after its end, and the
   other nodes and Ray would take it for a node that is slow to answer.
3. In the background it gets the processor last, and one such copy on a machine works at a time.
4. Its result and its failures come through its pipe, never from its exit status. If SIGCHLD is ignored, which Ray may
   leave so, the kernel reaps the copy, and its process id may already belong to another process.
5. It gives up before its pages exhaust the memory, and is the OOM killer's first choice if that comes too late.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import gc
import itertools
import os
import select
import signal
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from rayraft.replica.headroom import headroom, heap_bytes

NICENESS = 5  # added to the parent's: a third of its share if both want a processor, so that the copy ends in time
LONGEST_WAIT = 60.0  # s that a copy waits for others on the machine; one that hangs must not stop the rest
POLL_EVERY = 0.02  # s
COPY_RATE = 4 << 30  # bytes per second at which the headroom may shrink between two checks
MAX_RESULT: Final = 4095  # bytes; a pipe takes them and `_DONE` at once, without a reader

_DONE: Final = b"+"  # precedes the result; any other byte precedes the reason of a failure
_FAILED: Final = b"-"
_NO_HEADROOM: Final = b"m"
_copies: set[Copy] = set()  # copies of this process that may not have ended yet
_made = 0
_SET_PARENT_DEATH_SIGNAL = 1  # Linux: PR_SET_PDEATHSIG
_prctl = getattr(ctypes.CDLL(None), "prctl", None)  # looked up here: a copy must not wait for the loader's lock


class Orphaned(Exception):
    """The node has ended, so nobody needs the copy's work."""


class CopyFailed(Exception):
    """A copy has ended without a result."""


class OutOfHeadroom(CopyFailed):
    """A copy has given up because memory ran low. The work may still fit without a fork."""


class Copy:
    """A copy of this process that works, or has ended."""

    def __init__(self, pid: int, pipe: int) -> None:
        self.pid = pid
        self.pipe = pipe  # where the result comes out
        self._reaped = False  # by `waitpid`, after which the pid may stand for another process
        self._handle: int | None = None  # unlike the pid, it never stands for another process
        with contextlib.suppress(AttributeError, OSError):  # not on every system
            self._handle = os.pidfd_open(pid)
            weakref.finalize(self, os.close, self._handle)

    def result(self) -> bytes | None:
        """Return what the copy's work returned, or None while it goes on. Raise CopyFailed."""
        ended = self.has_ended()  # checked before reading: then the whole result is in the pipe
        try:
            said = os.read(self.pipe, len(_DONE) + MAX_RESULT)
        except BlockingIOError:
            if not ended:
                return None
            said = b""  # another process has inherited the pipe
        if said[:1] == _NO_HEADROOM:
            raise OutOfHeadroom("memory ran low, so its forked process gave up")
        if said[:1] != _DONE:
            raise CopyFailed(said[1:].decode(errors="replace") or "its process ended without a word: was it killed?")
        return said[1:]

    def wait(self, seconds: float) -> bytes:
        """Wait for the result and end the copy. Raise CopyFailed, also if it takes longer than ``seconds``."""
        said = select.poll()
        said.register(self.pipe, select.POLLIN)
        try:
            said.poll(seconds * 1000)
            result = self.result()
        finally:
            self.end()
        if result is None:
            raise CopyFailed(f"its process was not done within {seconds} s")
        return result

    def has_ended(self) -> bool:
        try:
            return self._wait(block=False)
        except ChildProcessError:  # it was reaped too
            return True

    def end(self) -> None:
        """Kill the copy, unless it has ended.

        A thread waits for its end, because the kernel takes 0.1 s to free what a large copy has written.
        """
        os.close(self.pipe)
        with contextlib.suppress(ProcessLookupError):
            if self._handle is not None:
                signal.pidfd_send_signal(self._handle, signal.SIGKILL)
            elif not self.has_ended():
                os.kill(self.pid, signal.SIGKILL)
        with contextlib.suppress(RuntimeError):  # no thread can be started: the copy stays as a zombie
            threading.Thread(target=self._reap, name="rayraft-reap", daemon=True).start()

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):  # the kernel has reaped it
            self._wait(block=True)
        _copies.discard(self)

    def _wait(self, *, block: bool) -> bool:
        """Return whether the copy has ended. Only ``block`` reaps it, where the system allows that."""
        if not hasattr(os, "waitid"):  # macOS
            if not self._reaped and os.waitpid(self.pid, 0 if block else os.WNOHANG)[0]:
                self._reaped = True
            return self._reaped
        options = os.WEXITED if block else os.WEXITED | os.WNOHANG | os.WNOWAIT
        if self._handle is not None:
            return os.waitid(os.P_PIDFD, self._handle, options) is not None
        return os.waitid(os.P_PID, self.pid, options) is not None


def fork_fits(extra: int = 0) -> bool:
    """Return whether there is headroom for a copy that allocates ``extra`` bytes.

    Reading a Python object writes its reference count, so a pass over the state may duplicate every page.
    """
    return heap_bytes() + extra <= headroom()


def fork(work: Callable[[], bytes], *, keep: int | None = None, background: bool = True) -> Copy:
    """Fork a copy of this process that calls ``work``, which returns at most `MAX_RESULT` bytes.

    The copy has the state of this moment, however late it begins (`LONGEST_WAIT`), but none of the open files. It exits
    without any clean-up, and ends when the calling thread does. Raise OSError.

    ``keep`` is a file descriptor that stays open. A copy that a caller waits for is not in the ``background``.
    """
    global _made
    node = os.getpid()
    pipe, pipe_end = os.pipe()
    try:
        pid = os.fork()
    except OSError:
        os.close(pipe)
        os.close(pipe_end)
        raise
    if pid == 0:
        answering = threading.Lock()  # never released: the headroom guard must not append to a result

        def answer(said: bytes) -> None:
            answering.acquire()
            try:
                os.write(pipe_end, said)
            finally:
                os._exit(0)

        try:
            _end_with(node)
            _close_all_but({pipe_end} if keep is None else {pipe_end, keep})
            gc.disable()  # a collection writes to every object that it visits, and so copies shared pages
            os.nice(NICENESS if background else 0)
            _guard_headroom(lambda: answer(_NO_HEADROOM))
            with machine_turn(lambda: _check_parent(node)) if background else contextlib.nullcontext():
                answer(_DONE + work())  # exits while it holds the turn: the next copy needs this one's memory
        except BaseException as error:
            answer(_FAILED + f"{type(error).__name__}: {error}".encode()[:MAX_RESULT])
        finally:
            os._exit(0)
    os.close(pipe_end)
    os.set_blocking(pipe, False)
    copy = Copy(pid, pipe)
    _made += 1
    _copies.add(copy)
    any_copy()  # forgets those that have ended
    return copy


def copies_made() -> int:
    """Return how often this process was copied."""
    return _made


def any_copy() -> bool:
    """Return whether a copy of this process shares its memory now."""
    for copy in list(_copies):
        if copy.has_ended():
            _copies.discard(copy)
    return bool(_copies)


def _end_with(node: int) -> None:
    if _prctl is not None:
        _prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    else:
        threading.Thread(target=_exit_when_orphaned, args=(node,), name="rayraft-orphan", daemon=True).start()
    _check_parent(node)  # it may have ended before that took effect


def _exit_when_orphaned(node: int) -> None:
    while os.getppid() == node:
        time.sleep(POLL_EVERY)
    os._exit(0)


def _check_parent(node: int) -> None:
    if os.getppid() != node:
        raise Orphaned


def _guard_headroom(give_up: Callable[[], None]) -> None:
    """End this copy when the headroom is used up: the node and its neighbours may grow after the fork."""

    def watch() -> None:
        while (left := headroom()) >= 0:
            time.sleep(min(max(left / COPY_RATE, POLL_EVERY), 1.0))
        give_up()

    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    with contextlib.suppress(RuntimeError):  # no thread can be started
        threading.Thread(target=watch, name="rayraft-headroom", daemon=True).start()


def _close_all_but(kept: set[int]) -> None:
    """Close everything but ``kept`` and the standard streams: sockets, and the files of the database."""
    highest = max(map(int, os.listdir("/dev/fd")))
    for below, above in itertools.pairwise([2, *sorted(kept), highest + 1]):
        os.closerange(max(below + 1, 3), above)


@contextlib.contextmanager
def machine_turn(check: Callable[[], None]) -> Iterator[None]:
    """Wait until no other copy works on this machine: many at once leave no processor for commits, and no memory.

    ``check`` is called while waiting, and may raise.
    """
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):  # correctness does not depend on taking turns
            lock = os.open(tempfile.gettempdir(), os.O_RDONLY)  # every copy finds this
            held.callback(os.close, lock)
            deadline = time.monotonic() + LONGEST_WAIT
            while time.monotonic() < deadline:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(POLL_EVERY)
                check()
        yield
