"""The result of a call, and the packet that carries it together with other calls.

A call is identified by its *position* in its packet. A call that times out before it is sent is *withdrawn*: it is left
out of the request and has no effect. An *aborted* call has failed on its own, while the rest of its packet continues.
An error is *retrieved* once a caller has seen it or given up on the call; any other is logged (`ErrorTracker`).

Callers wait for a packet in three ways: a thread as a *waiter*, a coroutine in a group of `Awaiters`, and code that
follows several packets as a *subscriber*, with a queue. One thread may receive the reply from the network itself,
through the packet's ``reader``.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Container, Generator, Iterable, Mapping, Sequence
from math import inf
from queue import SimpleQueue
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Generic, NoReturn

from msgspec import Struct, field

from rayraft.client.endpoints import PendingReply
from rayraft.client.hints import WAIT_HINT, UsageHintMeta, missing_attribute_error
from rayraft.client.process.interrupts import wait_for
from rayraft.client.process.owner import CallOwner
from rayraft.client.process.resumed import resume_tasks
from rayraft.client.requests.node_errors import NodeErrors, copy_error
from rayraft.client.trace import CommandTrace
from rayraft.client.unretrieved import ErrorTracker
from rayraft.errors import BadCall, CommandTimeout, RayraftError
from rayraft.machine.calls import Raised, decode_results, unwrap_result, warn_once
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.typed import Value
from rayraft.util.locks import new_lock
from rayraft.util.parameters import ANY_DURATION, Duration, normalize_arguments
from rayraft.util.per_process import current_process
from rayraft.util.tracebacks import hide_library_frames

if TYPE_CHECKING:
    from rayraft.machine.typed import Result as DeclaredResult
else:
    DeclaredResult = Generic

WITHDRAWN_CALL = b""  # placeholder for a call withdrawn before sending; an encoded call is never empty
MAX_SCANNED_BYTES = 4096  # searching a larger reply for errors costs more than an `ErrorTracker`
_PICKLE_FIRST_BYTE = 0x80  # any other reply is MessagePack
NO_POSITION = -1  # matches no call in a packet
_allocate = object.__new__
TIMER_SLACK_SECONDS = 0.005  # seconds that a timeout may fire late, so that coroutines can share a timer


class Reply(Struct, eq=False):
    """The results of one request, shared by its packets and decoded on first access."""

    _encoded: bytes = b""
    decoded: list[Any] | None = None
    _lock: threading.Lock = field(default_factory=new_lock)

    def may_have_errors(self) -> bool:
        """Return False if it is clear without decoding that no call raised. Only a pickled reply can hold errors.

        The warning about forgotten keys counts as one, so that it reaches a caller who never reads its results.
        """
        data = self._encoded
        if not data:  # already decoded. Many packets may share it, so only a single result is examined
            results = self.decoded or []
            return len(results) != 1 or type(results[0]) is Raised
        if data[0] != _PICKLE_FIRST_BYTE:
            return False
        # A pickled error contains the name of its wrapper class, `Raised`. A large reply is not worth searching.
        return len(data) > MAX_SCANNED_BYTES or b"Raised" in data

    def results(self) -> list[Any]:
        """Return the results. The first caller decodes them, and frees the encoded form."""
        if self.decoded is None:
            with self._lock:
                if self.decoded is None:
                    self.decoded = decode_results(self._encoded, warn_once)
                    self._encoded = b""
        return self.decoded


class Awaiters:
    """Coroutines of one event loop whose deadlines are between ``earliest`` and ``latest`` (`time.monotonic`).

    They wait for the same packet, so they share one timer and one wakeup of their loop.

    1. Only the loop's thread changes it, so a coroutine joins without a lock, by adding to ``futures``.
    2. Once ``futures`` is empty, the timer is cancelled and no coroutine may join.
    """

    __slots__ = ("_timer", "earliest", "futures", "latest", "loop")

    def __init__(self, future: asyncio.Future[bool], position: int, deadline: float) -> None:
        self.loop = future.get_loop()
        self.earliest = deadline
        self.latest = deadline + TIMER_SLACK_SECONDS
        self.futures = {future: position}  # and the position of each one's call in the packet
        answered = False  # if the timer fires, the calls have timed out
        self._timer = self.loop.call_later(self.latest - time.monotonic(), self.resolve, answered)

    def resolve(self, answered: bool, positions: Container[int] | None = None) -> None:
        """Wake the coroutines that wait for these calls, by default all. Each one's future gets ``answered``."""
        futures = self.futures
        still_waiting = {}
        if positions is not None:
            still_waiting = {future: position for future, position in futures.items() if position not in positions}
        self.futures = still_waiting
        # A future is already done if its caller was cancelled.
        if woken := [future for future in futures if not future.done() and future not in still_waiting]:
            resume_tasks(self.loop, woken, answered)
        if not still_waiting:
            self._timer.cancel()

    def discard(self, future: asyncio.Future[bool]) -> None:
        self.futures.pop(future, None)
        if not self.futures:
            self._timer.cancel()


class Packet(Struct, eq=False, weakref=True):
    """Calls that are sent together. Their callers wait for the packet to complete.

    1. Calls are added or withdrawn only until `seal`; afterwards their number and order are fixed.
    2. ``size`` includes withdrawn calls, to match the client's accounting.
    3. A packet completes once, through `complete` or `fail`; later replies are ignored. ``done`` is set last.
    4. On completion, each waiting thread wakes the next. If all were woken at once, they would contend for the GIL and
       each would have to be woken twice. The first of ``_waiters`` is therefore woken on completion and whenever a
       waiter leaves.
    5. ``deadline`` is set by `close`. Every call in the packet has timed out by that deadline.
    6. A call in ``aborted`` has failed ahead of the packet, and nobody waits for it.
    """

    node_errors: NodeErrors | None = None  # explains why there is no reply
    calls: list[bytes] = []  # includes withdrawn calls, so that positions are stable
    sent_call_count: int = 0  # the number of calls not withdrawn
    size: int = 0
    call_counts: dict[str, int] = {}  # by method, from which its lane estimates the size of the reply
    sealed: bool = False
    max_timeout: float = 0.0  # the longest timeout of its calls, in seconds
    deadline: float = inf
    owners: dict[int, CallOwner | None] = {}  # by position
    _retrieved: set[int] | None = None  # the calls whose errors are not logged
    aborted: Mapping[int, tuple[bytes, BaseException]] = MappingProxyType({})  # by position: the call and its error
    stop_waiting_at: float = inf  # when to stop waiting for a group that was shut down
    collecting: bool = False  # True for a batch until its block exits cleanly; nothing is sent until then
    done: bool = False
    error: BaseException | None = None  # why it completed without a reply
    traces: tuple[CommandTrace, ...] = ()  # one per traced call
    sort_key: tuple[int, ...] = ()  # sort key among packets rerouted to other shards
    whole: bool = False  # all of its calls take effect together, or none does
    must_deliver: bool = False  # the client stays open for it, regardless of the deadline
    on_complete: Callable[[], None] | None = None  # called on completion
    awaiters: tuple[Awaiters, ...] = ()  # the most recent first
    reader: PendingReply | None = None  # the call in flight, while a waiter receives the reply itself
    pending_reply: PendingReply | None = None  # the call in flight, if the first waiter is to receive the reply itself
    _lock: threading.Lock = field(default_factory=new_lock)
    _waiters: list[threading.Lock] = []  # one per waiting thread, released to wake it
    _reply: Reply | None = None
    _first_result_index: int = 0
    _decoded: list[Any] | None = None
    plain_results: list[Any] | None = None  # set with ``_decoded`` if `outcome` would return each one unchanged
    _tracker: ErrorTracker | None = None  # only if a call may have failed
    _subscribers: tuple[SimpleQueue[Packet], ...] = ()
    _waiter_positions: dict[threading.Lock, int] = {}

    def add(self, call: bytes, timeout_s: float, owner: CallOwner | None = None) -> Result:
        """Append an encoded call, and return the `Result` through which its caller gets the outcome."""
        calls = self.calls
        position = len(calls)
        self.owners[position] = owner
        calls.append(call)
        self.sent_call_count += 1
        self.size += len(call)
        if timeout_s > self.max_timeout:
            self.max_timeout = timeout_s
        result = _allocate(Result)  # calling the class would enter the interpreter again, on every call
        result._packet = self
        result._position = position
        result._call_timeout_s = timeout_s
        return result

    def close(self) -> None:
        """Set the deadline by which all calls in the packet time out. No calls are added afterwards."""
        if self.deadline == inf:
            self.deadline = time.monotonic() + self.max_timeout

    def seal(self) -> list[bytes]:
        """Freeze the packet and return the calls to send."""
        with self._lock:
            self.sealed = True
            if self.sent_call_count == len(self.calls):
                return self.calls
            return [call for call in self.calls if call is not WITHDRAWN_CALL]

    def replace_calls(self, replace: Callable[[bytes], bytes]) -> None:
        with self._lock:
            self.calls[:] = map(replace, self.calls)

    def withdraw(self, positions: Sequence[int]) -> bool:
        """Withdraw all the calls at these positions, or none. Return False if it is too late."""
        with self._lock:
            if all(self.calls[position] is WITHDRAWN_CALL for position in positions):
                return True
            if self.sealed or self.done:
                return False
            for position in positions:
                if self.calls[position] is not WITHDRAWN_CALL:
                    self.sent_call_count -= 1
                    self.calls[position] = WITHDRAWN_CALL
            return True

    def time_out(self, positions: Sequence[int], timeout_s: float) -> None:
        """Withdraw these timed-out calls and raise CommandTimeout, unless the reply has just arrived.

        With empty ``positions``, the caller only stops waiting and the calls continue.
        """
        self.mark_retrieved(positions)
        if positions:
            is_withdrawn = self.withdraw(positions)
            if is_withdrawn:
                raise self.withdrawn_error()
        if not self.done:
            is_shut_down = self.stop_waiting_at != inf  # the wait may then have ended before the timeout
            span = "" if is_shut_down else f" within {timeout_s} s"
            raise self._timeout(
                f"no reply{span}",
                "A command may still take effect, at most once: call result() again to keep waiting, or read the "
                "state to check whether it took effect. A query is safe to repeat",
                outcome_known=False,
            )

    def withdrawn_error(self) -> CommandTimeout:
        return self._timeout(
            "the call could not be sent before its deadline", "It was withdrawn and has no effect", outcome_known=True
        )

    def _timeout(self, message: str, advice: str, *, outcome_known: bool) -> CommandTimeout:
        node_errors = self.node_errors or NodeErrors()
        return node_errors.timeout_error(message, advice, outcome_known=outcome_known)

    def check_sent(self) -> None:
        """Raise BadCall if the packet is an unsent batch, which cannot get a reply."""
        if self.collecting:
            raise BadCall("a batch is sent when its with block ends without an error: read the results after it")

    def fail(self, error: BaseException) -> None:
        self.complete(None, error=error)

    def complete(self, reply: Reply | None, start: int = 0, error: BaseException | None = None) -> None:
        """Complete with the results in ``reply`` beginning at position ``start``, or with ``error``."""
        with self._lock:
            if not self.done:
                self._reply = reply
                self._first_result_index = start
                self.error = error
                if error is not None or self.aborted or (reply is not None and reply.may_have_errors()):
                    self._track_errors()
                self.done = True
            # Wake a waiter even if already done, because Ctrl-C may have interrupted an earlier attempt here.
            if self._waiters and self._waiters[0].locked():
                self._waiters[0].release()
        if self.reader is not None:
            self._interrupt_reader()
        if self._subscribers:
            for subscriber in self._subscribers:
                subscriber.put(self)
            self._subscribers = ()
        if self.awaiters:
            self._wake_coroutines(answered=True)
        if self.on_complete is not None:
            # Taken and cleared in one statement, so that completing the packet again does not repeat it.
            on_complete, self.on_complete = self.on_complete, None
            on_complete()

    def abort(self, positions: Sequence[int], error: BaseException) -> None:
        """Fail these calls of a closed packet, and withdraw them if they are unsent. The other calls continue."""
        with self._lock:
            if self.done:
                return
            newly_aborted = {position: (self.calls[position], error) for position in positions}
            self.aborted = {**self.aborted, **newly_aborted}  # a new mapping, because it is read without the lock
        self.withdraw(positions)
        if len(self.aborted) == len(self.calls):
            self.fail(error)
            return
        # Wake the callers of the aborted calls, however they wait.
        with self._lock:
            for waiter in self._waiters:
                if self._waiter_positions[waiter] in self.aborted and waiter.locked():
                    waiter.release()
            unread = self.pending_reply
            self.pending_reply = None
        if unread is not None:  # the caller that was to receive the reply may not wait now
            unread.detach()
        self._interrupt_reader()
        for subscriber in self._subscribers:
            subscriber.put(self)
        self._wake_coroutines(answered=True, positions=self.aborted)

    def _interrupt_reader(self) -> None:
        """Wake the waiter that is receiving the reply itself, if its kind of call can be interrupted."""
        interrupt = getattr(self.reader, "interrupt", None)
        if interrupt is not None:
            interrupt()

    def _track_errors(self) -> None:
        """Attach an `ErrorTracker`, which logs the errors that nobody has retrieved when the packet is freed."""
        # A twin decodes the reply, because a reference to this packet would keep the tracker alive.
        twin = Packet(calls=self.calls, sent_call_count=self.sent_call_count, error=self.error, aborted=self.aborted)
        twin._reply = self._reply
        twin._first_result_index = self._first_result_index
        if self._retrieved is None:
            self._retrieved = set()
        if self._tracker is None:
            self._tracker = ErrorTracker(range(len(self.calls)), self._retrieved, twin._call_and_outcome)

    def _call_and_outcome(self, position: int) -> tuple[bytes, object]:
        """Return an encoded call with its error or raw result, for the `ErrorTracker`. A withdrawn call has neither."""
        if position in self.aborted:
            return self.aborted[position]
        call = self.calls[position]
        if call is WITHDRAWN_CALL:
            return call, None
        if self.error:
            return call, self.error
        return call, self.results()[position]

    def mark_retrieved(self, positions: Iterable[int] | None = None) -> None:
        """Keep the errors of these calls, by default all, from being logged as unretrieved."""
        if self._retrieved is None:  # the set is created on demand, since most packets never need it
            if self.done and self._tracker is None:  # no call has failed
                return
            with self._lock:
                if self._retrieved is None:
                    self._retrieved = set()
        if positions is None:
            positions = range(len(self.calls))
        self._retrieved.update(positions)

    def subscribe(self, completed: SimpleQueue[Packet]) -> None:
        """Put this packet in the queue, at least once, as soon as it is complete, and whenever calls are aborted."""
        current_process()  # fails the packet if it was inherited through a fork
        with self._lock:
            if not self.done:
                self._subscribers += (completed,)
                if not self.aborted:  # otherwise report the aborted calls now, and the completion later
                    return
        completed.put(self)

    def unsubscribe(self, completed: SimpleQueue[Packet]) -> None:
        with self._lock:
            self._subscribers = tuple(each for each in self._subscribers if each is not completed)

    def release_waiters(self) -> None:
        """Release all waiters because no reply is expected. One may still arrive later."""
        with self._lock:
            waiters = self._waiters
            self._waiters = []
            for waiter in waiters:
                if waiter.locked():
                    waiter.release()
        self._wake_coroutines(answered=False)

    def _wake_coroutines(self, *, answered: bool, positions: Container[int] | None = None) -> None:
        for each in self.awaiters:
            with contextlib.suppress(RuntimeError):  # the loop was closed, so it has no waiters
                each.loop.call_soon_threadsafe(each.resolve, answered, positions)

    def abandon(self, error: BaseException) -> None:
        """Fail in a forked child, which lacks the waiting threads and may have inherited a held lock."""
        self._lock = new_lock()
        self._waiters = []
        self.awaiters = ()
        self.pending_reply = None
        self.reader = None
        self.error = error
        self.done = True

    @property
    def waiter_count(self) -> int:
        """The number of callers waiting for completion."""
        with self._lock:
            if self.done:
                return 0
            count = len(self._waiters)
            if not count and self.reader is not None:  # a caller on the direct path reads without a waiter
                count = 1
            for group in self.awaiters:
                count += len(group.futures)
            return count

    def wait(self, timeout_s: float, position: int = NO_POSITION) -> bool:
        """Return whether the packet completes, or the call at ``position`` is aborted, within ``timeout_s`` seconds.

        The first waiter takes ``pending_reply``, if any, and receives the reply itself, which saves a thread switch.
        """
        current_process()  # fails the packet if it was inherited through a fork
        deadline = time.monotonic() + timeout_s
        waiter = threading.Lock()  # held from the start; another thread releases it to wake this one
        waiter.acquire()
        call: PendingReply | None = None
        try:
            with self._lock:
                if self.done or position in self.aborted:
                    return True
                self._waiter_positions[waiter] = position
                self._waiters.append(waiter)
                # One statement, so that after Ctrl-C either the packet or the handler below has the call.
                call, self.pending_reply = self.pending_reply, None
                if call is not None:
                    self.reader = call
            if call is not None:
                call.wait(max(0.0, deadline - time.monotonic()))
                self.reader = None
            is_woken = waiter.acquire(False)  # succeeds if the reply has already released it
            if not is_woken:
                wait_for(lambda seconds: waiter.acquire(timeout=seconds), deadline - time.monotonic())
            self._stop_waiting(waiter)
        except BaseException:  # Ctrl-C
            self._stop_waiting(waiter)
            if call is not None:
                self.reader = None
                call.detach()
            raise
        return self.done or position in self.aborted

    def _stop_waiting(self, waiter: threading.Lock) -> None:
        """Remove a thread's waiter and, if the packet is complete, wake the next one. This is idempotent."""
        with self._lock:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
            self._waiter_positions.pop(waiter, None)
            if self._waiters and self.done and self._waiters[0].locked():
                self._waiters[0].release()

    def add_awaiters(self, future: asyncio.Future[bool], position: int, deadline: float) -> Awaiters:
        """Resolve ``future`` to True once the call is complete, or to False if its caller should stop waiting."""
        self.check_sent()
        current_process()  # fails the packet if it was inherited through a fork
        added = Awaiters(future, position, deadline)
        with self._lock:
            earlier = self.awaiters
            if earlier and not earlier[0].futures:  # drop the most recent group if all its coroutines have left
                earlier = earlier[1:]
            self.awaiters = (added, *earlier)
        if self.done or position in self.aborted:  # it may have completed too early to see the new group
            added.resolve(answered=True)
        return added

    def outcome(self, position: int) -> Any:
        """Return the result of one call, or raise its exception."""
        if self._retrieved is not None:
            self._retrieved.add(position)
        if self.aborted and position in self.aborted:
            self.mark_retrieved((position,))
            _, error = self.aborted[position]
            raise copy_error(error)
        if self.calls[position] is WITHDRAWN_CALL:
            raise self.withdrawn_error()
        results = self._decoded
        if not results:
            results = self.results()
        result = results[position]
        if type(result) in PLAIN_TYPES:
            return result
        return unwrap_result(result)  # raises if the method did

    def outcomes(self) -> list[Any]:
        """Return the results of all calls in order, or raise the first exception among them."""
        self.mark_retrieved()
        has_withdrawn_calls = self.sent_call_count < len(self.calls)
        if has_withdrawn_calls and not self.aborted:  # `abort` also withdraws calls, but those have not timed out
            raise self.withdrawn_error()
        return [result if type(result) in PLAIN_TYPES else unwrap_result(result) for result in self.results()]

    def results(self) -> list[Any]:
        """Return the raw results, or raise the error that the packet failed with."""
        if self.error is not None:
            raise copy_error(self.error)
        if self._decoded is not None:
            return self._decoded

        # The reply covers a whole request. Take this packet's part, with one result per position.
        assert self._reply is not None
        results = self._reply.results()
        start = self._first_result_index
        if self.sent_call_count < len(self.calls):  # a withdrawn call has no result in the reply
            received = iter(results[start:])
            results = [None if call is WITHDRAWN_CALL else next(received) for call in self.calls]
        elif start > 0 or len(results) > len(self.calls):
            results = results[start : start + len(self.calls)]
        # One statement, so that other threads find either the reply or its results.
        self._decoded, self._reply = results, None

        # Let coroutines skip `outcome` if it would only return each result.
        is_complete = self.sent_call_count == len(results) and not self.aborted and self._retrieved is None
        if self.awaiters and is_complete and PLAIN_TYPES.issuperset(map(type, results)):
            self.plain_results = results

        # Drop the tracker if it turns out that no call has failed.
        tracker = self._tracker
        if tracker is not None and not self.aborted and Raised not in map(type, results):
            tracker.positions = ()  # so that its finalizer has nothing to log
            self._tracker = None
        return self._decoded


class Result(DeclaredResult[Value], metaclass=UsageHintMeta):
    """The result of a call that may still be in flight. ``handle.method.remote(...)`` returns it immediately.

    Use ``result.result()`` to wait for the value, ``await result`` in a coroutine, and ``result.done()`` to check
    whether it is ready. A Result works only in the process that made the call; send its value to other processes
    instead. `rayraft.get` and `rayraft.wait_ready` wait for several. An error that is never retrieved is logged.
    """

    __slots__ = ("_call_timeout_s", "_packet", "_position")

    def __init__(self, packet: Packet, position: int, timeout_s: float) -> None:
        self._packet = packet
        self._position = position
        self._call_timeout_s = timeout_s

    def _longest_wait(self) -> float:
        """Return how many seconds `result` may block by default."""
        return 0.0 if self.done() else self._call_timeout_s

    def done(self) -> bool:
        """Return True if the call has completed, so that `result` returns or raises immediately."""
        current_process()  # fails the packet if it was inherited through a fork
        return self._packet.done or self._position in self._packet.aborted

    def _parts(self) -> Sequence[Result]:
        """Return one result for each shard that the call went to."""
        return (self,)

    @property
    def failed(self) -> bool:
        """Whether the call has failed without a reply."""
        return self._packet.error is not None or self._position in self._packet.aborted

    def result(self, timeout: Duration | None = None, **_old_names: Any) -> Value:
        """Wait for the call to complete and return the method's return value, or raise its exception.

        Args:
            timeout: How many seconds to wait. Defaults to the handle's timeout. If a shorter wait times out, the call
                continues and you can call `result` again.

        Raises:
            CommandTimeout: No reply arrived in time. If its ``outcome_known`` is False, a command may still take
                effect, at most once.
            SessionExpired: The client's session expired, so the command may or may not have taken effect.
            CommandFailed: The method raised an exception that cannot be sent to the caller, or the command was skipped.
            TooStale: No node can guarantee state recent enough for ``max_staleness_s``.
            ClientClosed: This process closed the handle, or shut down the group or Ray, before the reply arrived.
            BadCall: The call belongs to a batch whose ``with`` block is still open, or ended with an exception.
        """
        if _old_names:  # decorating this method would slow down every call
            return _result_with_old_names(self, timeout, **_old_names)  # type: ignore[no-any-return]
        packet = self._packet
        if not packet.done:
            if packet.collecting:
                packet.check_sent()
            timeout = self._call_timeout_s if timeout is None else ANY_DURATION.check("timeout", timeout)
            try:
                arrived = packet.wait(timeout, self._position)
            except BaseException:  # Ctrl-C: the caller has given up on this call
                packet.mark_retrieved((self._position,))
                raise
            if not arrived:
                # After a wait shorter than the call's own timeout, the call continues.
                expired_positions = (self._position,) if timeout >= self._call_timeout_s else ()
                packet.time_out(expired_positions, timeout)
        try:
            return packet.outcome(self._position)  # type: ignore[no-any-return]
        except RayraftError as error:
            hide_library_frames(error)
            raise

    def __await__(self) -> Generator[Any, None, Value]:
        """Return or raise the same as `result`, without blocking the event loop."""
        packet = self._packet
        position = self._position
        if not packet.done:
            loop = asyncio.get_running_loop()
            deadline = time.monotonic() + self._call_timeout_s
            future: asyncio.Future[bool] = asyncio.Future(loop=loop)
            # Join the most recent group of coroutines if its timer suits this one. Otherwise start a new group.
            group = packet.awaiters[0] if packet.awaiters else None
            if (
                group is not None
                and group.loop is loop
                and group.futures
                and group.earliest <= deadline <= group.latest
                and not packet.aborted
            ):
                group.futures[future] = position
            else:
                group = packet.add_awaiters(future, position, deadline)
            try:
                arrived = yield from future
            except BaseException:  # cancelled: the caller has given up on this call
                group.discard(future)
                packet.mark_retrieved((position,))
                raise
            if not arrived:
                packet.time_out((position,), self._call_timeout_s)
        # A shortcut for `Packet.outcome`, set only if no call of the packet has failed or needs unwrapping.
        plain_results = packet.plain_results
        if plain_results is not None:
            return plain_results[position]  # type: ignore[no-any-return]
        return packet.outcome(position)  # type: ignore[no-any-return]

    # --- helpful errors for common mistakes ---------------------------------------------------------------------------

    if not TYPE_CHECKING:  # so that type checkers report these mistakes, too

        def __getattr__(self, name: str) -> NoReturn:
            raise missing_attribute_error(name)

        def __call__(self, *_: Any, **__: Any) -> NoReturn:
            raise BadCall(f"a rayraft Result is not a function: {WAIT_HINT}")

    def __reduce__(self) -> NoReturn:
        raise BadCall(
            f"a rayraft Result works only in the process that made the call, so pass on the value instead: {WAIT_HINT}"
        )

    def __repr__(self) -> str:
        state = "answered" if self.done() else "not answered yet"
        return f"<rayraft Result, {state}: {WAIT_HINT}>"


def unlogged[Value](result: Result[Value]) -> Result[Value]:
    """Keep a call's error from being logged, because the caller handles or ignores it. Return the same result."""
    for part in result._parts():
        part._packet.mark_retrieved((part._position,))
    return result


def is_retrieved(result: Result) -> bool:
    retrieved = result._packet._retrieved
    return retrieved is not None and result._position in retrieved


@normalize_arguments
def _result_with_old_names(result: Result, timeout: Duration | None) -> Any:
    return result.result(timeout)
