"""Reading the whole state in the background, for snapshots, backups, digests and queries."""

import errno
import time
from collections.abc import Callable

from rayraft.machine.user_code import is_user_code_running
from rayraft.replica.memory.forked import (
    MAX_LOCK_WAIT_SECONDS,
    ChildFailed,
    ForkedChild,
    ForkUnsuitable,
    OutOfHeadroom,
    fork,
    stop_forking,
    survives_fork,
)
from rayraft.replica.memory.headroom import has_memory_to_fork, headroom, state_bytes
from rayraft.replica.memory.pausing import Pause, StateReaderThread

HANG_TIMEOUT_SECONDS = 300.0  # in addition to the wait for other children on the machine
BYTES_PER_TIMEOUT = 512 << 20  # work that reports no progress gets one more timeout for this much state
URGENT_COPIES = 4  # of the state that must fit in memory for a child not to wait, because its neighbors fork too

Work = Callable[[], bytes]


class StateReader:
    """Runs one piece of work at a time, on the state as it was at the start. New work cancels the current one.

    1. The work runs in a forked child. If that is unsafe, memory is short or the fork fails, it runs in this process
       while the node pauses (`rayraft.replica.memory.pausing`).
    2. After `ForkUnsuitable`, the caller starts the work again, and it does not fork. After `ChildLost`, none does.
    3. Work that hangs fails. A child is killed. A thread cannot be, so the pause lasts until it returns.
    4. Urgent work does not wait for the other children on the machine, unless memory is tight.
    """

    def __init__(
        self,
        timeout: float = HANG_TIMEOUT_SECONDS,
        extra_bytes: Callable[[], int] = lambda: 0,
        is_urgent: Callable[[], bool] = lambda: False,
    ) -> None:
        """``extra_bytes`` estimates what a child allocates besides its copy of the state."""
        self._is_urgent = is_urgent
        self._extra_bytes = extra_bytes
        self._time_limit = MAX_LOCK_WAIT_SECONDS + timeout
        self.busy = False  # until `poll` reports the outcome; not a property, because every turn reads it
        self.worker: ForkedChild | StateReaderThread | None = None
        self.skips_next_fork = False  # invariant 2
        self._last_fork_failed = False
        self._has_run_out_of_memory = False  # in the last fork or child
        self._last_thread: StateReaderThread | None = None  # it may outlive its work; see `join`
        self._progress: int | None = None  # the last value given to `poll`
        self._progressed_at = 0.0  # when that changed, or the work started

    def would_pause(self) -> bool:
        """Return whether work that started now would probably pause the node."""
        return self._last_fork_failed or not self._may_fork()

    def _may_fork(self) -> bool:
        return not self.skips_next_fork and survives_fork() and has_memory_to_fork(self._extra_bytes())

    def has_headroom(self, copies: int, extra: int) -> bool:
        """Return whether ``copies`` more copies of the state, plus ``extra`` bytes, fit in memory."""
        return copies * state_bytes() + extra <= headroom()

    def may_go_first(self) -> bool:
        """Return whether work that started now need not wait for the other children on the machine (invariant 4)."""
        return self._is_urgent() and self.has_headroom(URGENT_COPIES, URGENT_COPIES * self._extra_bytes())

    def start(self, work: Work, pause: Pause | None, *, in_thread: Work | None = None) -> None:
        """Start ``work``, or ``in_thread`` if there is no child. Without ``pause``, only a child may run it."""
        has_forked = self.try_fork(work, background=not self.may_go_first())
        if not has_forked and pause is not None:
            self.start_thread(in_thread or work, pause, lacks_memory=self._lacks_memory())

    def _lacks_memory(self) -> bool:
        return survives_fork() and (self._has_run_out_of_memory or not has_memory_to_fork(self._extra_bytes()))

    def try_fork(self, work: Work, *, keep: int | None = None, background: bool = True, may_exit: bool = False) -> bool:
        """Start ``work`` in a child, and return whether that was possible. See `fork` for the options."""
        self.cancel()
        if is_user_code_running() or not self._may_fork():
            return False
        try:
            self._watch(fork(work, keep=keep, background=background, may_exit=may_exit))
        except OSError as error:
            self._has_run_out_of_memory = error.errno == errno.ENOMEM
        self._last_fork_failed = not self.busy  # `_watch` has set ``busy`` if there is a child
        return self.busy

    def start_thread(self, work: Work, pause: Pause, *, lacks_memory: bool = False) -> None:
        """Start ``work`` in this process, and pause the node so that the state does not change meanwhile."""
        self.cancel()
        self._last_thread = StateReaderThread(work, pause, lacks_memory=lacks_memory)
        self.skips_next_fork = False  # this work is the one that does not fork (invariant 2)
        self._watch(self._last_thread)

    def _watch(self, worker: ForkedChild | StateReaderThread) -> None:
        self.busy = True
        self.worker = worker
        self._has_run_out_of_memory = False
        self._progress = None
        self._progressed_at = time.monotonic()

    def poll(self, progress: int | None = None) -> bytes | None:
        """Return the result once, and otherwise None. Raise ChildFailed if the work failed or hung.

        Each change of ``progress`` restarts the timeout.
        """
        if self.worker is None:
            return None
        try:
            result = self.worker.result()
            if result is None:
                if isinstance(self.worker, ForkedChild):
                    self.worker.raise_if_deadlocked()
                self._raise_if_hung(progress)
                return None
        except ChildFailed as error:
            self.skips_next_fork = isinstance(error, ForkUnsuitable)
            self._has_run_out_of_memory = isinstance(error, OutOfHeadroom)
            self.cancel()
            raise
        self.cancel()  # the work is done, so this only releases its worker
        return result

    def _raise_if_hung(self, progress: int | None) -> None:
        """Raise ChildFailed if ``progress`` has stayed the same for too long. It is None if the work reports none."""
        if progress != self._progress:
            self._progress = progress
            self._progressed_at = time.monotonic()
            return
        seconds = time.monotonic() - self._progressed_at
        if seconds <= self._time_limit:
            return
        if progress is None:  # the work may only be slow, so a larger state gets longer
            timeouts = 1 + state_bytes() // BYTES_PER_TIMEOUT
            if seconds <= timeouts * self._time_limit:
                return
        reason = f"it hung for {seconds:.0f} s"
        raise stop_forking(reason) if isinstance(self.worker, ForkedChild) else ChildFailed(reason)

    def cancel(self) -> None:
        """Kill the child, or abandon the thread."""
        worker = self.worker
        self.worker = None
        self.busy = False
        if isinstance(worker, ForkedChild):
            worker.kill()

    def join(self) -> None:
        """Wait until the last thread has returned, even if it was abandoned."""
        if self._last_thread is not None:
            self._last_thread.join()

    def check(self) -> None:
        assert self.busy == (self.worker is not None), "1: the work has a child or a thread"
        assert not (self.skips_next_fork and isinstance(self.worker, ForkedChild)), "2: it does not fork"


class InlineReader:
    """A `StateReader` that works synchronously, so it is deterministic. It suits the simulator and small states."""

    def __init__(self) -> None:
        self.busy = False
        self._result = b""

    def would_pause(self) -> bool:
        return False

    def has_headroom(self, copies: int, extra: int) -> bool:
        return True

    def start(self, work: Work, pause: Pause | None) -> None:
        self._result = work()
        self.busy = True

    def poll(self) -> bytes | None:
        if not self.busy:
            return None
        self.busy = False
        return self._result

    def cancel(self) -> None:
        self.busy = False
