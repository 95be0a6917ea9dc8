"""`rayraft.Lock`, `rayraft.Semaphore` and `rayraft.Election`."""

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from rayraft.client.handle import Handle
from rayraft.client.interception import recorded
from rayraft.client.waiting import LazyCall, WaitGenerator, current_task_or_thread, sync_and_async, wait, wait_async
from rayraft.client.watches.watch import Watch, watch
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.coordination.held import Holding, HoldingRequest, format_fence
from rayraft.coordination.mailbox import Mailbox, request
from rayraft.coordination.payloads import seal_payload
from rayraft.coordination.primitive import Primitive, check_timeout, check_ttl
from rayraft.coordination.workflow_scope import current_recorder
from rayraft.errors import BadCall, LockLost
from rayraft.util.parameters import Duration, normalize_arguments
from rayraft.util.uptime import uptime


class Held(Holding):
    """A lock, semaphore permits or an election's leadership that this process holds.

    It is held until `release`, the end of a ``with`` block, the end of its TTL, or the exit of the process. Dropping
    this object does not release it. In a workflow function, it belongs to the run instead of the process.

    Attributes:
        lost: A `threading.Event` that is set when another process may hold the lock.
    """

    __slots__ = ("_token", "place")

    def __init__(
        self, coordinator: Handle, place: str, ticket: str, token: int, ttl: float | None, since: float
    ) -> None:
        super().__init__(Mailbox.for_handle(coordinator), ticket, ttl, since)
        self.place, self._token = place, token

    @property
    def token(self) -> int:
        """A fencing token that is greater than the token of every previous holder."""
        return self._token if self._grant is None else self._grant.current_token(self._token)

    @property
    def fence(self) -> str:
        """The name of the lock together with the token, for ``handle.options(fence=...)``."""
        return format_fence(self._mailbox.coordinator, self.place, self.token)

    def release(self) -> None:
        """Release the lock to the next waiter. Do nothing if it is already released or lost."""
        self._end("leave")

    def check(self) -> None:
        """Raise LockLost if another process may hold the lock.

        This check uses only local information. Only a fence verifies ownership at the moment a command is applied.
        """
        if self.is_lost:
            raise LockLost(
                f"{self.fence} is lost: its TTL expired, its handle was closed, or this process was presumed dead "
                "or is a forked child of the holder"
            )

    def __repr__(self) -> str:
        return f"<rayraft Held {self.fence}{', over' if self.is_over else ''}>"


class Holder(NamedTuple):
    """A holder of a lock or of semaphore permits."""

    process: str  # machine/pid/unique suffix
    since: float  # in log time (`rayraft.now`)
    amount: int
    token: int
    value: Any


class _LockBase(Primitive):
    """The base class of locks, semaphores and elections: a set of holders and a FIFO queue of waiters."""

    _size = 1

    def __init__(self, coordinator: Handle, name: str, *, ttl: Duration | None = None) -> None:
        super().__init__(coordinator, name)
        self._ttl = check_ttl(ttl)
        self._entered: dict[object, list[Held]] = {}  # keyed by thread or task

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_entered": {}}

    def _acquire(self, timeout: Duration | None, amount: int = 1, value: Any = None) -> WaitGenerator[Held | None]:
        timeout, since = check_timeout(timeout), uptime()
        arguments = self._size, amount, self._ttl, value

        def make(ticket: str, token: int | None) -> Held | None:
            return Held(self._coordinator, self._place, ticket, token, self._ttl, since) if token else None

        recorder = current_recorder()
        if recorder is not None:
            asked = HoldingRequest(
                self._coordinator,
                "acquire",
                self._place,
                lambda wait: (wait, *arguments),
                timeout,
                self._ttl,
                size=self._size,
                amount=amount,
                is_resizable=isinstance(self, Semaphore),
            )
            return (yield from recorder.acquire(asked, make))
        held: Held | None = yield from request(
            self._coordinator, "acquire", self._place, timeout, timeout != 0, *arguments, make=make
        )
        if held is not None:
            yield from held.catch_up(since)
            held._hand_over()
        return held

    def _enter(self) -> WaitGenerator[Held]:
        owner = current_task_or_thread()
        entered = self._entered.get(owner, [])
        if self._size == 1 and any(not held.is_over for held in entered):
            raise BadCall(
                f"{self!r} is already held by this {'task' if isinstance(owner, asyncio.Task) else 'thread'}, so "
                "acquiring it again would deadlock"
            )
        held = yield from self._acquire(None)
        if held is None:
            raise LockLost(f"the request for {self!r} was withdrawn while it was waiting")
        self._entered.setdefault(owner, []).append(held)
        return held

    def __enter__(self) -> Held:
        return wait(self._enter())

    async def __aenter__(self) -> Held:
        return await wait_async(self._enter())

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        owner = current_task_or_thread()
        if owner not in self._entered:  # A different task may exit the block than entered it, as in a test fixture.
            owner = next(reversed(self._entered))
        self._entered[owner].pop().release()
        if not self._entered[owner]:
            del self._entered[owner]

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.__exit__(kind, error, trace)

    @recorded(query=True)
    @sync_and_async
    def holders(self) -> WaitGenerator[list[Holder]]:
        """Return the current holders."""
        summary = yield from self._summary()
        return [Holder(**each) for each in summary.get("holding", ())]

    @recorded(query=True)
    @sync_and_async
    def waiting(self) -> WaitGenerator[list[str]]:
        """Return the waiting processes, in the order in which they will be served."""
        summary = yield from self._summary()
        return list(summary.get("waiting", ()))

    if not TYPE_CHECKING:  # so that type checkers still report unknown attributes

        def __getattr__(self, name: str) -> NoReturn:
            hint = ": use `with`, or keep the Held that acquire() returns and call its release()"
            raise AttributeError(f"{type(self).__name__} has no attribute {name!r}{hint * (name == 'release')}")


class Lock(_LockBase):
    """A cluster-wide lock. Waiters acquire it in FIFO order.

    ```python
    lock = rayraft.Lock(coord, "nightly")
    with lock as held:
        ledger.options(fence=held).close_day()
    ```

    If the holder's process exits for any reason, the lock passes to the next waiter: in well under a second on a
    machine with a node, and after 90 s if nobody can confirm the exit. The lock needs no renewal unless you set a
    ``ttl``. ``async with`` and ``await lock.acquire.remote()`` are also supported.
    """

    kind = "lock"

    def __init__(self, coordinator: Handle, name: str, *, ttl: Duration | None = None) -> None:
        """Create a reference to a lock without contacting the coordinator.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the lock.
            ttl: Seconds after which the holder loses the lock, unless it calls `Held.renew`. Use this if holders may
                hang.
        """
        super().__init__(coordinator, name, ttl=ttl)

    @sync_and_async
    @normalize_arguments
    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> WaitGenerator[Held | None]:
        """Acquire the lock and return a `Held`. Return None if it is not available within ``timeout`` seconds."""
        return (yield from self._acquire(timeout if blocking else 0))

    @recorded(query=True)
    @sync_and_async
    def locked(self) -> WaitGenerator[bool]:
        """Return whether any process holds the lock."""
        return bool((yield from self._summary()).get("holding"))


class Semaphore(_LockBase):
    """A cluster-wide semaphore for a limited resource, such as GPUs, licenses or database connections.

    ```python
    gpus = rayraft.Semaphore(coord, "gpus", 4)
    with gpus.acquire(2):
        train()
    ```

    Requests are served in FIFO order, so small requests never starve a large one. ``with gpus:`` acquires one permit.
    `resize` changes the number of permits.
    """

    kind = "semaphore"

    def __init__(self, coordinator: Handle, name: str, value: int = 1, *, ttl: Duration | None = None) -> None:
        """Create a reference to a semaphore without contacting the coordinator.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the semaphore.
            value: The number of permits. All concurrent users must pass the same number, unless the semaphore has been
                resized.
            ttl: Seconds after which a holder loses its permits, unless it calls `Held.renew`.
        """
        super().__init__(coordinator, name, ttl=ttl)
        self._size = _check_permits(value)

    @sync_and_async
    @normalize_arguments
    def acquire(
        self, n: int = 1, *, blocking: bool = True, timeout: Duration | None = None
    ) -> WaitGenerator[Held | None]:
        """Acquire ``n`` permits and return them as one `Held`. Return None after ``timeout`` seconds."""
        if not isinstance(n, int) or not 1 <= n <= self._size:
            raise BadCall(f"{self.name!r} has {self._size} permits, so acquire(n) accepts 1 to {self._size}, not {n!r}")
        return (yield from self._acquire(timeout if blocking else 0, n))

    @recorded(on_success=lambda self, value: setattr(self, "_size", value))
    @sync_and_async
    def resize(self, value: int) -> WaitGenerator[None]:
        """Permanently change the number of permits for all users, whatever ``value`` they passed.

        Added permits go to waiters immediately. If the semaphore shrinks, holders keep their permits, and no more are
        granted until enough have been released. A request for more permits than the new size is skipped until the
        semaphore grows again.
        """
        yield LazyCall(check_coordinator(self._coordinator).resize, self._place, _check_permits(value))
        self._size = value


def _check_permits(value: int) -> int:
    if not isinstance(value, int) or value < 1:
        raise BadCall(f"the number of permits in a semaphore must be a positive integer, not {value!r}")
    return value


class Leader(NamedTuple):
    value: Any  # the value that the leader passed to `Election.lead`
    token: int


class Election(_LockBase):
    """Elects one leader among candidate processes and lets other processes discover it.

    ```python
    election = rayraft.Election(coord, "scheduler")
    with election.lead(value=my_address) as held:
        ...
    election.leader()  # Leader(value=..., token=...) or None
    ```
    """

    kind = "election"

    @sync_and_async
    @normalize_arguments
    def lead(self, value: Any = None, *, timeout: Duration | None = None) -> WaitGenerator[Held | None]:
        """Wait until this process is the leader. Return None after ``timeout`` seconds or on `withdraw`.

        ``value``, such as an address, is published to other processes through `leader`.
        """
        return (yield from self._acquire(timeout, value=seal_payload("lead", value)))

    def withdraw(self) -> None:
        """Withdraw from the election and resign the leadership.

        Calls to `lead` that are waiting in this process on the same handle return None. If this process is the leader
        through that handle, its ``lost`` event is set.
        """
        recorder = current_recorder()
        if recorder is not None:
            recorder.withdraw(self._place)
        else:
            Mailbox.for_handle(self._coordinator).withdraw(self._place)

    @recorded(query=True)
    @sync_and_async
    def leader(self) -> WaitGenerator[Leader | None]:
        """Return the current leader, or None."""
        for each in (yield from self._summary()).get("holding", ()):
            return Leader(each["value"], each["token"])
        return None

    def changes(self) -> Watch:
        """Watch the election. The value of each `Change` is a pair of the leader's value and its token."""
        return watch(self._coordinator, key=self._place)
