"""Reading the whole state without a fork: a thread reads it while the node applies nothing.

This needs no second copy of the state. The node still sends heartbeats, votes and stores entries, so a leader keeps
its term and a follower still counts for the majority.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from rayraft.raft.quorum import UNBOUNDED
from rayraft.raft.raft import Raft
from rayraft.replica.forked import CopyFailed


class Reader:
    """A thread that reads the state, with the interface of a forked `Copy`. Pass it to `ApplyPause.during` at once."""

    def __init__(self, work: Callable[[], bytes]) -> None:
        self._outcome: bytes | str | None = None  # the result, or why there is none
        self._thread = threading.Thread(target=self._run, args=(work,), name="rayraft-reader", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            self._outcome = f"no thread could be started: {error}"

    def _run(self, work: Callable[[], bytes]) -> None:
        try:
            self._outcome = work()
        except BaseException as error:  # a user's __getstate__ may raise anything
            self._outcome = f"{type(error).__name__}: {error}"

    def has_ended(self) -> bool:
        return self._outcome is not None

    def result(self) -> bytes | None:
        """Return what the work returned, or None while it goes on. Raise CopyFailed."""
        if isinstance(outcome := self._outcome, str):
            raise CopyFailed(outcome)
        return outcome

    def join(self, seconds: float | None = None) -> None:
        if not self.has_ended():
            self._thread.join(seconds)

    def wait(self, seconds: float) -> bytes:
        """Wait for the result. Raise CopyFailed, also if it takes longer than ``seconds``."""
        self.join(seconds)
        if (result := self.result()) is None:
            raise CopyFailed(f"it was not done within {seconds} s")
        return result


class ApplyPause:
    """Keeps one node's state unchanged while there are ``readers``.

    1. No entry is applied, and no query runs: a query may fill a cache or a defaultdict.
    2. Whatever replaces the state calls `wait` first.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.readers: list[Reader] = []
        self.limit = UNBOUNDED  # the last entry that may be applied
        self.count = 0  # pauses so far

    def during(self, reader: Reader | None, index: int) -> None:
        """Keep the state as it is after entry ``index`` until ``reader``, if there is one, has ended."""
        if reader is not None:
            self.readers.append(reader)
            self.limit = self._raft.apply_limit = index
            self.count += 1

    def end_if_done(self, apply_limit: int) -> bool:
        """Resume applying entries, up to ``apply_limit``, if all readers have finished. Return whether they have."""
        self.readers = [reader for reader in self.readers if not reader.has_ended()]
        if self.readers:
            return False
        self.limit, self._raft.apply_limit = UNBOUNDED, apply_limit
        return True

    def wait(self) -> None:
        """Block until the readers have ended. The end of the turn resumes."""
        for reader in self.readers:
            reader.join()
