"""A group's change feed: the events that commands publish to watchers with `rayraft.emit`."""

from collections import deque
from typing import Any

import msgspec

from rayraft.machine.calls import decode_results, encode_results, freeze_result, unwrap_result

MAX_RETAINED_EVENTS = 100_000  # retained for lagging watchers; like `MAX_RETAINED_BYTES`, part of the protocol
MAX_RETAINED_BYTES = 32 << 20
MAX_RESPONSE_BYTES = 1 << 20  # bytes of values per poll response; a single event may exceed it
POLL_FROM_CURRENT_POSITION = -1
_MSGPACK_BIN32_TAG = b"\xc6"  # the MessagePack type byte for a long byte string

# A topic and its encoded value. None means that the topic was deleted.
type Event = tuple[str, bytes | None]
type NumberedEvent = tuple[int, str, bytes | None]


class Poll(msgspec.Struct, frozen=True, array_like=True):
    """A request for the events after number ``after``, for one topic or for a topic prefix.

    ``home`` identifies the group that numbered the events, because numbers are reused after a restore or recovery.
    `POLL_FROM_CURRENT_POSITION` requests the current state, or only the current position if ``state`` is False. A
    ``whole`` poll is rejected by a shard that may own only some of the topics. With ``old``, the response includes the
    previous values of deleted topics. With ``pieces``, the client can fetch a large state in chunks
    (`rayraft.machine.wire.chunks`).
    """

    home: str
    after: int
    topic: str
    exact: bool
    state: bool = True
    whole: bool = False
    old: bool = False
    pieces: bool = False


class PollResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `Poll`: all events up to ``position``.

    ``state`` replaces the events if they have been discarded or if the poll requested it. It is the encoded result of
    the object's ``scan`` query, or empty if the class has none.

    ``trust`` applies to a process that polls for events addressed to it. The group will not declare the process dead
    within this many seconds of the poll (`rayraft.replica.client_liveness`).

    ``old`` maps the numbers of deletion events to the previous values.
    """

    home: str
    position: int
    events: list[NumberedEvent]
    state: bytes | None = None
    trust: float | None = None
    old: dict[int, bytes] = {}


encode = msgspec.msgpack.Encoder().encode
decode_poll_response = msgspec.msgpack.Decoder(PollResponse).decode


def response_envelope(home: str, position: int, trust: float | None) -> tuple[bytes, bytes]:
    """Return the bytes before the 32-bit size of ``state`` in an encoded `PollResponse`, and those after the state."""
    response, split = encode(PollResponse(home, position, [], None, trust)), len(encode((home, position, [])))
    return response[:split] + _MSGPACK_BIN32_TAG, response[split + 1 :]


def encode_value(value: Any) -> bytes:
    return encode_results([freeze_result(value)])


def decode_value(data: bytes) -> Any:
    return unwrap_result(decode_results(data)[0])


class ChangeFeed:
    """The most recent events. They are part of the replicated state.

    1. Events are numbered 1, 2, 3, … in log order. ``events`` holds the newest ones without gaps, ending at number
       ``last``.
    2. `trim` retains at most ``max_events`` events and `MAX_RETAINED_BYTES`. It runs only between command packets, so
       `truncate` can always roll back all of a command's events.
    3. ``old`` holds the previous value for retained deletion events, by event number.
    """

    __slots__ = ("deleted_values", "events", "last_event_number", "max_events", "retained_bytes")

    def __init__(self) -> None:
        self.events: deque[Event] = deque()
        self.last_event_number = 0
        self.deleted_values: dict[int, bytes] = {}
        self.retained_bytes = 0  # the size of all values, including previous values
        self.max_events = MAX_RETAINED_EVENTS

    @property
    def first_event_number(self) -> int:
        """The number of the oldest retained event."""
        return self.last_event_number - len(self.events) + 1

    def add(self, topic: str, data: bytes | None) -> None:
        self.events.append((topic, data))
        self.last_event_number += 1
        if data is not None:
            self.retained_bytes += len(data)

    def add_deletion(self, topic: str, old: bytes | None) -> None:
        self.add(topic, None)
        if old is not None:
            self.deleted_values[self.last_event_number] = old
            self.retained_bytes += len(old)

    def truncate(self, last: int) -> None:
        """Remove the events after number ``last``."""
        while self.last_event_number > last:
            self._release_event(self.last_event_number, self.events.pop())
            self.last_event_number -= 1

    def trim(self) -> None:
        events = self.events
        while len(events) > self.max_events or (self.retained_bytes > MAX_RETAINED_BYTES and len(events) > 1):
            self._release_event(self.first_event_number, events.popleft())

    def _release_event(self, number: int, event: Event) -> None:
        data = event[1] if event[1] is not None else self.deleted_values.pop(number, None)
        if data is not None:
            self.retained_bytes -= len(data)

    def events_after(self, after: int) -> list[NumberedEvent]:
        """Return the events after number ``after``, in time proportional to their count."""
        newest = zip(range(self.last_event_number, after, -1), reversed(self.events), strict=False)
        return [(number, topic, data) for number, (topic, data) in newest][::-1]

    def load(self, last: int, events: list[Event], old: dict[int, bytes]) -> None:
        self.last_event_number, self.events, self.deleted_values = last, deque(events), dict(old)
        self.retained_bytes = self._count_retained_bytes()

    def _count_retained_bytes(self) -> int:
        return sum(len(data) for _, data in self.events if data is not None) + sum(
            map(len, self.deleted_values.values())
        )

    def check(self) -> None:
        assert len(self.events) <= self.last_event_number, "1: events are numbered from 1"
        assert self.retained_bytes == self._count_retained_bytes(), "2: the byte count is accurate"
        ends = {number for number, _, data in self.events_after(0) if data is None}
        assert self.deleted_values.keys() <= ends, "3: only deletions have previous values"
