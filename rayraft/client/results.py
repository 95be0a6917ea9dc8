"""The result of a call, and the packet of calls that it is sent with."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Generator, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar

from msgspec import Struct, field

from rayraft.client.endpoints import Pending
from rayraft.client.hints import HOW_TO_WAIT, ShowsHowToWait, no_such_attribute
from rayraft.client.interrupts import wait_for
from rayraft.client.trace import CommandTrace
from rayraft.client.trouble import Trouble, own
from rayraft.errors import BadCall, CommandTimeout
from rayraft.machine.arguments import PLAIN
from rayraft.machine.calls import decode_results, unwrap

if TYPE_CHECKING:
    import typing_extensions

    Value = typing_extensions.TypeVar("Value", covariant=True, default=Any)
else:
    Value = TypeVar("Value", covariant=True)  # it takes a default only from Python 3.13 on

WITHDRAWN = b""  # takes the place of a call that was withdrawn before it was sent; no encoded call is empty
SLACK = 0.005  # seconds by which a timeout may come late, so that coroutines can share its timer


class Reply(Struct, eq=False):
    """The results of one request, shared by its packets. The first caller who asks for them decodes them."""

    _encoded: bytes = b""
    decoded: list[Any] | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def results(self) -> list[Any]:
        if self.decoded is None:
            with self._lock:
                if self.decoded is None:
                    self.decoded = decode_results(self._encoded)
                    self._encoded = b""
        return self.decoded


class SharedTimer:
    """Ends the waiting of coroutines that began together. A timer for each would take a fifth of the time of a call."""

    __slots__ = ("_arrivals", "_handle", "_loop", "_when")

    def __init__(self, loop: asyncio.AbstractEventLoop, arrival: asyncio.Future[bool], deadline: float) -> None:
        self._loop, self._when, self._arrivals = loop, deadline + SLACK, {arrival}
        self._handle = loop.call_at(self._when, self._ring)

    def join(self, loop: asyncio.AbstractEventLoop, arrival: asyncio.Future[bool], deadline: float) -> bool:
        """Return whether this timer ends that waiting, too."""
        fits = loop is self._loop and len(self._arrivals) > 0 and deadline <= self._when <= deadline + SLACK
        if fits:
            self._arrivals.add(arrival)
        return fits

    def _ring(self) -> None:
        _arrive([*self._arrivals], False)
        self._arrivals.clear()

    def discard(self, arrival: asyncio.Future[bool]) -> None:
        self._arrivals.discard(arrival)
        if not self._arrivals:
            self._handle.cancel()


class Packet(Struct, eq=False):
    """Calls that are sent together. Their callers wait for its end.

    1. Calls are added or withdrawn only until `seal`; then their number and order are fixed.
    2. ``size`` counts every call that was added, withdrawn or not, because the client accounts for them so.
    3. A packet ends once, by `complete` or by `fail`; later answers change nothing. ``done`` is set last.
    4. At the end each waiting thread wakes the next one. All at once, they would queue for the interpreter lock, and
       each would have to be woken twice. So the first of ``_waiters`` is woken at the end, and whenever one leaves.
    5. ``deadline`` is set by `close`. By then every call in the packet has run out of time.
    """

    trouble: Trouble | None = None  # explains why there is no answer
    calls: list[bytes] = []  # also those that were withdrawn, whose places the others keep
    sent_calls: int = 0  # the number of the others
    size: int = 0
    sealed: bool = False
    patience: float = 0.0  # the longest timeout of its calls, in seconds
    deadline: float = inf
    hopeless_at: float = inf  # when to stop waiting for a group that was shut down
    collecting: bool = False  # True for a batch until its block ends without an error; nothing is sent before
    done: bool = False
    error: BaseException | None = None  # why it has ended without an answer
    traced: tuple[CommandTrace, ...] = ()  # of those of its calls that are traced
    order: tuple[int, ...] = ()  # among packets that had to be sent to other groups
    whole: bool = False  # its calls take effect in one step, or not at all
    must_arrive: bool = False  # the client stays open for it, whatever the deadline
    then: Callable[[], None] | None = None  # is called at the end
    timer: SharedTimer | None = None  # of the coroutines that began to wait last
    call: Pending | None = None  # the call under way, if the first caller to wait receives its answer
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _waiters: list[threading.Lock] = []  # one for each waiting thread, released to wake it
    _reply: Reply | None = None
    _start: int = 0
    _decoded: list[Any] | None = None
    # The callers in one event loop are woken together, because each wake-up costs a system call.
    _arrivals: dict[asyncio.AbstractEventLoop, list[asyncio.Future[bool]]] = {}

    def add(self, call: bytes, timeout_s: float) -> Result:
        calls = self.calls
        calls.append(call)
        self.sent_calls += 1
        self.size += len(call)
        if timeout_s > self.patience:
            self.patience = timeout_s
        return Result(self, len(calls) - 1, timeout_s)

    def close(self) -> None:
        """Set the deadline; no call is added after this."""
        if self.deadline == inf:
            self.deadline = time.monotonic() + self.patience

    def seal(self) -> list[bytes]:
        """Fix the content and return the calls to send."""
        with self._lock:
            self.sealed = True
            if self.sent_calls == len(self.calls):
                return self.calls
            return [call for call in self.calls if call is not WITHDRAWN]

    def withdraw(self, positions: Sequence[int]) -> bool:
        """Take back the calls at these positions, all or none. Return False if it is too late."""
        with self._lock:
            if all(self.calls[position] is WITHDRAWN for position in positions):
                return True
            if self.sealed or self.done:
                return False
            for position in positions:
                self.sent_calls -= self.calls[position] is not WITHDRAWN
                self.calls[position] = WITHDRAWN
            return True

    def give_up(self, positions: Sequence[int], timeout_s: float) -> None:
        """Withdraw these calls, whose deadline has passed, and raise CommandTimeout, unless the answer has just come.

        ``positions`` is empty for a caller who only stops waiting: the calls go on.
        """
        if positions and self.withdraw(positions):
            raise self.withdrawn()
        if not self.done:
            span = f" within {timeout_s} s" if self.hopeless_at == inf else ""
            raise self._timeout(
                f"no answer{span}",
                "A command may still take effect, once: call result() again to go on waiting, or read what the command "
                "would have changed",
                outcome_known=False,
            )

    def withdrawn(self) -> CommandTimeout:
        return self._timeout(
            "the call could not be sent before its deadline", "It was withdrawn and has no effect", outcome_known=True
        )

    def _timeout(self, message: str, advice: str, *, outcome_known: bool) -> CommandTimeout:
        return (self.trouble or Trouble()).timeout(message, advice, outcome_known=outcome_known)

    def check_sent(self) -> None:
        """Raise BadCall if the packet is a batch that was not sent, so that no answer can come."""
        if self.collecting:
            raise BadCall("a batch is sent when its with block ends without an error: ask for results after it")

    def fail(self, error: BaseException) -> None:
        self.complete(None, error=error)

    def complete(self, reply: Reply | None, start: int = 0, error: BaseException | None = None) -> None:
        """End with the results in ``reply`` from position ``start`` on, or with ``error``."""
        with self._lock:
            if not self.done:
                self._reply, self._start, self.error = reply, start, error
                self.done = True
            # Even if it is done already: Ctrl-C may have interrupted the first attempt here.
            if self._waiters and self._waiters[0].locked():
                self._waiters[0].release()
        if self._arrivals:
            self._wake_coroutines(answered=True)
        if self.then is not None:
            then, self.then = self.then, None
            then()

    def dismiss(self) -> None:
        """Let everybody stop waiting, because no answer is expected. One may still come later."""
        with self._lock:
            waiters, self._waiters = self._waiters, []
            for waiter in waiters:
                if waiter.locked():
                    waiter.release()
        self._wake_coroutines(answered=False)

    def _wake_coroutines(self, *, answered: bool) -> None:
        with self._lock:
            awaiting, self._arrivals = self._arrivals, {}
        for loop, arrivals in awaiting.items():
            with contextlib.suppress(RuntimeError):  # the loop was closed, so nobody waits there
                loop.call_soon_threadsafe(_arrive, arrivals, answered)

    def abandon(self, error: BaseException) -> None:
        """Fail in a forked child, which has none of the waiting threads, and where a lock may be held for ever."""
        self._lock = threading.Lock()
        self._waiters, self._arrivals, self.call = [], {}, None
        self.error, self.done = error, True

    @property
    def awaited(self) -> int:
        """The number of callers who wait for the end."""
        with self._lock:
            if self.done:
                return 0
            threads = len(self._waiters)
            return threads + sum(map(len, self._arrivals.values())) if self._arrivals else threads

    def wait(self, timeout_s: float) -> bool:
        """Wait for the end, at most ``timeout_s`` seconds, and return whether it has come."""
        deadline = time.monotonic() + timeout_s
        waiter = threading.Lock()
        waiter.acquire()
        call: Pending | None = None
        try:
            with self._lock:
                if self.done:
                    return True
                self._waiters.append(waiter)
                call, self.call = self.call, None
            if call is not None:
                call.wait(max(0.0, deadline - time.monotonic()))
            if not waiter.acquire(False):
                wait_for(lambda seconds: waiter.acquire(timeout=seconds), deadline - time.monotonic())
            self._stop_waiting(waiter)
        except BaseException:  # Ctrl-C
            self._stop_waiting(waiter)
            if call is not None:
                call.detach()
            raise
        return self.done

    def _stop_waiting(self, waiter: threading.Lock) -> None:
        """Remove the waiter of a thread. After the end, wake the next one. It does no harm to do this twice."""
        with self._lock:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
            if self._waiters and self.done and self._waiters[0].locked():
                self._waiters[0].release()

    def arrival(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[bool] | None:
        """Return a future of ``loop`` that becomes True at the end, or None if the end has come.

        It becomes False if the caller is to stop waiting.
        """
        if self.done:
            return None
        arrival = loop.create_future()
        with self._lock:
            if self.done:
                return None
            self._arrivals.setdefault(loop, []).append(arrival)
        return arrival

    def stop_awaiting(self, loop: asyncio.AbstractEventLoop, arrival: asyncio.Future[bool]) -> None:
        """Forget a future of `arrival` that nobody awaits any more."""
        with self._lock, contextlib.suppress(KeyError, ValueError):
            self._arrivals[loop].remove(arrival)

    def outcome(self, position: int) -> Any:
        """Return the result of one call, or raise what it raised."""
        if self.calls[position] is WITHDRAWN:
            raise self.withdrawn()
        result = (self._decoded or self.results())[position]
        return result if type(result) in PLAIN else unwrap(result)

    def outcomes(self) -> list[Any]:
        """Return the results of all calls in order, or raise the first exception that one of them raised."""
        if self.sent_calls < len(self.calls):
            raise self.withdrawn()
        return [result if type(result) in PLAIN else unwrap(result) for result in self.results()]

    def results(self) -> list[Any]:
        """Return the results as they came. Raise why there are none."""
        if self.error is not None:
            raise own(self.error)
        if self._decoded is None:
            assert self._reply is not None
            results = self._reply.results()
            if self.sent_calls < len(self.calls):
                given = iter(results[self._start :])
                results = [None if call is WITHDRAWN else next(given) for call in self.calls]
            elif self._start or len(results) > len(self.calls):
                results = results[self._start : self._start + len(self.calls)]
            self._decoded, self._reply = results, None
        return self._decoded


class Result(Generic[Value], metaclass=ShowsHowToWait):
    """The result of one call, which may still be on its way. ``handle.method.remote(...)`` returns it at once.

    ``result.result()`` waits for the value, ``await result`` does so in a coroutine, and ``result.done()`` says whether
    it is there. A Result works only in the process that made the call: send its value to others.
    """

    __slots__ = ("_packet", "_position", "_timeout_s")

    def __init__(self, packet: Packet, position: int, timeout_s: float) -> None:
        self._packet = packet
        self._position = position
        self._timeout_s = timeout_s

    def done(self) -> bool:
        """Return True if the call has ended, so that `result` returns or raises at once."""
        return self._packet.done

    @property
    def failed(self) -> bool:
        """Whether there will be no answer."""
        return self._packet.error is not None

    def result(self, timeout_s: float | None = None, *, timeout: None = None) -> Value:
        """Wait for the call to end and return what the method returned, or raise what it raised.

        Args:
            timeout_s: How many seconds to wait. Default: the timeout of the handle. After a shorter wait the call goes
                on, and you can ask for its result again.
            timeout: Not allowed; it is there for an error that says so.

        Raises:
            CommandTimeout: There was no answer in time. If its ``outcome_known`` is False, a command may still take
                effect, once.
            SessionExpired: The group has forgotten this client, so it is not known whether the command took effect.
            CommandFailed: The method raised something that cannot be sent to its caller, or the command was skipped.
            TooStale: No node certainly has a state as new as ``max_staleness_s`` asks for.
            ClientClosed: This process closed the handle, or shut down the group or Ray, before the answer came.
            BadCall: The call belongs to a batch whose ``with`` block has not ended, or has raised an exception.
        """
        if timeout is not None:  # the name that it has in concurrent.futures
            raise BadCall(f"result() takes timeout_s, in seconds: result(timeout_s={timeout!r})")
        packet = self._packet
        if not packet.done:
            if packet.collecting:
                packet.check_sent()
            timeout_s = self._timeout_s if timeout_s is None else timeout_s
            if not packet.wait(timeout_s):
                packet.give_up((self._position,) if timeout_s >= self._timeout_s else (), timeout_s)
        return packet.outcome(self._position)  # type: ignore[no-any-return]

    def __await__(self) -> Generator[Any, None, Value]:
        """Return or raise the same as `result`, without blocking the event loop."""
        packet, timeout_s = self._packet, self._timeout_s
        packet.check_sent()
        loop = asyncio.get_running_loop()
        arrival = packet.arrival(loop)
        if arrival is not None:
            timer, deadline = packet.timer, loop.time() + timeout_s
            if timer is None or not timer.join(loop, arrival, deadline):
                timer = packet.timer = SharedTimer(loop, arrival, deadline)
            try:
                arrived = yield from arrival
            finally:
                timer.discard(arrival)
                if not packet.done:
                    packet.stop_awaiting(loop, arrival)
            if not arrived:
                packet.give_up((self._position,), timeout_s)
        return packet.outcome(self._position)  # type: ignore[no-any-return]

    # --- common mistakes, answered with what to write instead ---------------------------------------------------------

    if not TYPE_CHECKING:  # so that type checkers report these mistakes, too

        def __getattr__(self, name: str) -> NoReturn:
            raise no_such_attribute(name)

        def __call__(self, *_: Any, **__: Any) -> NoReturn:
            raise BadCall(f"a rayraft Result is not a function: {HOW_TO_WAIT}")

    def __reduce__(self) -> NoReturn:
        raise BadCall(
            f"a rayraft Result works only in the process that made the call: pass on the value, not the Result. "
            f"{HOW_TO_WAIT}"
        )

    def __repr__(self) -> str:
        state = "answered" if self.done() else "not answered yet"
        return f"<rayraft Result, {state}: {HOW_TO_WAIT}>"


def _arrive(arrivals: Sequence[asyncio.Future[bool]], answered: bool) -> None:
    for arrival in arrivals:
        if not arrival.done():  # its caller was cancelled, or gave up
            arrival.set_result(answered)
