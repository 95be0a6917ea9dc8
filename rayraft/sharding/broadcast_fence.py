"""Keep a reshard from splitting a command to all shards.

The client first logs a hold in the first shard, which grants it only while the routing table is settled. A reshard
unsettles the table in the same log, and moves no key until the holds are released or have expired.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from rayraft.client.results import Result
from rayraft.errors import RayraftError
from rayraft.machine.sharding.routing_table import Table
from rayraft.util.locks import new_lock

# Queries to all shards run only between moves, so a pause follows each. It is a share of a quick move's duration, and
# nearly all of a slow one's: calls have piled up behind its work, or need slow round trips of their own.
MIN_PAUSE_SHARE, QUICK_MOVE_SECONDS = 0.25, 0.1

SHARING_SECONDS = 0.1  # a burst of commands shares one hold
MAX_HOLD_SECONDS = 300.0  # the longest that a dead client delays a reshard
POLL_SECONDS = 1.0
Release = Callable[[], object]
Acquire = Callable[[float, float], tuple[Table, Release]]  # takes the duration of the hold, and a timeout


@dataclass(slots=True, eq=False)
class Hold:
    seconds: float
    table: Table
    release: Release
    granted_at: float = field(default_factory=time.monotonic)
    is_shared: bool = True
    senders: int = 0  # the threads that may still add results
    results: list[Result] = field(default_factory=list)


class BroadcastFence:
    """The holds of one router.

    1. A hold is released only once it has no senders, and every command under it has been answered.
    2. It gains no sender after `SHARING_SECONDS`, so a stream of commands cannot starve a reshard.
    """

    def __init__(self) -> None:
        self._lock = new_lock()
        self._holds: list[Hold] = []

    @contextlib.contextmanager
    def holding(self, acquire: Acquire, timeout_s: float) -> Iterator[Hold]:
        """Yield a hold. Add the results of the commands that the block sends. Raise CommandTimeout."""
        hold = self._join(seconds := min(timeout_s, MAX_HOLD_SECONDS))
        if hold is None:
            hold = Hold(seconds, *acquire(seconds + SHARING_SECONDS, timeout_s), senders=1)
            with self._lock:
                self._holds.append(hold)
            # Not a daemon, so that a script which exits now does not delay the next reshard.
            with contextlib.suppress(RuntimeError):  # the interpreter is exiting, and the hold expires
                threading.Thread(
                    target=self._release_when_done, args=(hold,), name="rayraft-hold", daemon=False
                ).start()
        try:
            yield hold
        finally:
            with self._lock:
                hold.senders -= 1

    def _join(self, seconds: float) -> Hold | None:
        with self._lock:
            for hold in self._holds[-1:]:
                if hold.is_shared and seconds <= hold.seconds and time.monotonic() < hold.granted_at + SHARING_SECONDS:
                    hold.senders += 1
                    return hold
        return None

    def stop_sharing(self) -> None:
        """Make the next command take a new hold, because a shard has refused one."""
        with self._lock:
            for hold in self._holds:
                hold.is_shared = False

    def _release_when_done(self, hold: Hold) -> None:
        time.sleep(SHARING_SECONDS)
        while time.monotonic() < hold.granted_at + hold.seconds:
            with self._lock:
                pending = [result for result in hold.results if not result.done()]
                if not (pending or hold.senders):
                    break
            if not pending:
                time.sleep(SHARING_SECONDS)
            elif not pending[-1]._packet.wait(POLL_SECONDS) and not threading.main_thread().is_alive():
                return
        self._end(hold)

    def _end(self, hold: Hold) -> None:
        with self._lock:
            if hold not in self._holds:
                return
            self._holds.remove(hold)
        with contextlib.suppress(RayraftError):  # the hold expires
            hold.release()

    def close(self) -> None:
        """Release all holds, because nobody waits for their commands any more."""
        for hold in [*self._holds]:
            self._end(hold)
