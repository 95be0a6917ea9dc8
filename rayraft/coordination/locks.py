"""`rayraft.Lock`, `rayraft.Semaphore` and `rayraft.Election`."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from rayraft.client.handle import Handle
from rayraft.client.uptime import uptime
from rayraft.client.waiting import Calling, Steps, both, task_or_thread, wait, wait_async
from rayraft.client.watch import Watch, watch
from rayraft.coordination.held import Holding
from rayraft.coordination.mailbox import Mailbox, request
from rayraft.coordination.structure import Structure, check_ttl, seconds
from rayraft.errors import BadCall, LockLost


class Held(Holding):
    """A lock that this process holds, a part of a semaphore, or an election that it has won.

    It is given back by `release`, at the end of a ``with`` block, when nobody refers to it any more, and when the
    process ends, however that comes.

    Attributes:
        token: A number that is larger than that of everybody who had the lock before.
        fence: The name of the lock with the token, for ``handle.options(fence=...)``.
        lost: A `threading.Event` that is set when somebody else may have the lock.
    """

    __slots__ = ("fence", "place", "token")

    def __init__(
        self, coordinator: Handle, place: str, ticket: str, token: int, ttl: float | None, since: float
    ) -> None:
        super().__init__(Mailbox.of(coordinator), ticket, ttl, since)
        self.place, self.token = place, token
        self.fence = f"{coordinator.name}/{place}:{token}"

    def release(self) -> None:
        """Give it back. The next in line gets it. Does nothing if that was done, or if it is lost."""
        self._end("leave")

    def check(self) -> None:
        """Raise LockLost if somebody else may have it.

        This knows what has reached this process. Only a fence knows what is true at the moment of a command.
        """
        if self.is_lost:
            raise LockLost(
                f"{self.fence} is lost: its time was over, its handle was closed, or this process was taken for dead"
            )

    def __repr__(self) -> str:
        return f"<rayraft Held {self.fence}{', over' if self.is_over else ''}>"


class Holder(NamedTuple):
    """One who has a lock, or a part of a semaphore."""

    process: str  # machine/number/mark
    since: float  # by the log's time (`rayraft.now`)
    amount: int
    token: int
    value: Any


class _Turns(Structure):
    """What locks, semaphores and elections share: turns, and a line of those who wait for one."""

    _size = 1

    def __init__(self, coordinator: Handle, name: str, *, ttl: float | None = None) -> None:
        super().__init__(coordinator, name)
        self._ttl = check_ttl(ttl)
        self._entered: dict[object, list[Held]] = {}  # by thread or task

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_entered": {}}

    def _acquire(self, timeout: float | None, amount: int = 1, value: Any = None) -> Steps[Held | None]:
        timeout, since = seconds(timeout), uptime()
        options: dict[str, Any] = {
            name: given
            for name, given, default in (
                ("size", self._size, 1), ("amount", amount, 1), ("ttl", self._ttl, None), ("value", value, None),
            )
            if given is not default
        }  # fmt: skip

        def make(ticket: str, token: int | None) -> Held | None:
            return Held(self._coordinator, self._place, ticket, token, self._ttl, since) if token else None

        held: Held | None = yield from request(
            self._coordinator, "acquire", self._place, timeout, timeout != 0, make=make, **options
        )
        if held is not None:
            yield from held.catch_up(since)
        return held

    def _enter(self) -> Steps[Held]:
        who = task_or_thread()
        entered = self._entered.get(who, [])
        if self._size == 1 and any(not held.is_over for held in entered):
            raise BadCall(
                f"{self!r} is held by this very {'task' if isinstance(who, asyncio.Task) else 'thread'}, which would "
                "wait for itself for ever"
            )
        held = yield from self._acquire(None)
        if held is None:
            raise LockLost(f"{self!r} was withdrawn from while this waited for it")
        self._entered.setdefault(who, []).append(held)
        return held

    def __enter__(self) -> Held:
        return wait(self._enter())

    async def __aenter__(self) -> Held:
        return await wait_async(self._enter())

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        who = task_or_thread()
        if who not in self._entered:  # a fixture of a test, for example, is left by another task than entered
            who = next(reversed(self._entered))
        self._entered[who].pop().release()
        if not self._entered[who]:
            del self._entered[who]

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.__exit__(kind, error, trace)

    @both
    def holders(self) -> Steps[list[Holder]]:
        """Return who has it now."""
        found = yield from self._summary()
        return [Holder(**each) for each in found.get("holding", ())]

    @both
    def waiting(self) -> Steps[list[str]]:
        """Return the processes that wait in line, the next one first."""
        found = yield from self._summary()
        return list(found.get("waiting", ()))


class Lock(_Turns):
    """A lock for all processes of the cluster. It goes to those who wait in the order in which they came.

    ```python
    lock = rayraft.Lock(coord, "nightly")
    with lock as held:
        ledger.options(fence=held).close_day()
    ```

    When its holder's process ends, however that comes, the next one has it within milliseconds. There is no time after
    which it must be renewed, unless you set one. ``async with`` works as well, and ``await lock.acquire.remote()``.
    """

    kind = "lock"

    def __init__(self, coordinator: Handle, name: str, *, ttl: float | None = None) -> None:
        """Make no request yet.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the lock.
            ttl: After how many seconds the holder loses it, unless it calls `Held.renew`: for holders that may hang.
        """
        super().__init__(coordinator, name, ttl=ttl)

    @both
    def acquire(self, blocking: bool = True, timeout: float | None = None) -> Steps[Held | None]:
        """Wait for the lock and return it as a `Held`. Return None if it is not free within ``timeout`` seconds."""
        return (yield from self._acquire(timeout if blocking else 0))

    @both
    def locked(self) -> Steps[bool]:
        """Return whether somebody has the lock."""
        return bool((yield from self._summary()).get("holding"))


class Semaphore(_Turns):
    """So many parts of something, for all processes of the cluster: GPUs, licences, connections to a database.

    ```python
    gpus = rayraft.Semaphore(coord, "gpus", 4)
    with gpus.acquire(2):
        train()
    ```

    Requests are served in their order, so small ones never starve a large one. ``with gpus:`` takes one part. `resize`
    changes how many there are.
    """

    kind = "semaphore"

    def __init__(self, coordinator: Handle, name: str, value: int = 1, *, ttl: float | None = None) -> None:
        """Make no request yet.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the semaphore.
            value: How many parts there are. All who use it at the same time must give the same number, unless it was
                resized.
            ttl: After how many seconds a holder loses its parts, unless it calls `Held.renew`.
        """
        super().__init__(coordinator, name, ttl=ttl)
        self._size = _check_parts(value)

    @both
    def acquire(self, n: int = 1, *, blocking: bool = True, timeout: float | None = None) -> Steps[Held | None]:
        """Wait for ``n`` parts and return them as one `Held`. Return None if they are not free within ``timeout`` s."""
        if not isinstance(n, int) or not 1 <= n <= self._size:
            raise BadCall(f"{self.name!r} has {self._size} parts, so acquire(n) takes 1 to {self._size}, not {n!r}")
        return (yield from self._acquire(timeout if blocking else 0, n))

    @both
    def resize(self, value: int) -> Steps[None]:
        """Change how many parts there are, for all who use the semaphore, whatever number they gave. It stays so.

        More parts go to those who wait at once. When there are fewer, all keep what they have, and nobody gets more
        until enough has come back. Who waits for more than there is now lets others go first, until it grows again.
        """
        if "resize" not in self._coordinator._group.commands:
            raise BadCall(
                f"{self._coordinator.name!r} runs the code of an earlier version of rayraft: call "
                "cluster.upgrade(rayraft.Coordinator), then rayraft.connect(...) gives a handle that can do this"
            )
        yield Calling(self._coordinator.resize, self._place, _check_parts(value))
        self._size = value


def _check_parts(value: int) -> int:
    if not isinstance(value, int) or value < 1:
        raise BadCall(f"a semaphore has a whole number of parts above 0, not {value!r}")
    return value


class Leader(NamedTuple):
    value: Any  # what the leader gave to `Election.lead`
    token: int


class Election(_Turns):
    """One leader among all processes that want to lead, and a way for others to find it.

    ```python
    election = rayraft.Election(coord, "scheduler")
    with election.lead(value=my_address) as held:
        ...
    election.leader()  # Leader(value=..., token=...) or None
    ```
    """

    kind = "election"

    @both
    def lead(self, value: Any = None, *, timeout: float | None = None) -> Steps[Held | None]:
        """Wait until this process leads. Return None after ``timeout`` seconds, or when `withdraw` is called.

        ``value`` is what `leader` returns to others: an address, for example.
        """
        return (yield from self._acquire(timeout, value=value))

    def withdraw(self) -> None:
        """Stop standing for election, and stop leading.

        Whoever waits in `lead` in this process, through the same handle, gets None. Who leads there has ``lost`` it.
        """
        Mailbox.of(self._coordinator).withdraw(self._place)

    @both
    def leader(self) -> Steps[Leader | None]:
        """Return who leads now, or None."""
        for each in (yield from self._summary()).get("holding", ()):
            return Leader(each["value"], each["token"])
        return None

    def changes(self) -> Watch:
        """Follow the election: the value of each `Change` is a pair of the leader's value and its token."""
        return watch(self._coordinator, key=self._place)
