"""`rayraft.Barrier` and `rayraft.Latch`."""

from __future__ import annotations

from threading import BrokenBarrierError

from rayraft.client.handle import Handle
from rayraft.client.waiting import Calling, Steps, both
from rayraft.coordination.mailbox import request
from rayraft.coordination.structure import Structure, seconds
from rayraft.errors import BadCall
from rayraft.machine.coordination.barriers import BROKEN


class Barrier(Structure):
    """A point where processes wait for one another.

    ```python
    rank = rayraft.Barrier(coord, "epoch 7", 8).wait(timeout=60)
    ```

    If one of them dies or gives up, the others get a `threading.BrokenBarrierError` at once. Then the barrier begins
    anew: unlike that of `threading`, it does not stay broken.
    """

    kind = "barrier"

    def __init__(self, coordinator: Handle, name: str, parties: int) -> None:
        """Make no request yet. ``parties`` is how many must come: all of them must give the same number."""
        super().__init__(coordinator, name)
        if not isinstance(parties, int) or parties < 1:
            raise BadCall(f"a barrier has a whole number of parties above 0, not {parties!r}")
        self.parties = parties

    @both
    def wait(self, timeout: float | None = None) -> Steps[int]:
        """Wait until all have come. Return a number from 0 to ``parties - 1``, a different one to each.

        Raises `threading.BrokenBarrierError` if they do not come within ``timeout`` seconds, or one of them ends.
        """
        rank: int | None = yield from request(
            self._coordinator, "meet", self._place, seconds(timeout), self.parties, is_final=True
        )
        if rank is None:
            raise BrokenBarrierError(f"{self}: {self.parties} did not come within {timeout} s. Can all run at once?")
        if rank == BROKEN:
            raise BrokenBarrierError(f"{self}: one of those who waited has ended or given up")
        return rank

    @both
    def n_waiting(self) -> Steps[int]:
        """Return how many have come and wait for the others."""
        return (yield from self._summary()).get("waiting", 0)  # type: ignore[no-any-return]


class Latch(Structure):
    """A count that others wait for to reach 0. It stays there, also for those who come later.

    ```python
    loaded = rayraft.Latch(coord, "loaded", 100)
    loaded.count_down()  # in each of 100 tasks
    loaded.wait()
    ```
    """

    kind = "latch"

    def __init__(self, coordinator: Handle, name: str, count: int) -> None:
        """Make no request yet. The latch begins with the ``count`` of the first who uses it."""
        super().__init__(coordinator, name)
        if not isinstance(count, int) or count < 0:
            raise BadCall(f"a latch has a whole number from 0 on as its count, not {count!r}")
        self._count = count

    @both
    def count_down(self, n: int = 1) -> Steps[int]:
        """Lower the count by ``n``, and return what is left."""
        left: int = yield Calling(self._coordinator.count_down, self._place, self._count, n)
        return left

    @both
    def wait(self, timeout: float | None = None) -> Steps[bool]:
        """Wait until the count is 0. Return False if it is not within ``timeout`` seconds."""
        found = yield from request(self._coordinator, "pass_by", self._place, seconds(timeout), self._count)
        return found is not None

    @both
    def left(self) -> Steps[int]:
        """Return what is left of the count."""
        return (yield from self._summary()).get("left", self._count)  # type: ignore[no-any-return]

    @both
    def forget(self) -> Steps[bool]:
        """Forget the count, so that the latch begins anew. Return False if somebody waits for it."""
        forgotten: bool = yield Calling(self._coordinator.forget, self._place)
        return forgotten
