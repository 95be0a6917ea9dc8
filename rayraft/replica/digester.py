"""Computing the digest of a state in a forked copy of the process, while commits go on."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from rayraft.replica.forked import Copy, CopyFailed, fork
from rayraft.replica.hugepages import LargePages


class Digester:
    """Computes one digest at a time; a new one takes the place of one that is under way.

    This one computes at once, and so always gives the same run: for the simulator and for small states.
    """

    def __init__(self) -> None:
        self.busy = False  # from `begin` until `poll` has returned the result
        self._index = 0
        self._digest = b""

    def prepare(self) -> bool:
        """Prepare the process, so that `begin` takes little time; return whether that is done, else call it again."""
        return True

    def begin(self, index: int, digest: Callable[[], bytes]) -> None:
        """Start on the digest of the state as it is now, after entry ``index``."""
        self.busy, self._index, self._digest = True, index, digest()

    def poll(self) -> tuple[int, bytes] | None:
        """Return (index, digest) if one has ended since the last call; the digest is empty if it failed."""
        if not self.busy:
            return None
        self.close()
        return self._index, self._digest

    def close(self) -> None:
        """Give up the digest that is under way."""
        self.busy = False


class ForkDigester(Digester):
    """Computes in a child process that shares the memory copy-on-write, so that the parent stops only for the fork.

    A child that does not end within ``timeout`` seconds (a lock was held at the moment of the fork) is killed, and
    there is no digest of that index. Nor is there one if no child can be started.
    """

    def __init__(self, *, timeout: float = 300.0) -> None:
        super().__init__()
        self._timeout = timeout
        self._child: Copy | None = None
        self._deadline = 0.0
        self._pages = LargePages()

    def prepare(self) -> bool:
        return self._pages.prepare()

    def begin(self, index: int, digest: Callable[[], bytes]) -> None:
        self.close()
        self.busy, self._index, self._digest = True, index, b""
        with suppress(OSError):
            self._child = fork(digest)
        self._deadline = time.monotonic() + self._timeout

    def poll(self) -> tuple[int, bytes] | None:
        if self._child is not None:
            with suppress(CopyFailed):
                digest = self._child.result()
                if digest is None and time.monotonic() < self._deadline:
                    return None
                self._digest = digest or b""
        return super().poll()

    def close(self) -> None:
        super().close()
        if self._child is not None:
            self._child.end()
            self._child = None
