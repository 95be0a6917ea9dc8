"""In-flight remote calls, whose replies are handled by the waiting thread or by a Ray thread.

A thread that waits inside Ray gets the reply 0.1 ms sooner than one that a Ray thread wakes, which is a tenth of the
call's latency. Calls through Ray Client use `RayClientConnection.call` instead.
"""

from collections.abc import Callable
from typing import Any

import ray
from ray.exceptions import GetTimeoutError

type OnReply = Callable[[Any], None]  # receives the reply or the error

# After this long, a Ray thread takes over, because a thread that is blocked in Ray cannot react to anything else.
MAX_BLOCKING_WAIT_SECONDS = 0.02


class PendingCall:
    """One remote call. ``on_end`` receives the reply exactly once, after `wait` or `detach` is called."""

    __slots__ = ("_object_ref", "_on_end")

    def __init__(self, reference: Any, on_end: OnReply) -> None:
        self._object_ref = reference
        self._on_end = on_end

    def detach(self) -> None:
        """Handle the reply on a Ray thread when it arrives."""
        on_end = self._on_end
        try:
            future = self._object_ref.future()
        except Exception as error:  # Ray is shutting down
            on_end(error)
            return
        future.add_done_callback(lambda ended: on_end(_result_or_exception(ended)))

    def wait(self, timeout_s: float = MAX_BLOCKING_WAIT_SECONDS) -> None:
        """Handle the reply on this thread if it arrives within ``timeout_s`` and `MAX_BLOCKING_WAIT_SECONDS`, or
        else `detach`.
        """
        if not ray.is_initialized():  # waiting would silently start a new Ray cluster
            self._on_end(ConnectionError("Ray was shut down in this process"))
            return
        try:
            answer = ray.get(self._object_ref, timeout=min(timeout_s, MAX_BLOCKING_WAIT_SECONDS))
        except GetTimeoutError:
            self.detach()
            return
        except Exception as error:
            answer = error
        except BaseException:  # Ctrl-C; another thread may also be waiting for the reply
            self.detach()
            raise
        self._on_end(answer)


def _result_or_exception(future: Any) -> Any:
    return future.exception() or future.result()
