"""A caller that waits on the socket itself misses no event, and hides none from the link thread."""

import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft.client.results import Packet
from rayraft.links import link as module
from rayraft.links.frames import Kind
from rayraft.links.link import EXCLUSIVE, Link, LinkLost
from tests.support import until


@pytest.mark.skipif(not EXCLUSIVE, reason="it needs epoll")
@pytest.mark.parametrize("event", ["another route", "close", "more than one read"])
def test_wait_ends_at_once(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INLINE_READ_SECONDS", 60.0)
    monkeypatch.setattr(module, "new_read_buffer", lambda: memoryview(bytearray(6000)))
    near, far = socket.socketpair()
    near.setblocking(False)
    link, packet, later = Link(near), Packet(), SimpleQueue[Any]()
    packet.pending_reply = link.call(Kind.QUERY, b"a", lambda _: packet.complete(None))
    link.call(Kind.QUERY, b"b", later.put)
    with far, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(packet.wait, 60.0)
        until(lambda: link._awaited_number)
        if event == "another route":
            packet.complete(None)
        elif event == "close":
            link.close(LinkLost())
        else:
            far.sendall(b"".join(struct.pack("<IBQ", 5000, Kind.REPLY, number) + bytes(5000) for number in (1, 2)))
            assert later.get(timeout=30) == bytes(5000)
        assert waiting.result(30)
        link.close(LinkLost())
