"""The feed of a group: what commands have announced with `rayraft.emit`, for those who watch."""

from __future__ import annotations

from collections import deque
from typing import Any, TypeAlias

import msgspec

from rayraft.machine.calls import decode_results, encode_results, freeze, unwrap

MAX_EVENTS = 100_000  # that are kept for those who were away; part of the protocol, as `MAX_BYTES`
MAX_BYTES = 32 << 20
MAX_NEWS = 1 << 20  # bytes of values in one answer to a poll; a single event may be larger
FROM_NOW = -1
_BIN_32 = b"\xc6"  # how MessagePack begins a long string of bytes

# A topic, and the encoded value; without a value, what had this name is gone.
Event: TypeAlias = tuple[str, bytes | None]
Numbered: TypeAlias = tuple[int, str, bytes | None]


class Poll(msgspec.Struct, frozen=True, array_like=True):
    """Asks for the events after number ``after``, of one topic or of all that begin with it.

    ``home`` is the group that numbered them: after a restore or a recovery the same numbers mean other events.
    `FROM_NOW` asks for what is there now. Without ``state`` only the position counts then. A ``whole`` one is refused
    by a group that may lack some of the topics. With ``old`` the answer says what was there before it was gone. With
    ``pieces`` the client can fetch a large state in pieces (`rayraft.machine.pieces`).
    """

    home: str
    after: int
    topic: str
    exact: bool
    state: bool = True
    whole: bool = False
    old: bool = False
    pieces: bool = False


class News(msgspec.Struct, frozen=True, array_like=True):
    """The answer to a `Poll`: everything up to ``position``.

    ``state`` is there in place of events if these are not kept any more, or if the poll asked for it: the encoded
    result of the object's query ``scan``; empty if it has none.

    ``trust`` is for a process that polls for what is addressed to it: for so many seconds from its question the group
    certainly does not give it up (`rayraft.replica.liveness`). None comes from nodes of an older version.

    ``old`` has the values of what is gone, by the numbers of the events.
    """

    home: str
    position: int
    events: list[Numbered]
    state: bytes | None = None
    trust: float | None = None
    old: dict[int, bytes] = {}


encode = msgspec.msgpack.Encoder().encode
decode_poll = msgspec.msgpack.Decoder(Poll).decode
decode_news = msgspec.msgpack.Decoder(News).decode


def around_state(home: str, position: int, trust: float | None) -> tuple[bytes, bytes]:
    """Return what precedes the 32-bit size of the ``state`` in encoded `News`, and what follows the state."""
    news, split = encode(News(home, position, [], None, trust)), len(encode((home, position, [])))
    return news[:split] + _BIN_32, news[split + 1 :]


def encode_value(value: Any) -> bytes:
    return encode_results([freeze(value)])


def decode_value(data: bytes) -> Any:
    return unwrap(decode_results(data)[0])


class Feed:
    """The newest events. They are a part of the replicated state.

    1. Events are numbered 1, 2, 3, … in the order of the log. ``events`` has the newest ones without gaps, and the last
       of them has the number ``last``.
    2. `trim` keeps at most ``max_events`` and `MAX_BYTES` of them. It is called between two packets of commands, so
       that `cut` can take back all events of a command.
    3. ``old`` has what was there before it was gone, by the numbers of events that are kept and have no value.
    """

    __slots__ = ("bytes", "events", "last", "max_events", "old")

    def __init__(self) -> None:
        self.events: deque[Event] = deque()
        self.last = 0
        self.old: dict[int, bytes] = {}
        self.bytes = 0  # of the values, the old ones too
        self.max_events = MAX_EVENTS

    @property
    def first(self) -> int:
        """The number of the oldest event that is kept."""
        return self.last - len(self.events) + 1

    def add(self, topic: str, data: bytes | None) -> None:
        self.events.append((topic, data))
        self.last += 1
        if data is not None:
            self.bytes += len(data)

    def add_end(self, topic: str, old: bytes | None) -> None:
        self.add(topic, None)
        if old is not None:
            self.old[self.last] = old
            self.bytes += len(old)

    def cut(self, last: int) -> None:
        """Take back the events after number ``last``."""
        while self.last > last:
            self._forget(self.last, self.events.pop())
            self.last -= 1

    def trim(self) -> None:
        events = self.events
        while len(events) > self.max_events or (self.bytes > MAX_BYTES and len(events) > 1):
            self._forget(self.first, events.popleft())

    def _forget(self, number: int, event: Event) -> None:
        data = event[1] if event[1] is not None else self.old.pop(number, None)
        if data is not None:
            self.bytes -= len(data)

    def since(self, after: int) -> list[Numbered]:
        """Return the events after number ``after``. This takes as long as there are such events."""
        newest = zip(range(self.last, after, -1), reversed(self.events), strict=False)
        return [(number, topic, data) for number, (topic, data) in newest][::-1]

    def load(self, last: int, events: list[Event], old: dict[int, bytes]) -> None:
        self.last, self.events, self.old = last, deque(events), dict(old)
        self.bytes = self._size()

    def _size(self) -> int:
        return sum(len(data) for _, data in self.events if data is not None) + sum(map(len, self.old.values()))

    def check(self) -> None:
        assert len(self.events) <= self.last, "1: numbered from 1"
        assert self.bytes == self._size(), "2: what they take is known"
        ends = {number for number, _, data in self.since(0) if data is None}
        assert self.old.keys() <= ends, "3: only of what is gone"
