"""Peers of protocol 17 get the messages that they know, and newer ones get the real forms."""

from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.chunks import (
    accepts_chunked_reply,
    encode_chunk_request,
    is_resent_query,
    with_chunked_reply_flags,
    with_flags_of_protocol_17,
)
from rayraft.machine.wire.requests import Consistency, encode_queries, query_header, query_packet
from rayraft.raft.types import AnyMessage, Extension, StateDigest
from rayraft.ray.process.disguises import disguise, reveal
from rayraft.ray.process.runtime import RayRuntime
from rayraft.ray.process.transport import RayTransport
from rayraft.ray.wire import decode_messages

OTHERS: list[AnyMessage] = [StateDigest(3, 1, 2, 7, b"digest"), Extension(3, 1, 2, "another kind")]
BATCH = [Extension(0, 1, 2, "stamp", b"disk"), Extension(3, 1, 2, "stall", b"scan"), *OTHERS]


def test_link_carries_the_form_of_its_protocol() -> None:
    transport = RayTransport("g", 1, None, RayRuntime(), Mock())

    def sent(version: int) -> list[AnyMessage]:
        link = Mock(writer=Mock(buffered_bytes=0), version=version)
        transport._peer(2).links[:] = [link]
        transport._peer(2).unanswered_since = float("inf")
        transport.send(BATCH)
        return decode_messages(link.send.call_args.args[2])

    stamp, stall, *others = sent(17)
    assert (stamp.index, stamp.digest, stall.index, stall.digest, others) == (-1, b"disk", -2, b"scan", OTHERS)
    assert reveal([stamp, stall, *others]) == sent(18) == BATCH


def test_peer_without_a_link_gets_real_forms_once_it_has_shown_that_it_is_newer() -> None:
    loop, stamp = Mock(), Extension(0, 2, 1, "stamp", b"disk")
    transport = RayTransport("g", 1, None, RayRuntime(), loop)

    def reply() -> list[AnyMessage]:
        transport.open_reply_slot(2, slot := SimpleQueue[bytes]())
        transport.send(BATCH)
        return decode_messages(slot.get_nowait())

    transport._peer(2)
    assert reply() == disguise(BATCH)
    of_protocol_17: list[AnyMessage] = [StateDigest(0, 2, 1, -1, b"disk")]
    for received, expected in (disguise([stamp]), BATCH), (of_protocol_17, disguise(BATCH)), ([stamp], BATCH):
        transport.receive_through_ray(received)
        loop.guard.receive.assert_called_with([stamp])
        assert reply() == expected


@pytest.mark.parametrize("resent", [False, True])
@pytest.mark.parametrize("consistency", Consistency)
def test_query_flags_are_read_in_both_forms(consistency: Consistency, resent: bool) -> None:
    plain = encode_queries(b"packet", consistency, 0.1)
    real = with_chunked_reply_flags(plain, resent=resent)
    older = with_flags_of_protocol_17(real)
    assert query_header(real) == (consistency, 0.1)
    assert older == plain[:1] + b"\xa7\x5e\xc1" + bytes([resent]) + plain[5:]
    for queries in real, older:
        assert (accepts_chunked_reply(queries), is_resent_query(queries)) == (True, resent)
        assert query_packet(queries) == b"packet"
    assert with_flags_of_protocol_17(envelop(ArchivedCall.QUERY, real)) == envelop(ArchivedCall.QUERY, older)
    for other in b"", plain, older, encode_chunk_request(1, 2), envelop(ArchivedCall.COMMAND, real):
        assert with_flags_of_protocol_17(other) == other
