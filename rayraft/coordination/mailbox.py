"""Receives the coordinator's notifications that this process was granted, or has lost, a lock, job or run."""

import asyncio
import contextlib
import itertools
import queue
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.client import CLOSED_MESSAGE, Client, KeepAlive
from rayraft.client.durability import QUORUM
from rayraft.client.handle import Handle, group_of, provider_of, timeout_of, waits_for_archive
from rayraft.client.process.identity import this_process
from rayraft.client.process.process_exit import run_with_timeout
from rayraft.client.requests.node_errors import copy_error
from rayraft.client.results import Result
from rayraft.client.started import Withdrawal
from rayraft.client.waiting import (
    MIN_REPLY_TIMEOUT_SECONDS,
    LazyCall,
    SyncOrAsync,
    Timeouts,
    Waitable,
    WaitableFuture,
    WaitGenerator,
)
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.coordination.lease import ProcessLease
from rayraft.errors import (
    ArchiveFenced,
    ArchiveUnavailable,
    ClientClosed,
    CommandTimeout,
    LockLost,
    RayraftError,
    Unreadable,
    WrongGroup,
)
from rayraft.machine.api.change_feed import POLL_FROM_CURRENT_POSITION, Poll, PollResponse
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.coordination.holdings import RUN_OWNER
from rayraft.machine.coordination.places import batch_of
from rayraft.machine.pickling.portable import first_string
from rayraft.machine.wire.spare_polls import spare_poll
from rayraft.util.hooks import holding_releasers
from rayraft.util.locks import new_lock
from rayraft.util.per_process import PerProcess, current_process, per_process_lock

if TYPE_CHECKING:
    from rayraft.coordination.held import Holding

_ticket_numbers = itertools.count(1)  # a ticket also contains the name of its process
# Commands that a closed client could not send, by group and gateway.
_unsent_commands = PerProcess(dict[tuple[str, object], list[tuple[str, tuple[Any, ...]]]])
_creation_lock = per_process_lock()
_mailboxes: PerProcess[weakref.WeakSet[Mailbox]] = PerProcess(weakref.WeakSet)
# What the application holds, by ticket. This also keeps the mailboxes and their clients, which report that it is alive.
_kept_holdings: PerProcess[dict[str, Holding]] = PerProcess(dict)
_UNSET: Final = object()
# Called before a workflow blocks on other runs. Its worker then takes another run, possibly one of those.
RELEASE_WORKER_SLOT: ContextVar[Callable[[], None]] = ContextVar("rayraft_free_slot", default=lambda: None)
# How long a timed-out request waits for its withdrawal to be confirmed. If the group does not reply, the withdrawal
# completes later.
WITHDRAW_TIMEOUT_SECONDS = 0.5
RECONNECT_SECONDS = 1.0  # between attempts to reach an unavailable group
FIRST_POLL_WAIT_SECONDS = 1.0  # connecting blocks for that poll, so that requests are sent at once and in order
MAX_SPARE_POLLS = 8
SPARE_POLL_LATENCY_SECONDS = 0.005  # if commands are faster, a poll's round trip is too short to justify spare polls
# A ticket of these commands gets one grant and no updates, so its grant may overtake earlier events.
_SINGLE_GRANT_COMMANDS: Final = frozenset({"acquire", "take"})
_RELEASE_COMMANDS: Final = frozenset({"leave", "put_back"})


class Waiter:
    """A request to the coordinator, tracked from before it is sent until it is granted or abandoned.

    1. However the wait ends, the request leaves the wait queue unless it is known to be granted or refused.
    """

    def __init__(self, mailbox: Mailbox, ticket: str, place: str) -> None:
        self._mailbox = mailbox
        self.ticket, self.place = ticket, place
        self.early_response: Any = _UNSET  # a response that arrived before the caller started waiting
        # The latest event for the ticket, which may overtake the response. None means that the ticket is lost.
        self.latest_response: Any = _UNSET
        self.lost_jobs: list[str] = []  # the tickets of a batch whose loss may have overtaken the response
        self.pending_response: WaitableFuture | None = None
        self.is_settled = self.is_withdrawn = False

    def close(self) -> None:
        """Leave the wait queue, unless the request is already settled."""
        if not self.is_settled:
            self._mailbox.abandon_ticket(self.ticket)
            self.is_settled = True
        self._mailbox.waiters.pop(self.ticket, None)

    def response_future(self) -> WaitableFuture:
        """Return a future for the response."""
        arrival = WaitableFuture()
        with self._mailbox.lock:
            self.pending_response = arrival
            if self._mailbox.error is not None:
                arrival.set_exception(copy_error(self._mailbox.error))
            elif self.early_response is not _UNSET:
                arrival.resolve(self.early_response)
        return arrival

    def deliver(self, response: Any) -> None:
        """Accept the group's response for the ticket. The same response may be delivered twice."""
        with self._mailbox.lock:
            arrival = self.pending_response
            if arrival is None and self.early_response is _UNSET:
                self.early_response = response
        if arrival is not None:
            arrival.resolve(response)

    def replay_events(self) -> None:
        """Pass the events that have overtaken the response to the holdings that were made from it."""
        if self.latest_response is not _UNSET:
            self._mailbox._update_holding(self.ticket, self.latest_response)
        for ticket in self.lost_jobs:
            self._mailbox._mark_lost(ticket)

    def __del__(self) -> None:
        if not getattr(self, "is_settled", True) and not self._mailbox.is_inherited:  # Ctrl-C interrupted `close`
            run_in_background(partial(self._mailbox.abandon_ticket, self.ticket))


class Mailbox:
    """The events from one coordinator for this process. All waiting threads and coroutines share one poll.

    1. A ticket is registered before its command is sent, so no response is missed.
    2. Every waiting ticket gets one response or an error.
    3. A command sent with `post_command` arrives unless the process exits first, which has the same effect.
    4. A `SparePoll` only delivers grants early. Losses, the lease and the feed position come from the regular poll.
    5. Handles with ``durability="archive"`` have a separate mailbox, which sees only events that are archived.
    6. The coroutines of one event loop send their requests in the order in which they make them.
    """

    def __init__(self, coordinator: Handle) -> None:
        """Create the mailbox. It receives no events until `connect` is called."""
        self.coordinator = coordinator
        self._group_key = coordinator.name, getattr(group_of(coordinator), "address", None)
        self._timeout_s = timeout_of(coordinator)
        self._is_archived = waits_for_archive(coordinator)
        self._client: Client
        self._keepalive: KeepAlive
        self._topic = f"@{this_process()}"
        self.lock = new_lock()  # never held while sending
        self.waiters: dict[str, weakref.ref[Waiter]] = {}
        self._holdings: dict[str, weakref.ref[Holding]] = {}
        self._posted_commands: deque[tuple[str, tuple[Any, ...], Result]] = deque()  # fire-and-forget commands
        self._is_polling = False
        self._early_grant_waiters: weakref.WeakValueDictionary[str, Waiter] = weakref.WeakValueDictionary()
        self._spare_polls = 0  # in flight
        self.polling_started = WaitableFuture()
        self._starting: dict[asyncio.AbstractEventLoop, deque[object]] = {}  # the coroutines in `until_ready`
        self.lease = ProcessLease()
        self.error: BaseException | None = None
        self._process = current_process()
        _mailboxes().add(self)
        _deferred_callbacks()  # a finalizer cannot safely start the thread

    @property
    def is_inherited(self) -> bool:
        """Whether its tickets belong to an ancestor of this process. If so, it sends nothing."""
        return not self._process.flag[0]

    @classmethod
    def for_handle(cls, handle: Handle, timeout_s: float | None = None) -> Mailbox:
        """Return the mailbox for the group of ``handle``.

        Raise the errors of `check_coordinator`, or ClientClosed if the handle is closed.
        """
        access = provider_of(check_coordinator(handle))
        mailbox: Mailbox | None = access.mailbox
        if mailbox is None or mailbox.is_inherited:
            made = cls(handle)
            with _creation_lock():  # another thread may do the same
                if access.mailbox is mailbox:
                    access.mailbox = made
                mailbox = access.mailbox or made
        if not mailbox._is_polling:
            mailbox.connect(timeout_of(handle) if timeout_s is None else timeout_s)
        return mailbox

    def connect(self, timeout_s: float) -> None:
        """Start polling for events. Raise ClientClosed if the handle is closed."""
        client, keepalive = provider_of(self.coordinator).client(timeout_s)
        with self.lock:
            if self._is_polling:  # another thread connected first
                return
            self._client, self._keepalive = client, keepalive
            self.polling_started, self.error, self._is_polling = WaitableFuture(), None, True
        try:
            self._send_poll(Poll("", POLL_FROM_CURRENT_POSITION, self._topic, exact=True, state=False))
        except BaseException:
            self._is_polling = False
            raise
        self._resend_failed()
        self.polling_started.wait_done(min(timeout_s, FIRST_POLL_WAIT_SECONDS))

    @property
    def is_ready(self) -> bool:
        """Whether a request can skip `until_ready`."""
        return self.polling_started.done() and not self._starting

    def until_ready(self, timeout_s: float) -> SyncOrAsync:
        """Wait for the first poll and, in a coroutine, for the earlier requests that it has yet to wake."""
        started = self.polling_started.with_timeout(timeout_s)

        async def in_order() -> None:
            loop, turn = asyncio.get_running_loop(), object()
            turns = self._starting.setdefault(loop, deque())
            turns.append(turn)
            try:
                await started
                while turns[0] is not turn:
                    await asyncio.sleep(0)
            finally:
                turns.remove(turn)
                if not turns:
                    del self._starting[loop]

        return SyncOrAsync(started.result, in_order)

    def _send_poll(self, poll: Poll, *, is_spare: bool = False) -> None:
        """Send a poll. The client must not keep the mailbox alive, because the mailbox keeps the client open."""
        mailbox_ref = weakref.ref(self)

        def deliver(news: PollResponse | BaseException) -> None:
            if (mailbox := mailbox_ref()) is not None:
                (mailbox._on_spare_poll_response if is_spare else mailbox._on_poll_response)(news)

        self._client.poll(poll, deliver, provider_of(self.coordinator).owner)

    def expect_grant(self, waiter: Waiter) -> None:
        """Send a spare poll if several requests wait, so that one grant does not delay the next by a round trip."""
        with self.lock:
            self._early_grant_waiters[waiter.ticket] = waiter
            if self._spare_polls >= min(len(self.waiters) - 1, MAX_SPARE_POLLS):
                return
            self._spare_polls += 1
        try:
            self._send_poll(spare_poll(self._topic), is_spare=True)
        except RayraftError as error:  # the regular poll reports it
            self._on_spare_poll_response(error)

    def _on_spare_poll_response(self, response: PollResponse | BaseException) -> None:
        with self.lock:
            self._spare_polls -= 1
        if isinstance(response, BaseException):
            return
        for ticket, grant in (self._decode_event(data) for _, _, data in response.events if data is not None):
            if grant is not None and (waiter := self._early_grant_waiters.get(ticket)) is not None:
                waiter.deliver(grant)

    # --- tickets ------------------------------------------------------------------------------------------------------

    def new_waiter(self, place: str, suffix: str = "") -> Waiter:
        """Return a `Waiter` with a new ticket (request ID). An early response is buffered until it is awaited."""
        if self.error is not None:
            raise copy_error(self.error)
        waiter = Waiter(self, f"{self._topic[1:]}#{next(_ticket_numbers)}{suffix}", place)
        self.waiters[waiter.ticket] = weakref.ref(waiter)
        return waiter

    def _live_waiters(self) -> list[Waiter]:
        return [waiter for each in [*self.waiters.values()] if (waiter := each()) is not None]

    def withdraw(self, place: str) -> None:
        """Abandon this process's pending requests for a primitive, and release its holdings there."""
        for waiter in self._live_waiters():
            if waiter.place == place:
                waiter.is_withdrawn = True
                waiter.deliver(None)
        for ticket, each in [*self._holdings.items()]:
            if getattr(each(), "place", None) == place:
                self._revoke(ticket)

    def track_holding(self, holding: Holding) -> None:
        """Register a held lock, job or run, so that it is notified if this process loses it."""
        self._holdings[holding.ticket] = weakref.ref(holding)
        if isinstance(self.error, ArchiveFenced):  # the refusal overtook the grant
            self._mark_lost(holding.ticket)

    def keep_holding(self, holding: Holding) -> None:
        """Keep a lock or job until it is released or lost, even if the application has no reference to it."""
        _kept_holdings()[holding.ticket] = holding
        if holding.ticket not in self._holdings:  # it is lost already
            _kept_holdings().pop(holding.ticket, None)

    def untrack_holding(self, ticket: str, holding: Holding | None = None) -> None:
        """Stop sending loss notifications for this request ID, unless another object has replaced ``holding``."""
        if holding is None or self._holdings.get(ticket) is weakref.ref(holding):
            self._holdings.pop(ticket, None)
            _kept_holdings().pop(ticket, None)

    def _revoke(self, ticket: str) -> None:
        """Release the lock, job or run with this request ID, and notify its holder of the loss."""
        self._mark_lost(ticket)
        self.post_command("leave", ticket)

    def release_all(self) -> None:
        """Leave every wait queue and release every holding, because the handle is closed."""
        if self.is_inherited:
            return
        self._fail(ClientClosed(CLOSED_MESSAGE))
        # A client whose group is gone raises, which must not keep the exit hook from the other holdings and groups.
        for ticket in [*self._holdings]:
            with contextlib.suppress(RayraftError):
                self._revoke(ticket)
        for ticket in [*self.waiters]:
            with contextlib.suppress(RayraftError):
                self.abandon_ticket(ticket)

    # --- events (any thread) ------------------------------------------------------------------------------------------

    def _on_poll_response(self, response: PollResponse | BaseException) -> None:
        if isinstance(response, BaseException):
            self._fail(response)
            if isinstance(response, (ArchiveFenced, WrongGroup)):  # another group now grants them to other processes
                for ticket in [*self._holdings]:
                    self._mark_lost(ticket)
            elif self._holdings and not isinstance(response, ClientClosed):
                threading.Thread(target=self._reconnect, name="rayraft-come-back", daemon=True).start()
            return
        if not self._is_polling:
            return
        lease_valid = self.lease.renew(response.trust)
        missed = response.state is not None
        home = response.home if lease_valid or missed else ""  # with an empty home, the poll returns immediately
        refusal = None
        try:
            self._send_poll(Poll(home, response.position, self._topic, exact=True, state=False))
        except Exception as error:  # a client that closes between two polls has no poll to fail
            refusal = error
        if not self.polling_started.done():
            self.polling_started.set_result(None)
            missed = bool(self._holdings) or not lease_valid  # events may have been missed while disconnected
        if refusal is None:
            if missed:
                threading.Thread(target=self._resync_tickets, name="rayraft-catch-up", daemon=True).start()
            self._resend_failed()
        for _, _, data in response.events:
            if data is not None:
                self._deliver(*self._decode_event(data))
        if refusal is not None:  # after the events, which may include grants that cannot be undone
            self._on_poll_response(refusal)

    def _decode_event(self, data: bytes) -> tuple[str, Any]:
        """Return an event's ticket and response. An unreadable response becomes an error for its waiter alone."""
        try:
            return unwrap_result(decode_results(data)[0])  # type: ignore[no-any-return]
        except Unreadable as error:
            return first_string(decode_results(data)[0].data), error

    def _reconnect(self) -> None:
        """Resume polling once the group restarts, because the group still counts this process as a holder."""
        while self._holdings and not self._is_polling and not self.is_inherited:
            time.sleep(RECONNECT_SECONDS)
            try:
                self.connect(self._timeout_s)
            except ClientClosed:
                return
            except RayraftError:  # the group is still unavailable
                continue

    def _deliver(self, ticket: str, response: Any) -> None:
        reference = self.waiters.get(ticket)
        if reference is not None and (waiter := reference()) is not None:
            waiter.latest_response = response
            if response is not None:
                waiter.deliver(response)
        elif response is None and (reference := self.waiters.get(batch_of(ticket))) and (waiter := reference()):
            waiter.lost_jobs.append(ticket)
        self._update_holding(ticket, response)

    def _update_holding(self, ticket: str, response: Any) -> None:
        """Forward a coordinator event to the held lock, job or run with this request ID."""
        if response is None:
            self._mark_lost(ticket)
        elif (held := self._holdings.get(ticket)) is not None and (holding := held()) is not None:
            holding.update(response)

    def _mark_lost(self, ticket: str) -> None:
        holding = self._holdings.pop(ticket, None)
        if holding is not None and (alive := holding()) is not None:
            alive.lose()
        _kept_holdings().pop(ticket, None)

    def _fail(self, error: BaseException) -> None:
        with self.lock:
            self.error, self._is_polling = error, False
            waiting = [waiter.pending_response for waiter in self._live_waiters()]
        for arrival in (self.polling_started, *waiting):
            if arrival is not None:
                arrival.resolve(copy_error(error))

    def _resync_tickets(self) -> None:
        """Query the state of all tickets after events were missed. Block until the group replies."""
        waiting = {each.ticket: each.pending_response for each in self._live_waiters()}
        tickets = [*waiting, *self._holdings]
        answers: dict[str, Any] | None = None
        while answers is None and self._is_polling:
            try:
                answers = self._query_answers(tickets)
            except RayraftError:  # the group is unavailable
                time.sleep(RECONNECT_SECONDS)
        for ticket, answer in (answers or {}).items():
            if answer is not None:
                self._deliver(ticket, answer)
            elif ticket not in waiting:
                self._mark_lost(ticket)
            elif (arrival := waiting[ticket]) is not None:  # otherwise its command may still be in flight
                arrival.resolve(LockLost("the group has no record of this request: send it again"))
        if answers is not None:
            self.lease.resume()

    def _query_answers(self, tickets: list[str]) -> dict[str, Any]:
        call = encode_call("answers", (tickets,), {})
        try:
            return self._client.query(call, self._timeout_s, waits=True).result()  # type: ignore[no-any-return]
        except Unreadable as error:  # one job must not hide the answers for the other tickets
            if len(tickets) == 1:
                return {tickets[0]: error}
        return {ticket: self._query_answers([ticket]).get(ticket) for ticket in tickets}

    # --- commands -----------------------------------------------------------------------------------------------------

    def post_command(self, method: str, ticket: str, *args: Any) -> None:
        """Send a fire-and-forget command, batched with the next command if one follows immediately."""
        if self.is_inherited or ticket.startswith(RUN_OWNER):  # a run's holdings outlive this process
            return
        self.untrack_holding(ticket)
        timeout_s = self._timeout_s if method == "finish" else min(self._timeout_s, MIN_REPLY_TIMEOUT_SECONDS)
        try:
            result = self._client.command_soon(encode_call(method, (ticket, *args), {}), timeout_s)
            self._posted_commands.append((method, (ticket, *args), result))
            if self._is_archived and method in _RELEASE_COMMANDS:
                self._release_during_outage(method, ticket, timeout_s)
        except ClientClosed:
            _unsent_commands().setdefault(self._group_key, []).append((method, (ticket, *args)))
        with contextlib.suppress(IndexError):  # another thread may be draining the queue too
            if self._posted_commands[0][2].done():
                self._resend_failed()

    def _release_during_outage(self, method: str, ticket: str, timeout_s: float) -> None:
        """Also send a release at quorum durability while the archive is down, so that other clients can go on."""
        if isinstance(self._client.node_errors.cause, ArchiveUnavailable):
            client = provider_of(self.coordinator).with_durability(QUORUM).current_client
            if client is not None and not client.closed:
                client.command_soon(encode_call(method, (ticket,), {}), timeout_s)

    def abandon_ticket(self, ticket: str) -> None:
        """Leave the wait queue. Anything granted in the meantime is returned as if it had never been taken."""
        self.post_command("put_back", ticket)

    def release_later(self, ticket: str) -> None:
        """Release a lock, job or run in the background. Safe to call from the garbage collector."""
        if not self.is_inherited:
            run_in_background(partial(self.post_command, "leave", ticket))

    def timeout_error(self, seconds: float) -> CommandTimeout:
        """Return the error for a request that got no response in time."""
        advice = (
            "The request was withdrawn, so nothing will be acquired for it later. Try again when the group is available"
        )
        return self._client.node_errors.timeout_error(f"no response within {seconds:g} s", advice, outcome_known=True)

    def _resend_failed(self) -> None:
        """Drop the commands that were acknowledged, and resend those whose outcome is unknown."""
        to_resend = _unsent_commands().pop(self._group_key, []) if self._is_polling else []
        with self.lock:
            while self._posted_commands and self._posted_commands[0][2].done():
                method, args, result = self._posted_commands.popleft()
                if result.failed:
                    to_resend.append((method, args))
        for method, args in to_resend:
            self.post_command(method, *args)

    def flush(self, group: Handle) -> WaitGenerator[bool]:
        """Wait until the group has applied all posted commands, so that later reads see their effects.

        Return whether it was necessary to wait.
        """
        if self.is_inherited or all(result.done() for _, _, result in [*self._posted_commands][-1:]):
            return False
        # A no-op that acts as a barrier, since commands apply in order.
        yield LazyCall(group.withdraw, f"{self._topic[1:]}#0")
        return True


def run_in_background(work: Callable[[], None], delay: float = 0.0) -> None:
    """Run ``work`` in a background thread, for callers such as the poll thread and the garbage collector.

    Callbacks run in order, so ``delay`` must be short: it holds up all later callbacks.
    """
    _deferred_callbacks().put((time.monotonic() + delay, work))


@PerProcess
def _deferred_callbacks() -> queue.SimpleQueue[tuple[float, Callable[[], None]]]:
    """Start the background thread, and return its queue of due times and callbacks."""
    callbacks: queue.SimpleQueue[tuple[float, Callable[[], None]]] = queue.SimpleQueue()

    def run() -> None:
        while True:
            due, work = callbacks.get()
            time.sleep(max(0.0, due - time.monotonic()))
            # The group or Ray is unavailable, which the application notices anyway.
            with contextlib.suppress(Exception):
                work()

    threading.Thread(target=run, name="rayraft-helper", daemon=True).start()
    return callbacks


@holding_releasers.append
def _release_all_holdings(applies_to: Callable[[Handle], bool]) -> None:
    mailboxes = [mailbox for mailbox in [*_mailboxes()] if applies_to(mailbox.coordinator)]

    def release() -> None:
        for mailbox in mailboxes:
            if not (mailbox._holdings or mailbox.waiters) or mailbox._client.is_responsive():
                mailbox.release_all()

    if mailboxes:
        run_with_timeout(release, "releasing this process's locks and jobs")


def request_many(
    coordinator: Handle, command: str, count: int, *args: Any, make: Callable[[str, Any], Any], suffix: str = ""
) -> list[Any]:
    """Request up to ``count`` grants in one non-blocking command. See `request` for a single grant."""
    mailbox = Mailbox.for_handle(coordinator)
    waiters = [mailbox.new_waiter("", suffix) for _ in range(count)]
    try:
        answers = getattr(coordinator, command)([each.ticket for each in waiters], *args)
        made = [make(each.ticket, answer) for each, answer in zip(waiters, answers, strict=False)]
        for each in waiters:
            each.is_settled = True
            each.replay_events()
        return made
    finally:
        for each in waiters:
            each.close()


def request(
    coordinator: Handle,
    command: str,
    name: str,
    timeout_s: float | None,
    *args: Any,
    make: Callable[[str, Any], Any] = lambda ticket, answer: answer,
    is_final: bool = False,
    suffix: str = "",
    on_queued: Callable[[], None] = lambda: None,
    on_unreadable: Callable[[str, Unreadable], None] = lambda ticket, error: None,
    max_queued_s: float | None = None,
) -> WaitGenerator[Any]:
    """Send a command that may have to queue. Return the response, or ``make(ticket, response)``.

    ``command`` receives ``name``, a new ticket that ends in ``suffix``, and ``args``. It returns None if the
    ticket has to wait. A caller that stops waiting for any reason leaves the queue and releases any late grant. After
    ``timeout_s``, return None, or raise CommandTimeout if the group has not replied at all. ``is_final`` means that a
    grant cannot be undone, so it counts even if it arrives late. Exceptions from the command propagate.
    ``max_queued_s`` ends the wait in the queue sooner, without shortening the wait for any reply.
    """
    limits = Timeouts(timeout_s, timeout_of(check_coordinator(coordinator)))
    mailbox = Mailbox.for_handle(coordinator, limits.reply_seconds_left)
    if not mailbox.is_ready:
        try:
            yield mailbox.until_ready(limits.reply_seconds_left)
        except TimeoutError:
            raise mailbox.timeout_error(limits.reply_timeout_s) from None
    group = coordinator if timeout_s is None else coordinator.options(timeout=limits.reply_seconds_left)
    waiter = mailbox.new_waiter(name, suffix)
    withdrawal: Withdrawal | None = None

    def outcome_of(awaited: Waitable) -> WaitGenerator[Any]:
        """Wait even if the caller is cancelled, if it has to learn of a grant that cannot be undone."""
        nonlocal withdrawal
        try:
            return (yield awaited)
        except Withdrawal as error:
            if not is_final or withdrawal is not None:
                raise
            withdrawal = error
            return (yield error.interrupted)

    try:
        sent_at = time.monotonic()
        answer = yield from outcome_of(LazyCall(getattr(group, command), name, waiter.ticket, *args))
        if answer is None:
            arrival = waiter.response_future()
            if command in _SINGLE_GRANT_COMMANDS and time.monotonic() - sent_at >= SPARE_POLL_LATENCY_SECONDS:
                mailbox.expect_grant(waiter)
            RELEASE_WORKER_SLOT.get()()
            on_queued()
            waits = [seconds for seconds in (limits.seconds_left, max_queued_s) if seconds is not None]
            try:
                answer = yield arrival.with_timeout(min(waits, default=None) if withdrawal is None else 0)
            except (TimeoutError, Withdrawal) as error:
                if isinstance(error, Withdrawal):
                    if not is_final:
                        raise
                    withdrawal = error
                last_s = MIN_REPLY_TIMEOUT_SECONDS if is_final else WITHDRAW_TIMEOUT_SECONDS
                if max_queued_s is not None:  # the caller may have time left
                    seconds_left = limits.seconds_left
                    last_s = max(last_s, timeout_of(coordinator) if seconds_left is None else seconds_left)
                group = coordinator.options(timeout=min(timeout_of(coordinator), last_s))
                waiter.is_settled = yield from outcome_of(LazyCall(group.withdraw, waiter.ticket))
                if waiter.is_settled:
                    if withdrawal is not None:
                        raise withdrawal from None
                    return None
                answer = yield from outcome_of(arrival.with_timeout(timeout_of(coordinator)))  # granted just now
        if mailbox.error is not None and not is_final:
            raise copy_error(mailbox.error)
        made = make(waiter.ticket, answer)
        waiter.replay_events()
        if waiter.is_withdrawn:
            return None
        waiter.is_settled = True
        return made
    except Unreadable as error:
        on_unreadable(waiter.ticket, error)  # before the grant is put back
        raise
    except CommandTimeout as error:
        if is_final:
            raise
        if waiter.pending_response is not None and mailbox.error is None:
            return None
        raise copy_error(mailbox.error or mailbox.timeout_error(limits.reply_timeout_s)) from error.__cause__
    finally:
        waiter.close()
