"""Track the user code that runs beside a node's event loop, so that the process is not forked in the middle of it.

A forked child has only the thread that forked. Whatever another thread was building stays half built in the child, and
its locks stay held.
"""

import threading

_running_calls: set[UserCall] = set()


class UserCall:
    """A call into user code, which counts as running from its creation until `finish` or the end of its block."""

    def __init__(self) -> None:
        self._finished = threading.Event()
        _running_calls.add(self)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.finish()

    def finish(self) -> None:
        """Record that the call has returned. This is idempotent."""
        self._finished.set()
        _running_calls.discard(self)

    def has_ended(self) -> bool:
        return self._finished.is_set()

    def join(self, seconds: float | None = None) -> None:
        if not self.has_ended():
            self._finished.wait(seconds)


def is_user_code_running() -> bool:
    return bool(_running_calls)
