"""Log the errors of ``.remote`` calls that nobody retrieves, as Ray and asyncio do."""

import _thread
import logging
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection
from contextlib import suppress

from rayraft.client.process.process_exit import ExitStage, call_at_exit
from rayraft.machine.calls import BROADCAST_CALL, ENVELOPES, Raised, decode_msgpack_call
from rayraft.machine.pickling.portable import first_string
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.machine.streamed_queries import from_streamed, is_streamed
from rayraft.util.locks import new_lock
from rayraft.util.per_process import PerProcess, current_process

log = logging.getLogger("rayraft")
WINDOW_SECONDS = 10.0
ERRORS_PER_WINDOW = 3  # for each method; further errors are only counted
POLL_SECONDS = 0.1
FLUSH_WAIT_SECONDS = 2.0  # for a log handler that blocks in another thread

# Returns the call at a position, encoded or by name, and its outcome.
type Lookup = Callable[[int], tuple[bytes | str, object]]


class ErrorTracker:
    """Calls that may have failed. Only their results refer to it, so its finalizer runs when the last is dropped."""

    __slots__ = ("__weakref__", "_log", "_lookup", "positions", "retrieved")

    def __init__(self, positions: Collection[int], retrieved: set[int], lookup: Lookup) -> None:
        self.positions, self.retrieved, self._lookup, self._log = positions, retrieved, lookup, _error_log()
        self._log.trackers.add(weakref.ref(self, self._log.trackers.discard))

    def hand_over(self) -> bool:
        """Queue the unretrieved calls for the log, once. Return whether there are any."""
        positions, self.positions = [each for each in self.positions if each not in self.retrieved], ()
        if positions:
            self._log.queue.append((positions, self._lookup))
        return bool(positions)

    def __del__(self) -> None:
        try:
            if self.hand_over() and self._log.process.is_current:  # inherited calls are the parent's
                self._log.wake()
        except Exception:  # the interpreter is shutting down
            pass


class ErrorLog:
    """Logs from its own thread, because a finalizer can run under any lock, and unpickling runs the user's code."""

    def __init__(self) -> None:
        self.trackers: set[weakref.ref[ErrorTracker]] = set()
        self.queue: deque[tuple[list[int], Lookup]] = deque()
        self._counts = Counter[str]()  # errors by method in the current window
        self._writing = new_lock()
        self._running = new_lock()  # held while the thread exists
        self.process = current_process()
        call_at_exit(ExitStage.LOG_DROPPED_ERRORS, lambda _: self._write(ends_window=False))
        call_at_exit(ExitStage.LOG_KEPT_ERRORS, lambda _: report_unretrieved())

    def wake(self) -> None:
        if self._running.acquire(blocking=False):
            thread = threading.Thread(target=self._run, name="rayraft-errors", daemon=True)
            _thread.start_new_thread(thread.start, ())  # `start` blocks, which a finalizer must not

    def _run(self) -> None:
        try:
            end = time.monotonic() + WINDOW_SECONDS
            while (self.queue or self._counts) and time.monotonic() < end:
                self._write(ends_window=False)
                time.sleep(POLL_SECONDS)
            self._write(ends_window=True)
        finally:
            self._running.release()
        if self.queue:
            self.wake()

    def flush(self) -> None:
        for reference in self.trackers.copy():
            if (tracker := reference()) is not None:
                tracker.hand_over()
        self._write(ends_window=True)

    def _write(self, *, ends_window: bool) -> None:
        if not self._writing.acquire(timeout=FLUSH_WAIT_SECONDS):
            return
        try:
            for _ in range(len(self.queue)):
                positions, lookup = self.queue.popleft()
                for position in positions:
                    with suppress(Exception):  # one unprintable error must not hide the others
                        self._write_error(*lookup(position))
            while ends_window and self._counts:
                method, count = self._counts.popitem()
                if count > ERRORS_PER_WINDOW:
                    log.error("unretrieved errors of %s() that were not logged: %d", method, count - ERRORS_PER_WINDOW)
        finally:
            self._writing.release()

    def _write_error(self, call: bytes | str, outcome: object) -> None:
        if not isinstance(outcome, Raised | BaseException):
            return
        method = call if isinstance(call, str) else _method_name(call)
        self._counts[method] += 1
        if self._counts[method] <= ERRORS_PER_WINDOW:
            error, frames = (outcome.error(), outcome.frames) if isinstance(outcome, Raised) else (outcome, "")
            text = f"{type(error).__name__}: {error}"
            if isinstance(error, Elsewhere):
                text = "a shard refused the call because keys were moving. Wait for its result to learn the outcome"
            log.error("the error of %s() was never retrieved: %s%s", method, text, frames and f"\n{frames}")


_error_log = PerProcess(ErrorLog)


def report_unretrieved() -> None:
    """Log all unretrieved errors now, even if their results are still referenced. Call this when the process exits."""
    _error_log().flush()


def _method_name(call: bytes) -> str:
    item = decode_msgpack_call(from_streamed(call) if is_streamed(call) else call)
    if type(item) is bytes:
        return first_string(item)
    return _method_name(item[-1]) if item[0] in (*ENVELOPES, BROADCAST_CALL) else str(item[0])
