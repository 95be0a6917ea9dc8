"""Barriers and countdown latches: `rayraft.Barrier` and `rayraft.Latch`."""

from threading import BrokenBarrierError

from rayraft.client.handle import Handle
from rayraft.client.interception import TICKET_SUFFIX, recorded
from rayraft.client.waiting import LazyCall, WaitGenerator, sync_and_async
from rayraft.coordination.mailbox import request
from rayraft.coordination.primitive import Primitive, check_timeout
from rayraft.errors import BadCall
from rayraft.machine.coordination.barriers import BROKEN
from rayraft.util.parameters import Duration, normalize_arguments


class Barrier(Primitive):
    """A cluster-wide barrier at which processes wait for one another.

    ```python
    rank = rayraft.Barrier(coord, "epoch 7", 8).wait(timeout=60)
    ```

    If a waiting process dies or stops waiting, the others immediately get a `threading.BrokenBarrierError`. The barrier
    then resets: unlike `threading.Barrier`, it does not stay broken.
    """

    kind = "barrier"

    def __init__(self, coordinator: Handle, name: str, parties: int) -> None:
        """Create a reference to a barrier for ``parties`` participants, which must all pass the same number."""
        super().__init__(coordinator, name)
        if not isinstance(parties, int) or parties < 1:
            raise BadCall(f"the number of parties in a barrier must be a positive integer, not {parties!r}")
        self.parties = parties

    @recorded(may_wait=lambda self: True)
    @sync_and_async
    @normalize_arguments
    def wait(self, timeout: Duration | None = None) -> WaitGenerator[int]:
        """Wait until all parties have arrived. Return a unique rank from 0 to ``parties - 1``.

        Raise `threading.BrokenBarrierError` if they do not arrive within ``timeout`` seconds, or if one of them exits.
        """
        rank: int | None = yield from request(
            self._coordinator,
            "meet",
            self._place,
            check_timeout(timeout),
            self.parties,
            is_final=True,
            suffix=TICKET_SUFFIX.get(),
        )
        if rank is None:
            raise BrokenBarrierError(
                f"{self}: not all {self.parties} parties arrived within {timeout} s. Can they all run at the same time?"
            )
        if rank == BROKEN:
            raise BrokenBarrierError(f"{self}: one of the waiting parties exited or stopped waiting")
        return rank

    @recorded(query=True)
    @sync_and_async
    def n_waiting(self) -> WaitGenerator[int]:
        """Return the number of parties waiting at the barrier."""
        return (yield from self._summary()).get("waiting", 0)  # type: ignore[no-any-return]


class Latch(Primitive):
    """A cluster-wide countdown latch. Once its count reaches 0, it stays open, even for later waiters.

    ```python
    loaded = rayraft.Latch(coord, "loaded", 100)
    loaded.count_down()  # in each of 100 tasks
    loaded.wait()
    ```
    """

    kind = "latch"

    def __init__(self, coordinator: Handle, name: str, count: int) -> None:
        """Create a reference to a latch. The first client to use the latch sets its initial ``count``."""
        super().__init__(coordinator, name)
        if not isinstance(count, int) or count < 0:
            raise BadCall(f"the count of a latch must be a non-negative integer, not {count!r}")
        self._count = count

    @recorded()
    @sync_and_async
    def count_down(self, n: int = 1) -> WaitGenerator[int]:
        """Decrement the count by ``n`` and return the remaining count."""
        left: int = yield LazyCall(self._coordinator.count_down, self._place, self._count, n)
        return left

    @recorded(query=True, may_wait=lambda self: True)
    @sync_and_async
    @normalize_arguments
    def wait(self, timeout: Duration | None = None) -> WaitGenerator[bool]:
        """Wait until the count reaches 0. Return False if that takes longer than ``timeout`` seconds."""
        response = yield from request(self._coordinator, "pass_by", self._place, check_timeout(timeout), self._count)
        return response is not None

    @recorded(query=True)
    @sync_and_async
    def left(self) -> WaitGenerator[int]:
        """Return the remaining count."""
        return (yield from self._summary()).get("left", self._count)  # type: ignore[no-any-return]

    @recorded()
    @sync_and_async
    def forget(self) -> WaitGenerator[bool]:
        """Reset the latch. Return False if a process is waiting on it."""
        forgotten: bool = yield LazyCall(self._coordinator.forget, self._place)
        return forgotten
