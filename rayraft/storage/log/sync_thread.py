"""A thread that runs a log's syncs, so that the event loop does not wait for the disk."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from queue import SimpleQueue


class SyncThread:
    """Runs one ``sync`` at a time and then calls ``on_done``. The thread starts on first use.

    Each `start` must be followed by one `wait`.
    """

    def __init__(self, sync: Callable[[], None], on_done: Callable[[], None]) -> None:
        self._sync, self._on_done = sync, on_done
        self._requests: SimpleQueue[bool] = SimpleQueue()  # False ends the thread
        self._started: SimpleQueue[None] = SimpleQueue()
        self._outcomes: SimpleQueue[float | BaseException] = SimpleQueue()
        self._has_thread = False

    def start(self) -> None:
        if not self._has_thread:
            try:
                threading.Thread(target=self._main, name="rayraft-sync", daemon=True).start()
            except RuntimeError:  # the thread cannot start; the next call retries
                self._run()
                return
            self._has_thread = True
        self._requests.put(True)
        self._started.get()  # hands over the GIL, or a busy caller would delay the sync by a switch interval

    @property
    def is_done(self) -> bool:
        return not self._outcomes.empty()

    def wait(self) -> float:
        """Wait for the sync. Return its duration in seconds, or raise its exception."""
        outcome = self._outcomes.get()
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def close(self) -> None:
        self._requests.put(False)

    def _main(self) -> None:
        while self._requests.get():
            self._started.put(None)
            self._run()

    def _run(self) -> None:
        begin = time.perf_counter()
        try:
            self._sync()
        except BaseException as error:  # a panic in rocksdict is not an Exception
            self._outcomes.put(error)
        else:
            self._outcomes.put(time.perf_counter() - begin)
        self._on_done()
