"""Reading the whole state without a fork: the node thread reads it, and applies no entries meanwhile.

This needs no second copy of the state. A standby thread still sends heartbeats, votes and stores entries, so a leader
keeps its term and a follower still counts toward the quorum.
"""

import os
import threading
from collections import deque
from collections.abc import Callable

from rayraft.errors import QueryAborted
from rayraft.machine.user_code import UserCall
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.raft import Raft
from rayraft.replica.memory.forked import ChildFailed
from rayraft.replica.queries.standby_thread import Standby, TakeOver, on_node_thread

MAX_QUERY_PAUSE_SECONDS = 10.0  # how long a query may run in the node's own process, after which the process exits
TAKEOVER_SECONDS = 0.01  # a shorter read needs no standby thread


def endless_query_error() -> QueryAborted:
    return QueryAborted(
        f"a query has run in the node's process for more than {MAX_QUERY_PAUSE_SECONDS:g} s. It cannot be stopped "
        "safely, so the node restarts. Make the query faster, or split it into several calls"
    )


class StateReaderThread:
    """Work in this process, with the interface of a `ForkedChild`. It runs once, on a new thread or the node's."""

    def __init__(self, work: Callable[[], bytes], pause: Pause = lambda _: None, *, lacks_memory: bool = False) -> None:
        """``pause`` may reserve the work for the node thread. ``lacks_memory`` is whether that prevented a fork."""
        self.lacks_memory = lacks_memory
        self.pid = os.getpid()
        self.is_reserved = False
        self._work: Callable[[], bytes] | None = work
        self._running = threading.Lock()
        self._outcome: bytes | str | None = None  # the result, or an error message
        pause(self)
        if not self.is_reserved:
            try:
                threading.Thread(target=self.join, name="rayraft-reader", daemon=True).start()
            except RuntimeError as error:
                self._work = None
                self._outcome = f"no thread could be started: {error}"

    def has_ended(self) -> bool:
        return self._outcome is not None

    def result(self) -> bytes | None:
        """Return the result, or None while the thread is running. Raise ChildFailed if it failed."""
        if isinstance(outcome := self._outcome, str):
            raise ChildFailed(outcome)
        return outcome

    def join(self) -> None:
        """Wait for the work, or do it now if no thread has begun it."""
        with self._running:
            work, self._work = self._work, None
            if work is None:
                return
            try:
                self._outcome = work()
            except BaseException as error:  # a user's __getstate__ may raise anything
                self._outcome = f"{type(error).__name__}: {error}"


class Unfinished:
    """Stands for a reader for as long as ``is_running`` says so. It reads nothing, so nobody has to wait for it."""

    def __init__(self, is_running: Callable[[], bool]) -> None:
        self._is_running = is_running

    def has_ended(self) -> bool:
        return not self._is_running()

    def join(self) -> None:
        pass


Reader = StateReaderThread | UserCall | Unfinished
Pause = Callable[[StateReaderThread], None]  # keeps the state unchanged until the thread has ended


class ApplyPause:
    """Keeps a node's state unchanged while any ``readers`` are running.

    1. No entry is applied and no query runs, because even a query may fill a cache or a defaultdict.
    2. Any code that replaces the state calls `wait` first.
    3. The pause lasts at least as long as ``query`` is set, even if the query has just ended.
    4. Readers of the object run on the node thread, and the pause lasts until that thread is back in the event loop.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.readers: list[Reader] = []
        self.query: UserCall | None = None  # the query that is running beside the event loop; set by `QueryRunner`
        self.is_query_limited = True  # whether `MAX_QUERY_PAUSE_SECONDS` applies to it
        self.last_applicable_index = UNBOUNDED_INDEX  # the last index that may be applied
        self.pause_count = 0  # number of pauses so far for snapshots, digests and backups
        self.has_paused_for_memory = False  # whether one of them replaced a fork that memory was too short for
        self.run_event_loop: TakeOver | None = None  # without one, each reader gets a thread
        self.waiting_readers: deque[StateReaderThread] = deque()
        self.is_node_thread_reading = False
        self._standby = Standby(TAKEOVER_SECONDS)

    def at(self, index: int, *, is_query: bool = False) -> Pause:
        def pause(reader: StateReaderThread) -> None:
            self.pause_for_reader(reader, index, is_query=is_query)
            self.has_paused_for_memory |= reader.lacks_memory
            if self.run_event_loop is not None:
                reader.is_reserved = True
                self.waiting_readers.append(reader)

        return pause

    def run_next_reader(self) -> None:
        """Call this on the node thread, between turns."""
        assert self.run_event_loop is not None
        self.is_node_thread_reading = True
        self._standby.run(self.run_event_loop, self.waiting_readers.popleft().join)
        self.is_node_thread_reading = False

    def pause_for_reader(self, reader: Reader, index: int, *, is_query: bool = False) -> None:
        """Hold the state at entry ``index`` until ``reader`` has finished."""
        self.readers.append(reader)
        self.last_applicable_index = self._raft.apply_limit = index
        self.pause_count += not is_query

    def resume_if_readers_done(self, apply_limit: int) -> bool:
        """Resume applying entries, up to ``apply_limit``, if all readers have finished. Return whether they have."""
        if self.query is not None or self.is_node_thread_reading:
            return False
        self.readers = [reader for reader in self.readers if not reader.has_ended()]
        if self.readers:
            return False
        self.last_applicable_index, self._raft.apply_limit = UNBOUNDED_INDEX, apply_limit
        return True

    def wait(self) -> None:
        """Block until all readers have finished. Applying resumes at the end of the turn.

        Raise QueryAborted if a query does not end. The process must then exit.
        """
        if self.query is not None and self.is_query_limited:
            self.query.join(MAX_QUERY_PAUSE_SECONDS)
            if not self.query.has_ended():
                raise endless_query_error()
        for reader in self.readers:
            on_node_thread(reader.join)
