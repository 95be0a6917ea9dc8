"""The client's own thread."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue

from rayraft.client.gathering import FOREVER


class ClientThread:
    """A thread that calls ``look`` when that is due, and whenever somebody calls `wake`.

    ``look`` returns when it is due again, or None to end the thread.
    """

    def __init__(self, look: Callable[[], float | None]) -> None:
        self._look = look
        self._wakes: SimpleQueue[None] = SimpleQueue()  # the garbage collector may call `wake` at any moment
        self.wake: Callable[[], None] = partial(self._wakes.put, None)
        self._starting = threading.Lock()
        self.thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread, unless it was started. After an error (RuntimeError) or Ctrl-C this can be tried again."""
        with self._starting:
            if self.thread is None:
                thread = threading.Thread(target=self._run, name="rayraft-client", daemon=True)
                thread.start()
                self.thread = thread

    def _run(self) -> None:
        with self._starting:
            if self.thread is not threading.current_thread():  # `start` was interrupted
                return
        while (due := self._look()) is not None:
            with contextlib.suppress(Empty):
                self._wakes.get(timeout=None if due == FOREVER else max(0.0, due - time.monotonic()))
                while True:
                    self._wakes.get_nowait()
