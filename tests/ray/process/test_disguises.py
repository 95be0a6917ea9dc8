"""Version 3.0.0 sends some messages in an older form until it knows its peer's protocol. They must be understood."""

from unittest.mock import Mock

import pytest

from rayraft.machine.wire.chunks import accepts_chunked_reply, is_resent_query, with_chunked_reply_flags
from rayraft.machine.wire.requests import Consistency, encode_queries, query_header, query_packet
from rayraft.raft.types import AnyMessage, Extension, StateDigest
from rayraft.ray.process.runtime import RayRuntime
from rayraft.ray.process.transport import RayTransport

OTHERS: list[AnyMessage] = [StateDigest(3, 2, 1, 7, b"digest"), Extension(3, 2, 1, "another kind")]
BATCH = [Extension(0, 2, 1, "stamp", b"disk"), Extension(3, 2, 1, "stall", b"scan"), *OTHERS]
DISGUISED = [
    StateDigest(0, 2, 1, -1, b"disk", tagged=("stamp", b"")),
    StateDigest(3, 2, 1, -2, b"scan", tagged=("stall", b"")),
    *OTHERS,
]


@pytest.mark.parametrize("batch", [BATCH, DISGUISED], ids=["real", "disguised"])
def test_messages_without_a_link_are_read_in_both_forms(batch: list[AnyMessage]) -> None:
    loop = Mock()
    RayTransport("g", 1, None, RayRuntime(), loop).receive_through_ray(batch)
    loop.guard.receive.assert_called_once_with(BATCH)


@pytest.mark.parametrize("resent", [False, True])
@pytest.mark.parametrize("consistency", Consistency)
def test_query_flags_are_read_in_both_forms(consistency: Consistency, resent: bool) -> None:
    plain = encode_queries(b"packet", consistency, 0.1)
    real = with_chunked_reply_flags(plain, resent=resent)
    older = plain[:1] + b"\xa7\x5e\xc1" + bytes([resent]) + plain[5:]
    assert query_header(real) == (consistency, 0.1)
    for queries in real, older:
        assert (accepts_chunked_reply(queries), is_resent_query(queries)) == (True, resent)
        assert query_packet(queries) == b"packet"
