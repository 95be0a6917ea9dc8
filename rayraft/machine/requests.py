"""Encode what clients and nodes exchange: requests, batches of them in a log entry, and replies.

A client encodes a request once. The leader and the log carry it unopened; only `apply` looks inside.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

NEW_SESSION = 0
LAST = 0  # the number of the request that ends its session
TIMERS = (1 << 64) - 1  # stands for a session in the request by which a leader has calls made that are due
_UNIQUE = 1 << 63  # is set in the nonce of an opening: see `session_id`
_POSITION_BITS = 20
RequestKey: TypeAlias = tuple[int, int]  # (session, number)

_HEADER = struct.Struct("<QQQ")
_QUERY_HEADER = struct.Struct("<Bd")
_HINT = struct.Struct("<QQ")
_PACKET = struct.Struct(">BI")  # how MessagePack begins a list
_LIST = 0xDD
_new_tuple: Any = tuple.__new__  # makes a named tuple without a call of Python
_encoder = msgspec.msgpack.Encoder()
_packet_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])


class RequestHeader(NamedTuple):
    """Says who sent a request. Within a session requests are numbered 1, 2, 3, …, and applied in that order, once each.

    The client has all its replies up to number ``answered``, so they need not be kept any longer.

    In session `NEW_SESSION` the request opens a session. Its number is a random nonce, and ``answered`` is how long the
    session lives unused, in milliseconds of the log's time (0: one hour). Number `LAST` ends a session.
    """

    session: int
    number: int
    answered: int

    @property
    def key(self) -> RequestKey:
        return self.session, self.number


def pack(calls: Sequence[bytes]) -> bytes:
    """Return a packet of calls: a list whose items are encoded already (`rayraft.machine.calls`)."""
    return b"".join((_PACKET.pack(_LIST, len(calls)), *calls))


def unpack(packet: bytes) -> list[bytes]:
    """Undo `pack`. The state machine decodes a packet in one go instead (`rayraft.machine.calls.decode_calls`)."""
    return [bytes(call) for call in _packet_decoder.decode(packet)]


def encode_request(session: int, number: int, answered: int, commands: Sequence[bytes]) -> bytes:
    header, packet = _HEADER.pack(session, number, answered), _PACKET.pack(_LIST, len(commands))
    return b"".join((header, packet, *commands))


def encode_opening(nonce: int, ttl_ms: int) -> bytes:
    """Encode a request that opens a session. ``nonce`` is a random number of 63 bits."""
    return _HEADER.pack(NEW_SESSION, nonce | _UNIQUE, ttl_ms)


def encode_due(calls: Sequence[bytes]) -> bytes:
    """Encode a leader's own request: calls that are due (`rayraft.machine.timers`)."""
    return _HEADER.pack(TIMERS, 0, 0) + pack(calls)


def encode_ending(session: int) -> bytes:
    """Encode a request that ends a session: the client asks for none of its replies again."""
    return _HEADER.pack(session, LAST, 0) + pack(())


def session_id(nonce: int, index: int, position: int) -> int:
    """Return the id of the session that a request with this nonce opens, at ``position`` in the entry at ``index``.

    The id is another one each time the opening is applied, and in each group. If it were made of index and position
    alone, every new group would use the same ids. A client that still has a session of an older group of that name
    would then be taken for a client of the new one. (A nonce without the mark `_UNIQUE` is from an old log.)
    """
    unique_here = index << _POSITION_BITS | position
    return nonce ^ unique_here if nonce & _UNIQUE else unique_here


def request_header(request: bytes) -> RequestHeader:
    header: RequestHeader = _new_tuple(RequestHeader, _HEADER.unpack_from(request))
    return header


# Returns the packet of commands in a request.
request_packet: Callable[[bytes], bytes] = itemgetter(slice(_HEADER.size, None))


def with_packet(request: bytes, packet: bytes) -> bytes:
    """Return the request with another packet of commands."""
    return request[: _HEADER.size] + packet


def request_commands(request: bytes) -> list[bytes]:
    return unpack(request_packet(request))


class Consistency(enum.IntEnum):
    """Says how new the state must be that a query reads."""

    LINEARIZABLE = 0  # the leader's state, after a quorum has confirmed that it leads
    LEASE = 1  # the leader's state, trusting its clock while its lease holds; otherwise as above
    FOLLOWER = 2  # linearizable too, but the state of the node that is asked: the leader only gives an index
    STALE = 3  # the state of the node that is asked, if it is known to be no older than the caller allows


class QueryHeader(NamedTuple):
    """Says how to answer a query. ``max_age`` is how old the state may be, in seconds; for STALE only.

    A linearizable read may have `OF_SCREEN` there, which versions that do not know it ignore.
    """

    consistency: Consistency
    max_age: float


def encode_queries(packet: bytes, consistency: Consistency = Consistency.LINEARIZABLE, max_age: float = 0.0) -> bytes:
    """Encode a packet of queries (`pack`) with how consistent their answers must be."""
    return _QUERY_HEADER.pack(consistency, max_age) + packet


def consistency_of(data: bytes) -> int | None:
    """Return the `Consistency` of encoded queries without decoding the rest; None if the bytes are no queries."""
    return data[0] if len(data) >= _QUERY_HEADER.size else None


def query_header(data: bytes) -> QueryHeader:
    """Decode the header of queries. Raise ValueError if the bytes are no queries."""
    try:
        consistency, max_age = _QUERY_HEADER.unpack_from(data)
    except struct.error as error:
        raise ValueError(str(error)) from error
    return QueryHeader(Consistency(consistency), max_age)


def query_packet(data: bytes) -> bytes:
    return data[_QUERY_HEADER.size :]


OF_SCREEN: Final = -1.0  # asked only to be shown, again and again, so it is not counted among the object's reads
_OF_SCREEN = _QUERY_HEADER.pack(Consistency.LINEARIZABLE, OF_SCREEN)


def is_of_screen(data: bytes) -> bool:
    """Return whether encoded queries come from a program that shows how the object is."""
    return data.startswith(_OF_SCREEN)


class CommandBatch(msgspec.Struct, frozen=True, array_like=True):
    """The data of one COMMAND entry: the time of the log in milliseconds, and the requests in order.

    ``founded`` is the time of day in seconds at which the leader's group was founded, restored or recovered. With
    ``opened`` the leader has opened all calls before it logged them: a node that cannot open one lacks something.
    Versions that do not know these fields ignore them, and leave them out.
    """

    time: int
    requests: list[bytes]
    founded: int = 0
    opened: bool = False


encode_batch: Callable[[CommandBatch], bytes] = _encoder.encode
decode_batch: Callable[[bytes], CommandBatch] = msgspec.msgpack.Decoder(CommandBatch).decode


class Status(enum.IntEnum):
    """The first byte of every reply."""

    OK = 0  # the encoded results follow
    SESSION_EXPIRED = 1
    OUT_OF_ORDER = 2  # an earlier number of the session was not applied yet: send again
    NOT_LEADER = 3  # a hint follows (`decode_hint`); a command may have been logged or not
    BUSY = 4  # nothing was done: send again later
    FAILED = 5  # the node cannot serve; a message in UTF-8 follows
    REFUSED = 6  # the order cannot be carried out; the reason in UTF-8 follows
    TOO_STALE = 7  # this node's state may be older than the query allows: ask another one
    ELSEWHERE = 8  # another group has the keys; nothing was done, and nothing after it in its session will be
    PIECE = 9  # the reply is fetched in pieces (`rayraft.machine.pieces`); only for clients that can do so


def reply(status: Status, body: bytes = b"") -> bytes:
    return bytes((status,)) + body


def not_leader(leader: int, term: int) -> bytes:
    return reply(Status.NOT_LEADER, _HINT.pack(leader, term))


def decode_hint(body: bytes) -> tuple[int, int]:
    """Return (leader, term) from a NOT_LEADER reply; leader 0 is unknown."""
    leader, term = _HINT.unpack(body)
    return leader, term
