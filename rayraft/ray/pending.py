"""Remote calls under way, and the thread that takes their answers: one that waits for them, or one of Ray's own.

A thread that waits in Ray itself gets the answer 0.1 ms sooner than one that a thread of Ray's wakes: that is a tenth
of a whole call.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, TypeAlias

import ray
from ray.exceptions import GetTimeoutError

from rayraft.ray.context import is_ray_client

OnEnd: TypeAlias = Callable[[Any], None]  # gets the answer or the error

# After so long a thread of Ray's takes the answer: one that waits in Ray learns of nothing else meanwhile.
WAIT_SECONDS = 0.02


class PendingCall:
    """One remote call. ``on_end`` gets its answer once, after `wait` or `detach` was called."""

    __slots__ = ("_on_end", "_reference")

    def __init__(self, reference: Any, on_end: OnEnd) -> None:
        self._reference = reference
        self._on_end = on_end

    def detach(self) -> None:
        """Have the answer taken in a thread of Ray's when it comes."""
        on_end = self._on_end
        try:
            future = self._reference.future()
        except Exception as error:  # Ray is shutting down
            on_end(error)
            return
        if is_ray_client():  # its thread must stay free: ``on_end`` may wait for something that comes through it
            future.add_done_callback(lambda ended: _answers().put((on_end, ended)))
        else:
            future.add_done_callback(lambda ended: on_end(_outcome(ended)))

    def wait(self, timeout_s: float = WAIT_SECONDS) -> None:
        """Take the answer in this thread if it comes within ``timeout_s`` and `WAIT_SECONDS`; else as `detach`."""
        if not ray.is_initialized():  # waiting would quietly start a new Ray cluster
            self._on_end(ConnectionError("Ray was shut down in this process"))
            return
        try:
            answer = ray.get(self._reference, timeout=min(timeout_s, WAIT_SECONDS))
        except GetTimeoutError:
            self.detach()
            return
        except Exception as error:
            answer = error
        except BaseException:  # Ctrl-C: another thread may wait for the answer, too
            self.detach()
            raise
        self._on_end(answer)


@functools.cache
def _answers() -> SimpleQueue[tuple[OnEnd, Any]]:
    """Start a thread that takes answers for Ray Client, and return its queue.

    An executor would refuse those that come while the process ends, which waits for them.
    """
    queue: SimpleQueue[tuple[OnEnd, Any]] = SimpleQueue()

    def run() -> None:
        while True:
            on_end, ended = queue.get()
            on_end(_outcome(ended))

    threading.Thread(target=run, name="rayraft-answers", daemon=True).start()
    return queue


def _outcome(future: Any) -> Any:
    return future.exception() or future.result()
