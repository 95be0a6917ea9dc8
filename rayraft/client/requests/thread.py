"""The client's background thread, which retries requests and runs callbacks."""

import contextlib
import logging
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf

from rayraft.util.per_process import current_process

log = logging.getLogger("rayraft")


class ClientThread:
    """Calls ``run_due_work`` without the lock, when woken and at the time that it returns, until it returns None.

    1. No callback runs under ``lock``. Whatever completes a packet or a poll, or notifies another object, goes through
       `call_unlocked`.
    2. Every callback runs, in order. One that arrives after the thread has exited starts another thread.
    """

    def __init__(
        self, lock: threading.RLock, run_due_work: Callable[[], float | None], after_callback: Callable[[], None]
    ) -> None:
        self.lock, self._run_due_work, self._after_callback = lock, run_due_work, after_callback
        self._process = current_process()
        self.started: threading.Thread | None = None
        self._has_exited = False
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()  # gevent may replace the class
        self.wake: Callable[[], None] = partial(self._wakeups.put, None)  # reentrant, for the garbage collector
        self.next_wakeup_at = inf  # when the thread next runs without `wake`
        self._callbacks: deque[Callable[[], object]] = deque()

    def check_invariants(self) -> None:
        assert not self._callbacks or (self.started is not None and not self._has_exited), "2: a callback is stranded"

    def start(self) -> None:
        """Start the thread if it is not running. Hold the lock. This can be retried after a RuntimeError or Ctrl-C."""
        if self.started is None or self._has_exited:
            thread = threading.Thread(target=self._run, name="rayraft-client", daemon=True)
            thread.start()
            self.started, self._has_exited = thread, False

    def wake_by(self, due: float) -> None:
        """Make sure that the thread runs at ``due`` (`time.monotonic`) at the latest. Hold the lock."""
        if due < self.next_wakeup_at:
            self.wake()  # first, because Ctrl-C may follow
            self.next_wakeup_at = due

    def call_unlocked(self, callback: Callable[..., object], *args: object) -> None:
        """Call ``callback`` now or, if this thread holds the lock, soon on the client thread."""
        if not self.lock._is_owned():  # type: ignore[attr-defined]
            callback(*args)
            return
        self._callbacks.append(partial(callback, *args))
        self.wake()
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self.start()

    def _run(self) -> None:
        with self.lock:
            if self.started is not threading.current_thread():  # `start` was interrupted
                return
        while self._process.flag[0] and (due := self._run_due_work()) is not None:
            with contextlib.suppress(queue.Empty):
                self._wakeups.get(timeout=None if due == inf else max(0.0, due - time.monotonic()))
                while True:
                    self._wakeups.get_nowait()
            self._run_callbacks()
        self._process.park_if_inherited()
        while True:
            self._run_callbacks()
            with self.lock:
                if not self._callbacks:
                    self._has_exited = True
                    return

    def _run_callbacks(self) -> None:
        while self._callbacks and self._process.flag[0]:
            try:
                self._callbacks.popleft()()
            except Exception:  # other calls depend on this thread
                log.exception("a callback of the client failed")
            self._after_callback()
