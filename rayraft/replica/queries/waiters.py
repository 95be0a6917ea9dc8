"""The calls that wait at the leader for their guards (`rayraft.machine.wire.wait_polls`)."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from rayraft.machine.wire.requests import Status, reply
from rayraft.machine.wire.wait_polls import MAX_WAITING_BYTES, ParkedCall, Wakeups, decode_wait_poll
from rayraft.raft.reads import FOREVER
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.queries.waiting_lines import MethodLines, Waiter
from rayraft.replica.queries.watches import LONG_POLL_TIMEOUT_SECONDS
from rayraft.replica.shared import Shared

GUARDS_PER_APPLY = 10  # per method, after entries are applied
GUARDS_PER_IDLE_SWEEP, IDLE_SWEEP_SECONDS = 100, 0.005  # the others wait until no entry has been applied for this long
TICK_SECONDS = 0.5  # between checks for timeouts, and the longest time between two evaluations of a guard
ABSENT_SECONDS = 3.0  # a client that does not poll again within this time is forgotten
REGATHER_SECONDS = 0.5  # how long the waiters of an earlier leader have to reclaim their places
SMALL_CALL_BYTES = 1024  # such a call may always wait, because it may be the consumer that makes room
_TICKET_BITS_PER_TERM = 36


class Place(NamedTuple):
    waiter: Waiter
    method: str
    digest: bytes
    idempotency_key: tuple[int, str] | None
    size: int


@dataclass(slots=True, eq=False)
class WaitingClient:
    version: int = 0
    session: int = 0
    link: object = None
    answer: ReplyCallback | None = None  # of the poll that is being held
    expires_at: float = FOREVER
    places: dict[int, Place] = field(default_factory=dict)  # by the call's number
    woken: dict[int, int] = field(default_factory=dict)  # the ticket of each wakeup that it may not have seen
    refused: set[int] = field(default_factory=set)  # repeated in each response, until the client removes them


class WaiterHandler:
    """Holds one poll per client, and tells it which calls to resend.

    All of this is advice, because the guard is evaluated again when the call runs. A client can thus be forgotten at
    any time: it then lists its calls again, with their tickets.

    1. Each place is in exactly one line, and each method in ``methods`` has a line.
    2. No poll is held while its client has an unseen wakeup.
    3. ``size`` is the total of all places. From `MAX_WAITING_BYTES` on, only small calls get one.
    """

    def __init__(self, shared: Shared) -> None:
        self._raft = shared.raft
        self._guarded = shared.machine.guarded_calls
        self._clock = shared.turn_clock
        self._pause = shared.apply_pause
        self.clients: dict[int, WaitingClient] = {}  # call `advance` in every turn while this is not empty
        self.methods: dict[str, MethodLines] = {}  # pass requests through `TurnOrder` while this is not empty
        self.next_due = FOREVER
        self.size = 0
        self._epoch = shared.machine.guarded_calls.epoch
        self._ticket = self._applied = 0
        self._next_tick = self._next_idle_sweep = -FOREVER
        self._regathered_at: float | None = None

    def subscribe(self, request: bytes, answer: ReplyCallback, link: object) -> None:
        """Accept an encoded `WaitPoll`. The response may come before this returns."""
        try:
            poll = decode_wait_poll(request[1:])
        except msgspec.DecodeError as error:
            answer(reply(Status.FAILED, f"a malformed poll: {error}".encode()))
            return
        self._forget_outdated_calls()
        client = self.clients.get(poll.client)
        if not poll.base and (client is None or client.version < poll.version):
            self._forget(poll.client)
            client = self.clients[poll.client] = WaitingClient()
        if client is None or client.version not in (poll.base, poll.version):
            answer(_response(0, []))
            return
        self._respond(client)
        client.session, client.link, client.answer = poll.session, link, answer
        client.expires_at = self._clock.turn_start + LONG_POLL_TIMEOUT_SECONDS
        client.woken = {number: ticket for number, ticket in client.woken.items() if ticket > poll.seen}
        self._ticket = max(self._ticket, poll.seen, self._raft.term << _TICKET_BITS_PER_TERM) + 1
        if client.version != poll.version:
            client.version, self._next_idle_sweep = poll.version, -FOREVER
            for number, call in poll.changes.items():
                client.woken.pop(number, None)
                client.refused.discard(number)
                if call is None:
                    self._leave(client, number)
                else:
                    self._join(client, Waiter(call.ticket or self._ticket, poll.client, number), call)
        if client.woken or poll.base != poll.version:
            self._respond(client)

    def _join(self, client: WaitingClient, waiter: Waiter, call: ParkedCall) -> None:
        if (place := client.places.get(waiter.number)) is not None:  # it was woken in vain
            self.methods[place.method].wait_again(place.waiter)
        elif self.size >= MAX_WAITING_BYTES and len(call.packet) > SMALL_CALL_BYTES:
            client.refused.add(waiter.number)
        elif (guarded := self._guarded.load(call.packet)) is None:
            client.woken[waiter.number] = self._ticket
        else:
            name, self._ticket = guarded.call.method, max(self._ticket, call.ticket)
            client.places[waiter.number] = Place(
                waiter, name, guarded.digest, guarded.idempotency_key, len(call.packet)
            )
            self.size += len(call.packet)
            self.methods.setdefault(name, MethodLines(guarded.is_command)).add(waiter, guarded)
            if call.ticket and self._regathered_at is None:
                self._regathered_at = self._clock.turn_start + REGATHER_SECONDS

    def remove(self, waiter: Waiter) -> None:
        self._leave(self.clients[waiter.client], waiter.number)

    def _leave(self, client: WaitingClient, number: int) -> None:
        if (place := client.places.pop(number, None)) is not None:
            self.size -= place.size
            self.methods[place.method].remove(place.waiter, place.digest)
            if not self.methods[place.method].lines:
                del self.methods[place.method]

    def _respond(self, client: WaitingClient, data: bytes = b"") -> None:
        if (answer := client.answer) is not None:
            client.answer, client.expires_at = None, self._clock.turn_start + ABSENT_SECONDS
            answer(data or _response(self._ticket, [*client.woken], client.refused))

    def _wake(self, waiters: list[Waiter], *, keep_places: bool) -> None:
        self._ticket += bool(waiters)
        for waiter in waiters:
            self.clients[waiter.client].woken[waiter.number] = self._ticket
            if not keep_places:
                self.remove(waiter)
        for waiter in waiters:
            self._respond(self.clients[waiter.client])

    def advance(self) -> None:
        """Evaluate the guards that are due, and expire polls and turns."""
        now = self._clock.turn_start
        if self._pause.readers:
            self.next_due = now + IDLE_SWEEP_SECONDS
            return
        self._forget_outdated_calls()
        if now >= self._next_tick:
            self._tick(now)
        has_applied, self._applied = self._applied != self._raft.log.applied, self._raft.log.applied
        earliest = self._regathered_at or -FOREVER
        if has_applied or now >= self._next_idle_sweep:
            for lines in [*self.methods.values()]:
                if has_applied:
                    lines.invalidate()
                if now >= max(earliest, lines.next_sweep_at):
                    limit = GUARDS_PER_APPLY if has_applied else GUARDS_PER_IDLE_SWEEP
                    if len(lines.lines) > GUARDS_PER_APPLY:
                        self._next_idle_sweep = now + IDLE_SWEEP_SECONDS
                    self._wake(lines.sweep(self._guarded.evaluate, limit, now), keep_places=lines.is_command)
        sweep_at = min((lines.next_sweep_at for lines in self.methods.values()), default=FOREVER)
        due = min(self._next_tick, max(sweep_at, earliest, self._next_idle_sweep))
        self.next_due = due if self.clients else FOREVER

    def _tick(self, now: float) -> None:
        self._next_tick = now + TICK_SECONDS
        overdue = [waiter for lines in self.methods.values() for waiter in lines.overdue(now)]
        for waiter in overdue:
            self.remove(waiter)
        for name, client in [*self.clients.items()]:
            if client.answer is None and now >= client.expires_at:
                self._forget(name)
            elif overdue or now >= client.expires_at:  # after a missed turn, find all dead clients at once
                self._respond(client)
        places = (place for client in self.clients.values() for place in client.places.values())
        self._wake([one.waiter for one in places if self._guarded.has_outcome(one.idempotency_key)], keep_places=False)
        for lines in self.methods.values():
            lines.invalidate()

    def _forget_outdated_calls(self) -> None:
        if self._epoch != self._guarded.epoch:
            self._epoch = self._guarded.epoch
            self.reject_all(_response(0, []))

    def _forget(self, name: int, data: bytes = b"") -> None:
        if (client := self.clients.pop(name, None)) is not None:
            for number in [*client.places]:
                self._leave(client, number)
            self._respond(client, data or _response(0, []))
        if not self.clients:
            self.next_due = FOREVER

    def release_polls(self, link: object) -> None:
        """Reply BUSY to the polls of a connection that cannot hold them. Their calls keep their places."""
        for client in self.clients.values():
            if client.link is link:
                self._respond(client, reply(Status.BUSY))

    def drop_link(self, link: object) -> None:
        for name in [name for name, client in self.clients.items() if client.link is link]:
            self.clients[name].answer = None
            self._forget(name)

    def reject_all(self, data: bytes) -> None:
        self._regathered_at = None
        for name in [*self.clients]:
            self._forget(name, data)

    def check(self) -> None:
        for lines in self.methods.values():
            lines.check()
            assert lines.lines, "1: each method has a line"
        in_line = [one for lines in self.methods.values() for line in lines.lines.values() for one in line.waiters]
        placed = [place.waiter for client in self.clients.values() for place in client.places.values()]
        assert sorted(in_line) == sorted(placed), "1: each place is in one line"
        assert not any(client.answer and client.woken for client in self.clients.values()), "2: wakeups are sent"
        assert self.size == sum(place.size for client in self.clients.values() for place in client.places.values()), "3"


def _response(ticket: int, numbers: list[int], refused: Iterable[int] = ()) -> bytes:
    return reply(Status.OK, msgspec.msgpack.encode(Wakeups(ticket, numbers, [*refused])))
