"""What the coordinator has to tell this process: that its turn has come, or that it has lost something."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.client import CLOSED, Client, KeepAlive
from rayraft.client.handle import Handle
from rayraft.client.identity import this_process
from rayraft.client.results import Result
from rayraft.client.trouble import own
from rayraft.client.waiting import ANSWER_SECONDS, Arrival, Calling, Limits, Steps
from rayraft.coordination.lease import ProcessLease
from rayraft.errors import BadCall, ClientClosed, CommandTimeout, LockLost, RayraftError
from rayraft.machine.calls import encode_call
from rayraft.machine.feed import FROM_NOW, News, Poll, decode_value

if TYPE_CHECKING:
    from rayraft.coordination.held import Holding

_numbers = itertools.count(1)
_unsent: dict[str, list[tuple[str, tuple[Any, ...]]]] = {}  # by group: commands that a closed client could not send
_making = threading.Lock()
_mailboxes: weakref.WeakSet[Mailbox] = weakref.WeakSet()
_deferred: SimpleQueue[tuple[float, Callable[[], None]]] = SimpleQueue()  # when, and what
_NOTHING: Final = object()
# Called before a workflow waits for others. Its worker then takes another run, which may be one of those.
FREE_SLOT: ContextVar[Callable[[], None]] = ContextVar("rayraft_free_slot", default=lambda: None)
GOODBYE_SECONDS = 0.5  # for one whose time is over to hear that the line was left; if the group is silent, later
AGAIN_SECONDS = 1.0  # between two attempts to reach a group that is away


class Contender:
    """One who wants something of a coordinator, from before the request is sent until that is got or given up.

    1. Whoever neither has it nor knows that there is nothing leaves the line, however the waiting ends.
    """

    __slots__ = (
        *("__weakref__", "_mailbox", "answer", "arrival", "is_settled", "is_withdrawn", "latest", "place", "ticket"),
    )

    def __init__(self, mailbox: Mailbox, ticket: str, place: str) -> None:
        self._mailbox = mailbox
        self.ticket, self.place = ticket, place
        self.answer: Any = _NOTHING  # one that came before anybody waited for it
        self.latest: Any = _NOTHING  # the last news for the ticket, which may overtake the answer; None: it is lost
        self.arrival: Arrival | None = None
        self.is_settled = self.is_withdrawn = False

    def end(self) -> None:
        """Leave the line, unless there is nothing to give up."""
        if not self.is_settled:
            self._mailbox.give_up(self.ticket)
            self.is_settled = True
        self._mailbox.contenders.pop(self.ticket, None)

    def wait_in_line(self) -> Arrival:
        """Return what gets the answer."""
        arrival = Arrival()
        with self._mailbox.lock:
            self.arrival = arrival
            if self._mailbox.error is not None:
                arrival.set_exception(own(self._mailbox.error))
            elif self.answer is not _NOTHING:
                arrival.set_result(self.answer)
        return arrival

    def deliver(self, answer: Any) -> None:
        """Take what the group has given to the ticket. It may be told twice."""
        with self._mailbox.lock:
            arrival = self.arrival
            if arrival is None and self.answer is _NOTHING:
                self.answer = answer
        if arrival is not None:
            arrival.offer(answer)

    def __del__(self) -> None:
        if not getattr(self, "is_settled", True):  # Ctrl-C came at an awkward moment
            defer(partial(self._mailbox.give_up, self.ticket))


class Mailbox:
    """The news for this process from one coordinator. All its waiting threads and coroutines share one poll.

    1. A ticket is registered before its command is sent, so no answer is missed.
    2. Every ticket that waits gets one answer, or an error.
    3. What `post` sends arrives, unless the process ends before, which does the same.
    """

    def __init__(self, coordinator: Handle) -> None:
        """Hear nothing yet: `connect` comes first."""
        if "acquire" not in coordinator._group.commands:
            raise BadCall(not_a_coordinator(coordinator))
        self.coordinator = coordinator
        self._timeout_s = coordinator._timeout_s
        self._client: Client
        self._lifeline: KeepAlive
        self._topic = f"@{this_process()}"
        self.lock = threading.Lock()  # is never held while something is sent
        self.contenders: dict[str, weakref.ref[Contender]] = {}
        self._held: dict[str, weakref.ref[Holding]] = {}
        self._posted: deque[tuple[str, tuple[Any, ...], Result]] = deque()  # commands that nobody waits for
        self._listens = False
        self.started = Arrival()
        self.lease = ProcessLease()
        self.error: BaseException | None = None
        _mailboxes.add(self)
        _start_helper()

    @classmethod
    def of(cls, handle: Handle, timeout_s: float | None = None) -> Mailbox:
        """Return the mailbox for the group of ``handle``. Raise BadCall if that is no coordinator, or ClientClosed."""
        access = check_handle(handle)._access
        mailbox: Mailbox | None = access.mailbox
        if mailbox is None:
            made = cls(handle)
            with _making:  # another thread may do the same
                mailbox = access.mailbox = access.mailbox or made
        if not mailbox._listens:
            mailbox.connect(handle._timeout_s if timeout_s is None else timeout_s)
        return mailbox

    def connect(self, timeout_s: float) -> None:
        """Hear news from now on. Raise ClientClosed."""
        client, lifeline = self.coordinator._access.client(timeout_s)
        with self.lock:
            if self._listens:  # another thread was faster
                return
            self._client, self._lifeline = client, lifeline
            self.started, self.error, self._listens = Arrival(), None, True
        try:
            self._ask(Poll("", FROM_NOW, self._topic, exact=True, state=False))
        except BaseException:
            self._listens = False
            raise
        self._resend_failed()

    def _ask(self, poll: Poll) -> None:
        mine = weakref.ref(self)  # the client must not keep the mailbox, which keeps the client open

        def deliver(news: News | BaseException) -> None:
            if (mailbox := mine()) is not None:
                mailbox._on_news(news)

        self._client.poll(poll, deliver)

    # --- tickets ------------------------------------------------------------------------------------------------------

    def enter(self, place: str, suffix: str = "") -> Contender:
        """Return a contender with a new ticket. Its answer is kept until it waits in line."""
        if self.error is not None:
            raise own(self.error)
        contender = Contender(self, f"{self._topic[1:]}#{next(_numbers)}{suffix}", place)
        self.contenders[contender.ticket] = weakref.ref(contender)
        return contender

    def _all_contenders(self) -> list[Contender]:
        return [found for each in [*self.contenders.values()] if (found := each()) is not None]

    def withdraw(self, place: str) -> None:
        """Give up what this process waits for at a place, and what it has there."""
        for contender in self._all_contenders():
            if contender.place == place:
                contender.is_withdrawn = True
                contender.deliver(None)
        for ticket, each in [*self._held.items()]:
            if getattr(each(), "place", None) == place:
                self._revoke(ticket)

    def hold(self, holding: Holding) -> None:
        """Have ``holding`` told if it is lost."""
        self._held[holding.ticket] = weakref.ref(holding)

    def let_go(self, ticket: str) -> None:
        """Forget what the process has under a ticket: it ends, and need not be told of a loss."""
        self._held.pop(ticket, None)

    def _revoke(self, ticket: str) -> None:
        """Give back what the process has under a ticket, and tell the holder, if there is still one."""
        self._lose(ticket)
        self.post("leave", ticket)

    def release_all(self) -> None:
        """Leave every line, and give back what nobody can use any more, because the handle is closed."""
        self._fail(ClientClosed(CLOSED))
        for ticket in [*self._held]:
            self._revoke(ticket)
        for ticket in [*self.contenders]:
            self.give_up(ticket)

    # --- news, in any thread ------------------------------------------------------------------------------------------

    def _on_news(self, news: News | BaseException) -> None:
        if isinstance(news, BaseException):
            self._fail(news)
            if self._held and not isinstance(news, ClientClosed):
                threading.Thread(target=self._come_back, name="rayraft-come-back", daemon=True).start()
            return
        if not self._listens:
            return
        in_touch = self.lease.renew(news.trust)
        missed = news.state is not None
        home = news.home if in_touch or missed else ""  # without it, the answer comes at once
        with contextlib.suppress(ClientClosed):  # then the client has failed this mailbox
            self._ask(Poll(home, news.position, self._topic, exact=True, state=False))
        if not self.started.done():
            self.started.set_result(None)
            missed = bool(self._held) or not in_touch  # it has heard nothing for a while
        if missed:
            threading.Thread(target=self._catch_up, name="rayraft-catch-up", daemon=True).start()
        self._resend_failed()
        for _, _, data in news.events:
            if data is not None:
                self._deliver(*decode_value(data))

    def _come_back(self) -> None:
        """Hear news again when the group is started again: it still counts this process among the holders."""
        while self._held and not self._listens:
            time.sleep(AGAIN_SECONDS)
            try:
                self.connect(self._timeout_s)
            except ClientClosed:
                return
            except RayraftError:  # the group is still away
                continue

    def _deliver(self, ticket: str, answer: Any) -> None:
        found = self.contenders.get(ticket)
        if found is not None and (contender := found()) is not None:
            contender.latest = answer
            if answer is not None:
                contender.deliver(answer)
        self._update(ticket, answer)

    def _update(self, ticket: str, answer: Any) -> None:
        """Pass news to what this process holds under a ticket."""
        if answer is None:
            self._lose(ticket)
        elif (held := self._held.get(ticket)) is not None and (holding := held()) is not None:
            holding.update(answer)

    def _lose(self, ticket: str) -> None:
        holding = self._held.pop(ticket, None)
        if holding is not None and (found := holding()) is not None:
            found.lose()

    def _fail(self, error: BaseException) -> None:
        with self.lock:
            self.error, self._listens = error, False
            waiting = [contender.arrival for contender in self._all_contenders()]
        for arrival in (self.started, *waiting):
            if arrival is not None:
                arrival.offer(own(error))

    def _catch_up(self) -> None:
        """Ask what became of the tickets, because news was missed. This waits for the group."""
        waiting = {each.ticket: each.arrival for each in self._all_contenders()}
        tickets = [*waiting, *self._held]
        call = encode_call("answers", (tickets,), {})
        answers: dict[str, Any] | None = None
        while answers is None and self._listens:
            try:
                answers = self._client.query(call, self._timeout_s, waits=True).result()
            except RayraftError:  # the group is away
                time.sleep(AGAIN_SECONDS)
        for ticket, answer in (answers or {}).items():
            if answer is not None:
                self._deliver(ticket, answer)
            elif ticket not in waiting:
                self._lose(ticket)
            elif (arrival := waiting[ticket]) is not None:  # else its command may still be on its way
                arrival.offer(LockLost("the group does not know this request: make it again"))
        if answers is not None:
            self.lease.resume()

    # --- commands -----------------------------------------------------------------------------------------------------

    def post(self, method: str, ticket: str, *args: Any) -> None:
        """Send a command that nobody waits for, together with the next one if that comes at once."""
        self.let_go(ticket)
        timeout_s = self._timeout_s if method == "finish" else min(self._timeout_s, ANSWER_SECONDS)
        try:
            result = self._client.command_soon(encode_call(method, (ticket, *args), {}), timeout_s)
            self._posted.append((method, (ticket, *args), result))
        except ClientClosed:
            _unsent.setdefault(self.coordinator.name, []).append((method, (ticket, *args)))
        with contextlib.suppress(IndexError):  # another thread may see them off, too
            if self._posted[0][2].done():
                self._resend_failed()

    def give_up(self, ticket: str) -> None:
        """Leave the line. What the ticket was given meanwhile goes back as if nobody had had it."""
        self.post("put_back" if "put_back" in self.coordinator._group.commands else "leave", ticket)

    def release_later(self, ticket: str) -> None:
        """Give back what a ticket has. The garbage collector may call this at any moment."""
        defer(partial(self.post, "leave", ticket))

    def silence(self, seconds: float) -> CommandTimeout:
        """Return the error for a request that the group has not answered in time."""
        advice = "The request was given up, so nothing will be taken for it later: try again when the group serves"
        return self._client.trouble.timeout(f"no answer within {seconds:g} s", advice, outcome_known=True)

    def _resend_failed(self) -> None:
        """Forget which commands have arrived, and send those again of which that is not known."""
        again = _unsent.pop(self.coordinator.name, []) if self._listens else []
        with self.lock:
            while self._posted and self._posted[0][2].done():
                method, args, result = self._posted.popleft()
                if result.failed:
                    again.append((method, args))
        for method, args in again:
            self.post(method, *args)

    def settled(self, group: Handle) -> Steps[bool]:
        """Wait until the group has done what `post` has sent: what is read after this shows its effect.

        Return whether that has taken time.
        """
        if all(result.done() for _, _, result in [*self._posted][-1:]):
            return False
        yield Calling(group.withdraw, f"{self._topic[1:]}#0")  # nothing; but commands are done in order
        return True


def defer(work: Callable[[], None], delay: float = 0.0) -> None:
    """Have another thread do what neither the thread that brings the news nor the garbage collector may do.

    It is done in order, so ``delay`` must be short: what comes later waits for it.
    """
    _deferred.put((time.monotonic() + delay, work))


@cache
def _start_helper() -> None:
    def run() -> None:
        while True:
            due, work = _deferred.get()
            time.sleep(max(0.0, due - time.monotonic()))
            with contextlib.suppress(Exception):  # the group or Ray is away, which the program notices by itself
                work()

    threading.Thread(target=run, name="rayraft-helper", daemon=True).start()


def give_back_all() -> None:
    """Leave every line and give back everything, because this process ends, and nobody else would know that."""
    for mailbox in [*_mailboxes]:
        mailbox.release_all()


def check_handle(found: Handle) -> Handle:
    """Return it. Raise BadCall if it is no handle of one group."""
    if found.__class__ is not Handle:
        raise BadCall(not_a_coordinator(found))
    return found


def not_a_coordinator(found: object) -> str:
    """Say what is needed in place of ``found``."""
    return (
        f"the first argument must be the handle of a rayraft.Coordinator, not {found!r}: start one for all your locks "
        'and queues with rayraft.start(rayraft.Coordinator, name="coord", data_dir=...)'
    )


def request_many(
    coordinator: Handle, command: str, count: int, *args: Any, make: Callable[[str, Any], Any], suffix: str = ""
) -> list[Any]:
    """Send a command that takes ``count`` new tickets, never waits, and answers for the first few. See `request`."""
    mailbox = Mailbox.of(coordinator)
    contenders = [mailbox.enter("", suffix) for _ in range(count)]
    try:
        answers = getattr(coordinator, command)([each.ticket for each in contenders], *args)
        made = [make(each.ticket, answer) for each, answer in zip(contenders, answers, strict=False)]
        for each in contenders:
            each.is_settled = True
            if each.latest is not _NOTHING:
                mailbox._update(each.ticket, each.latest)
        return made
    finally:
        for each in contenders:
            each.end()


def request(
    coordinator: Handle,
    command: str,
    name: str,
    timeout_s: float | None,
    *args: Any,
    make: Callable[[str, Any], Any] = lambda ticket, answer: answer,
    is_final: bool = False,
    suffix: str = "",
    **kwargs: Any,
) -> Steps[Any]:
    """Send a command that may have to wait in line. Return the answer, or what ``make`` makes of ticket and answer.

    ``command`` gets ``name``, a new ticket that ends in ``suffix``, ``args`` and ``kwargs``, and returns None if the
    ticket waits. Who gives up in any way leaves the line, and gives back what came too late. After ``timeout_s`` the
    result is None, or the error is CommandTimeout if the group has not even answered. ``is_final`` says that an answer
    cannot be given back, so that it counts even if it has come late. Raise what the command raises.
    """
    limits = Limits(timeout_s, check_handle(coordinator)._timeout_s)
    mailbox = Mailbox.of(coordinator, limits.seconds_to_answer)
    if not mailbox.started.done():
        try:
            yield mailbox.started.within(limits.seconds_to_answer)
        except TimeoutError:
            raise mailbox.silence(limits.answer_s) from None
    group = coordinator if timeout_s is None else coordinator.options(timeout_s=limits.seconds_to_answer)
    contender = mailbox.enter(name, suffix)
    try:
        answer = yield Calling(getattr(group, command), name, contender.ticket, *args, **kwargs)
        if answer is None:
            arrival = contender.wait_in_line()
            FREE_SLOT.get()()
            try:
                answer = yield arrival.within(limits.seconds_left)
            except TimeoutError:
                last_s = min(coordinator._timeout_s, ANSWER_SECONDS if is_final else GOODBYE_SECONDS)
                group = coordinator.options(timeout_s=last_s)
                contender.is_settled = yield Calling(group.withdraw, contender.ticket)
                if contender.is_settled:
                    return None
                answer = yield arrival.within(coordinator._timeout_s)  # it came just now
        if mailbox.error is not None and not is_final:
            raise own(mailbox.error)
        made = make(contender.ticket, answer)
        if contender.latest is not _NOTHING:
            mailbox._update(contender.ticket, contender.latest)
        if contender.is_withdrawn:
            return None
        contender.is_settled = True
        return made
    except CommandTimeout as error:
        if is_final:
            raise
        if contender.arrival is not None and mailbox.error is None:
            return None
        raise own(mailbox.error or mailbox.silence(limits.answer_s)) from error.__cause__
    finally:
        contender.end()
