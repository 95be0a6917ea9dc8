"""The long poll in which a client tells the leader which of its calls wait for a guard, and learns which to resend."""

import msgspec

WAIT_POLL_PREFIX = b"\xc0"  # no poll of the change feed starts with this byte
MAX_CHANGES_PER_POLL, MAX_POLL_BYTES = 128, 1 << 20  # the last call may exceed the size
MAX_WAITING_BYTES = 512 << 20  # of all clients' calls at the leader; the last call may exceed it


class ParkedCall(msgspec.Struct, array_like=True):
    packet: bytes  # holds just this call
    ticket: int = 0  # its place in line, once a leader has assigned one


class WaitPoll(msgspec.Struct, frozen=True, array_like=True):
    """The changes to a client's waiting calls between two versions of their list. Version 0 is the empty list.

    A poll with changes gets its response at once. One without waits until a call is woken.
    """

    client: int
    session: int  # the one in which the client resends its commands
    base: int
    version: int
    seen: int  # the ticket of the last response
    changes: dict[int, ParkedCall | None]  # by the client's number for the call; None removes it

    def encode(self) -> bytes:
        return WAIT_POLL_PREFIX + msgspec.msgpack.encode(self)


class Wakeups(msgspec.Struct, frozen=True, array_like=True):
    ticket: int  # the place of the poll's new calls, or 0 if the leader lacks the poll's base
    numbers: list[int]  # the calls to resend
    refused: list[int] = []  # the calls for which the leader has no room


decode_wait_poll = msgspec.msgpack.Decoder(WaitPoll).decode
decode_wakeups = msgspec.msgpack.Decoder(Wakeups).decode


class Roster:
    """A client's side of the protocol, without I/O. Retry ``poll`` unchanged until it is answered or replaced.

    1. A poll with changes is never replaced, so the leader applies the versions in order.
    2. A woken call stays listed until it is removed or added again.
    """

    def __init__(self, client: int) -> None:
        self.poll: WaitPoll | None = None
        self._client = client
        self._calls: dict[int, ParkedCall] = {}
        self._changed: dict[int, None] = {}
        self._base = self._version = self._seen = 0

    def add(self, number: int, call: ParkedCall) -> None:
        self._calls[number], self._changed[number] = call, None

    def remove(self, number: int) -> None:
        if self._calls.pop(number, None) is not None:
            self._changed[number] = None

    def next_poll(self, session: int) -> WaitPoll | None:
        """Return a poll to send in place of the current one, if one is needed."""
        if (self.poll and self.poll.changes) or not (self._changed or (self._calls and self.poll is None)):
            return None
        changes, size = dict[int, ParkedCall | None](), 0
        while self._changed and len(changes) < MAX_CHANGES_PER_POLL and size < MAX_POLL_BYTES:
            del self._changed[number := next(iter(self._changed))]
            changes[number] = call = self._calls.get(number)
            size += len(call.packet) if call else 0
        self._version += bool(changes)
        self.poll = WaitPoll(self._client, session, self._base, self._version, self._seen, changes)
        return self.poll

    def last_poll(self) -> WaitPoll | None:
        """Return a poll that removes all calls, unless the leader has none."""
        return self.poll and WaitPoll(self._client, 0, 0, self._version + 1, 0, {})

    def on_response(self, poll: WaitPoll, response: Wakeups) -> list[int]:
        """Return the calls to resend."""
        if poll is not self.poll:
            return []
        self.poll, self._seen = None, response.ticket
        self._base = poll.version if response.ticket and self._calls else 0
        if not response.ticket:
            self._changed = dict.fromkeys(self._calls)
        for call in filter(None, poll.changes.values()):
            call.ticket = call.ticket or response.ticket
        return [number for number in response.numbers if number in self._calls]
