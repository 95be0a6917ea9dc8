"""Computing the digest of a state in a forked copy of the process, or in a thread if no copy fits."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from rayraft.replica.forked import Copy, CopyFailed, fork, fork_fits
from rayraft.replica.headroom import headroom, state_bytes
from rayraft.replica.hugepages import LargePages
from rayraft.replica.pausing import Reader

QUERIES = 0  # instead of an index: the search for queries that change the state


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

    def pauses(self) -> bool:
        """Return whether a digest that begins now would pause the node."""
        return False

    def has_headroom(self, copies: int, extra: int) -> bool:
        """Return whether so many more copies of the state, and ``extra`` bytes, fit into memory."""
        return True

    def begin(self, index: int, digest: Callable[[], bytes]) -> Reader | None:
        """Start on the digest of the state as it is now, after entry ``index``.

        If this returns a reader, the state must not change until it ends.
        """
        self.busy, self._index, self._digest = True, index, digest()
        return None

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
    there is no digest of that index. Nor is there one if no child can be started, or if it runs out of headroom.

    Without headroom for a child, a thread computes while the node pauses (`rayraft.replica.pausing`).
    """

    def __init__(self, *, timeout: float = 300.0) -> None:
        super().__init__()
        self._timeout = timeout
        self._child: Copy | None = None
        self._reader: Reader | None = None
        self._deadline = 0.0
        self._pages = LargePages()

    def prepare(self) -> bool:
        return self.pauses() or self._pages.prepare()

    def pauses(self) -> bool:
        return not fork_fits()

    def has_headroom(self, copies: int, extra: int) -> bool:
        return copies * state_bytes() + extra <= headroom()

    def begin(self, index: int, digest: Callable[[], bytes]) -> Reader | None:
        self.close()
        self.busy, self._index, self._digest = True, index, b""
        if fork_fits():
            with suppress(OSError):
                self._child = fork(digest)
        elif index != QUERIES:  # that search changes the state, so it needs a copy
            self._reader = Reader(digest)
        self._deadline = time.monotonic() + self._timeout
        return self._reader

    def poll(self) -> tuple[int, bytes] | None:
        if (worker := self._child or self._reader) is not None:
            with suppress(CopyFailed):
                digest = worker.result()
                if digest is None and time.monotonic() < self._deadline:
                    return None
                self._digest = digest or b""
        return super().poll()

    def close(self) -> None:
        super().close()
        self._reader = None
        if self._child is not None:
            self._child.end()
            self._child = None
