"""Park a client's calls whose guards are false, outside its ordered pipeline, and resend them when they are woken."""

import heapq
import itertools
import queue
import secrets
import threading
import time
from asyncio import _get_running_loop as running_loop
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from rayraft.client.guarded.call import WaitingCall
from rayraft.client.process.interrupts import SafeCondition, wait_for
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.requests.backlog import check_call_size, counted_size
from rayraft.client.results import Packet, Reply, unlogged
from rayraft.client.trace import CommandTrace
from rayraft.errors import ClientClosed, Overloaded
from rayraft.machine.api.guards import is_not_ready
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.machine.wire.requests import pack_calls
from rayraft.machine.wire.wait_polls import MAX_WAITING_BYTES, Roster, WaitPoll, Wakeups
from rayraft.util.locks import new_rlock

if TYPE_CHECKING:
    from rayraft.client.client import Client

LINGER_SECONDS = 1.0  # how long the thread outlives the last call
MAX_LOOP_BLOCK_SECONDS = 5.0  # a blocked event loop may hold up the very consumer that would make room


@dataclass(slots=True)
class EqualCalls:
    """Calls that must take effect in the order in which they were made. The dicts are ordered sets."""

    trying: deque[WaitingCall] = field(default_factory=deque)  # on their first attempt
    refused: dict[WaitingCall, None] = field(default_factory=dict)  # that attempt was not ready
    unsent: dict[WaitingCall, None] = field(default_factory=dict)  # an attempt could overtake the others
    calls: dict[WaitingCall, None] = field(default_factory=dict)  # all of them, including those on the roster
    must_move: bool = False  # a key has gone to another shard

    def lets_new_call_try(self, call: WaitingCall) -> bool:
        """Return whether a new call may be sent at once, because it cannot overtake another."""
        if self.must_move or len(self.calls) != len(self.trying):
            return False
        return not self.trying or self.trying[0].encoded == call.encoded


class WaitingRoom:
    """The pending calls of one client's waiting methods. One thread and one long poll serve them all.

    1. A call has at most one attempt in flight, and gets another only after "not ready" and before its deadline.
    2. Equal commands join the roster in order, once none of them is on its first attempt. Only identical ones make
       that attempt together. These are interchangeable, so a result goes to the oldest.
    3. The client never takes ``_lock``, so this may call the client while holding it.
    4. The calls of each method stay within `ClientConfig.max_open_bytes`. They share that limit with no other calls,
       which may be the ones that make their guard true.
    5. Equal calls move to another shard together and in order, once none of them has an attempt in flight.
    """

    def __init__(self, client: Client) -> None:
        self._client, self._lock = client, new_rlock()
        self._events: queue.SimpleQueue[Any] = queue.SimpleQueue()  # completed packets, and functions to call
        self._thread: threading.Thread | None = None
        self._numbers = itertools.count(1)
        self._calls: dict[int, WaitingCall] = {}
        self._lines: dict[object, EqualCalls] = {}
        self._attempts: dict[Packet, list[WaitingCall]] = {}
        self._deadlines: list[tuple[float, int]] = []  # a heap, which may include calls that have ended
        self._moving: list[list[WaitingCall]] = []  # lines on their way to the room of another shard's client
        self._roster = Roster(secrets.randbits(63))
        self._cancel_poll: Callable[[], None] = lambda: None
        self._left: deque[WaitingCall] = deque()  # served after their callers left; finalizers add to it
        self._bytes_by_method = Counter[str]()
        self._has_room = SafeCondition(self._lock)  # notified when a call leaves

    # --- called by other threads --------------------------------------------------------------------------------------

    def enter(self, call: WaitingCall, *, is_new: bool = True) -> None:
        """Take charge of a call. For a new one, raise the same as `Client.send`."""
        with self._lock:
            if is_new:
                self._admit(call)
            call.on_cancel = self._notify
            call.on_left = self._on_left
            call.outcome.node_errors = self._client.node_errors
            line = self._lines.get(call.line) or EqualCalls()
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="rayraft-waiting", daemon=True)
                thread.start()
                self._thread = thread
            if is_new and line.lets_new_call_try(call):
                self._send(call, call.reads)
                line.trying.append(call)
            else:
                line.unsent[call] = None
            line.calls[call] = None
            call.number = next(self._numbers)
            self._calls[call.number] = call
            self._lines[call.line] = line
            self._bytes_by_method[call.name] += self._size_of(call)
            if len(self._deadlines) > 4 * len(self._calls):
                self._deadlines = sorted(each for each in self._deadlines if each[1] in self._calls)
            heapq.heappush(self._deadlines, (call.deadline, call.number))
            if call.attempt is None:  # on this thread, so that the leader hears of it before the caller's next call
                self._advance(line)
                self._poll()
            if call.attempt is None or call.settings.timeout_s < LINGER_SECONDS:
                self._notify(call)

    def _size_of(self, call: WaitingCall) -> int:
        return counted_size(len(call.encoded), self._client.config)

    def _admit(self, call: WaitingCall) -> None:
        """Wait until a new call is within the limits, or raise. Hold the lock."""
        config = self._client.config
        check_call_size(config, len(call.encoded))
        deadline = call.deadline
        if running_loop() is not None:
            deadline = min(deadline, time.monotonic() + MAX_LOOP_BLOCK_SECONDS)
        while (size := self._bytes_by_method[call.name]) + self._size_of(call) > config.max_open_bytes:
            if not wait_for(self._has_room.wait, deadline - time.monotonic()) or time.monotonic() >= deadline:
                raise Overloaded(
                    f"calls of {call.name}() with {size} bytes are waiting for their guard (when=), and the limit is "
                    f"{config.max_open_bytes}, so this call was not sent: wait for earlier results before you send "
                    "more, or raise ClientConfig.max_open_bytes"
                )
            call.settings.client()  # raises if the handle was closed meanwhile
        if len(self._calls) >= config.max_open_calls:
            raise Overloaded(f"{len(self._calls)} calls are waiting: make fewer, or raise max_open_calls")

    def _notify(self, call: WaitingCall) -> None:
        self._events.put(partial(self._review, call))

    def _on_left(self, call: WaitingCall) -> None:
        """Take no lock here, because the garbage collector may be the caller."""
        if call.reads is None and call.received:
            self._left.append(call)
            self._events.put(lambda: None)
            if self._thread is None and self._client.process.is_current:
                self.log_leftovers()

    def log_leftovers(self) -> None:
        """Log the results that nobody has received. This runs the user's code, so do not hold the lock."""
        while self._left:
            with suppress(IndexError):  # another thread has taken it
                self._left.popleft().log_if_unread()

    def review_calls(self) -> None:
        """Fail the calls of handles that were closed, and let the thread of a closed client exit."""
        if self._thread is not None:
            self._events.put(self._has_room.notify_all)
        for call in self.calls():
            self._notify(call)

    def calls(self) -> list[WaitingCall]:
        return [*self._calls.copy().values(), *itertools.chain(*self._moving)]

    def last_poll(self) -> WaitPoll | None:
        return self._roster.last_poll()

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        wait_s = 0.0
        while self._client.process.is_current:
            is_idle = not self._handle_events(wait_s) and wait_s == LINGER_SECONDS
            while self._moving:
                self._move(self._moving[0])
                del self._moving[0]
            self.log_leftovers()
            with self._lock:
                is_needed = self._calls or self._roster.poll is not None
                if not is_needed and (self._client.closed or is_idle):
                    self._thread = None
                    break
                left = self._deadlines[0][0] - time.monotonic() if self._deadlines else LINGER_SECONDS
                wait_s = max(0.0, min(LINGER_SECONDS, left))
        self.log_leftovers()

    def _handle_events(self, wait_s: float) -> bool:
        events = []
        with suppress(queue.Empty):
            events.append(self._events.get(timeout=wait_s))
            events += [self._events.get_nowait() for _ in range(self._events.qsize())]
        with self._lock:
            for event in events:
                if isinstance(event, Packet):
                    for call in self._attempts.pop(event, []) if event.done else self._attempts.get(event, []):
                        self._review(call)
                else:
                    event()
            while self._deadlines and self._deadlines[0][0] <= time.monotonic():
                if (expired := self._calls.get(heapq.heappop(self._deadlines)[1])) is not None:
                    self._review(expired)
            self._poll()
        return bool(events)

    def _send(self, call: WaitingCall, reads: Reads | None) -> None:
        settings = call.settings
        tracing = CommandTrace(call.name, settings.trace, waits=False) if settings.trace and reads is None else None
        if tracing is not None:
            tracing.record_encoded()
        sent = self._client.send(call.encoded, settings.timeout_s, reads, settings.access.owner, tracing=tracing)
        call.attempt = unlogged(sent)
        if sent._packet not in self._attempts:
            sent._packet.subscribe(self._events)
        self._attempts.setdefault(sent._packet, []).append(call)

    def _complete(self, call: WaitingCall, result: Any) -> None:
        call.received.append(result)  # first, so that a caller who leaves from now on is noticed
        if call.has_left:
            self._on_left(call)
        call.outcome.complete(Reply(decoded=[result]))

    def _review(self, call: WaitingCall) -> None:
        """Act on a call's reply, deadline or cancellation."""
        if self._calls.get(call.number) is not call:
            return
        line, attempt = self._lines[call.line], call.attempt
        if attempt is not None and attempt.done():
            if not line.trying:
                self._settle(call, line)
        elif (error := self._reason_to_stop(call)) and (
            attempt is None or attempt._packet.withdraw([attempt._position])
        ):
            self._end(call, error if attempt is None else attempt._packet.withdrawn_error())
        self._advance(line)

    def _reason_to_stop(self, call: WaitingCall) -> BaseException | None:
        if not (self._client.closed or self._client.has_lost_keys):  # a removed shard's handle is closed too
            try:
                call.settings.client()
            except ClientClosed as error:  # other handles keep the client open
                return error
        return call.reason_to_stop()

    def _advance(self, line: EqualCalls) -> None:
        while line.trying and (attempt := line.trying[0].attempt) is not None and attempt.done():
            self._settle(line.trying.popleft(), line)
        if line.trying:
            return
        unlisted = [*line.refused, *line.unsent]
        line.refused, line.unsent = {}, {}
        if not line.must_move:
            for call in unlisted:
                self._park(call)
        elif all(call.attempt is None for call in line.calls):
            calls = [*line.calls]
            self._moving.append(calls)
            for call in calls:
                self._leave(call)
            self._events.put(lambda: None)  # this may be a caller's thread

    def _park(self, call: WaitingCall) -> None:
        other_python = self._client.other_python
        packet = pack_calls([call.encoded])
        call.parked.packet = packet if other_python is None else other_python.adapt_packet(packet)
        self._roster.add(call.number, call.parked)

    def _settle(self, call: WaitingCall, line: EqualCalls) -> None:
        attempt, call.attempt = call.attempt, None
        assert attempt is not None
        try:
            if attempt.failed:
                attempt.result()
            result = attempt._packet.results()[attempt._position]
        except Exception as error:
            self._end(call, error)
            return
        if not is_not_ready(result):
            served = next((older for older in line.refused if self._reason_to_stop(older) is None), call)
            self._leave(served)
            self._complete(served, result)
            if served is call:
                return
        line.refused[call] = None
        if (reason := self._reason_to_stop(call)) is not None:
            self._end(call, reason)

    def _leave(self, call: WaitingCall) -> None:
        line = self._lines[call.line]
        if call.attempt is not None and line.trying:
            line.trying.remove(call)
        line.refused.pop(call, None)
        line.unsent.pop(call, None)
        del line.calls[call]
        if not line.calls:
            del self._lines[call.line]
        del self._calls[call.number]
        self._roster.remove(call.number)
        self._bytes_by_method[call.name] -= self._size_of(call)
        self._has_room.notify_all()

    def _end(self, call: WaitingCall, error: BaseException) -> None:
        if isinstance(error, Elsewhere):
            line = self._lines[call.line]
            line.must_move = True
            line.unsent[call] = None
        else:
            self._leave(call)
            call.outcome.fail(error)

    def _move(self, calls: list[WaitingCall]) -> None:
        """Hand a line to the room of its new shard. One by one, a newer call could take a shorter route."""
        earlier = None
        calls_by_room = self._locate(calls)
        while len(calls_by_room) > 1 and calls_by_room != earlier:  # the key has moved again meanwhile
            earlier = calls_by_room
            calls_by_room = self._locate(calls)
        for room, arrivals in calls_by_room.items():
            room._take_over(arrivals)

    def _take_over(self, calls: list[WaitingCall]) -> None:
        with self._lock:
            for call in calls:
                try:
                    self.enter(call, is_new=False)
                except Exception as error:
                    call.outcome.fail(error)

    def _locate(self, calls: list[WaitingCall]) -> dict[WaitingRoom, list[WaitingCall]]:
        """Group calls by the room that now serves their key, and fail those that cannot go on."""
        calls_by_room: dict[WaitingRoom, list[WaitingCall]] = {}
        for call in calls:
            if call.outcome.done:
                continue
            try:
                if (error := self._reason_to_stop(call)) is not None:
                    raise error
                call.settings = call.locate()
                calls_by_room.setdefault(room_of(call), []).append(call)
            except Exception as error:
                call.outcome.fail(error)
        return calls_by_room

    def _poll(self) -> None:
        if (poll := self._roster.next_poll(self._client.session.id)) is None:
            return

        def on_response(response: Any) -> None:
            self._events.put(partial(self._on_response, poll, response))

        self._cancel_poll()
        try:
            self._cancel_poll = self._client.poll(poll, on_response)
        except Exception as error:
            on_response(error)

    def _on_response(self, poll: WaitPoll, response: Wakeups | BaseException) -> None:
        if isinstance(response, BaseException):
            self._end_parked_calls(response)
            return
        if poll is self._roster.poll:
            self._end_refused_calls(response.refused)
        for call in [self._calls[number] for number in self._roster.on_response(poll, response)]:
            if call.attempt is not None:
                continue
            try:
                if (error := self._reason_to_stop(call)) is not None:
                    raise error
                self._send(call, call.reads and LINEARIZABLE)  # another node may not have the leader's state yet
            except Elsewhere as error:  # all calls must move, and in their order
                self._end_parked_calls(error)
                return
            except Exception as error:
                self._end(call, error)

    def _end_refused_calls(self, numbers: list[int]) -> None:
        for call in filter(None, map(self._calls.get, numbers)):
            if call.attempt is None:
                error = Overloaded(
                    f"the leader holds {MAX_WAITING_BYTES >> 20} MiB of calls that wait for their guards (when=), "
                    f"which is its limit, so {call.name}() had no effect: repeat it later, or let fewer large calls "
                    "wait at once"
                )
                self._end(call, error)

    def _end_parked_calls(self, error: BaseException) -> None:
        self._client.leave_waiting_lines()
        for call in [*self._calls.values()]:
            if call.attempt is None:
                self._end(call, error)
        self._cancel_poll()
        self._roster = Roster(secrets.randbits(63))
        for line in [*self._lines.values()]:
            self._advance(line)

    def check_invariants(self) -> None:
        with self._lock:
            assert sum(len(line.calls) for line in self._lines.values()) == len(self._calls), "each call is in one line"
            for line in self._lines.values():
                assert not any(call.attempt for call in [*line.refused, *line.unsent]), "1"
                assert len({call.encoded for call in [*line.trying, *line.refused]}) <= 1, "2: they are identical"
                unlisted = len(line.trying) + len(line.refused) + len(line.unsent)
                assert not line.trying or len(line.calls) == unlisted, "2: none is on the roster yet"
            assert self._bytes_by_method.total() == sum(map(self._size_of, self._calls.values())), "4: the byte count"


def room_of(call: WaitingCall) -> WaitingRoom:
    return call.settings.access.client(call.settings.timeout_s)[0].waiting_room
