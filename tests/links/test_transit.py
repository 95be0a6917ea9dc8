"""A link tells a slow network from an unresponsive node, and the client retries only for the latter."""

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft.links.frames import FrameWriter, Kind
from rayraft.links.link import Link, LinkCall, LinkLost
from rayraft.machine.api.change_feed import Poll
from rayraft.util.piece_window import INITIAL_PIECE_BYTES
from tests.client.support import WAIT_TIMEOUT, scenario_in_session
from tests.links.support import NO_EVENTS
from tests.support import until

LONG = 3600.0


@contextmanager
def connected(ping: bytes | None = None) -> Iterator[tuple[Link, socket.socket]]:
    near, far = socket.socketpair()
    near.setblocking(False)
    link = Link(near, ping=ping)
    with far:
        yield link, far
        link.close(LinkLost())


def send(link: Link, data: bytes = b"") -> LinkCall:
    call = link.call(Kind.QUERY, data, lambda _: None)
    assert call is not None
    return call


def test_calls_are_in_transit_while_a_reply_keeps_arriving() -> None:
    with connected() as (link, far):
        first, behind = send(link), send(link)
        assert not first.is_in_transit(LONG)
        far.sendall(struct.pack("<IBQ", 1 << 20, Kind.REPLY, first.number))
        until(lambda: first.is_in_transit(LONG) and behind.is_in_transit(LONG))
        assert not first.is_in_transit(0.0)


def test_call_is_in_transit_while_its_request_keeps_leaving() -> None:
    with connected() as (link, far):
        call = send(link, bytes(8 << 20))
        far.recv(INITIAL_PIECE_BYTES, socket.MSG_WAITALL)
        FrameWriter(far).put(Kind.PIECES_RECEIVED, 1, b"")
        until(lambda: call.is_in_transit(LONG))
        assert not call.is_in_transit(0.0)


def test_replies_to_later_calls_do_not_postpone_a_retry() -> None:
    with connected() as (link, far):
        ignored = send(link)
        ignored.is_in_transit(LONG)
        FrameWriter(far).put(Kind.REPLY, send(link).number, b"")
        until(lambda: len(link._calls) == 1)
        assert not ignored.is_in_transit(LONG)


def test_call_through_a_gateway_is_in_transit_until_two_pings_overtake_it() -> None:
    with connected(b"ping") as (link, far):
        call = send(link)
        for pings in (1, 2):
            assert call.is_in_transit(LONG)
            assert call.pings == 1
            assert call.is_in_transit(0.0)
            FrameWriter(far).put(Kind.REPLY, call.number + pings, b"")
            until(lambda pings=pings: len(call.pongs_at) == pings)
        assert not call.is_in_transit(LONG)


def test_failed_write_runs_no_callback_on_the_calling_thread() -> None:
    with connected() as (link, far):
        threads: SimpleQueue[threading.Thread] = SimpleQueue()
        link._thread.watch(link, NO_EVENTS)
        link.call(Kind.QUERY, b"", lambda _: threads.put(threading.current_thread()))
        far.shutdown(socket.SHUT_RD)
        send(link)
        assert threads.get(timeout=WAIT_TIMEOUT) is not threading.current_thread()


class SlowCall:
    attempts = checks = 0
    is_moving = True

    def send(self, *_: Any) -> SlowCall:
        self.attempts += 1
        return self

    def detach(self) -> None:
        pass

    def is_in_transit(self, timeout_s: float) -> bool:
        self.checks += 1
        return self.is_moving


@pytest.mark.parametrize("kind", ["submit", "query", "poll"])
def test_client_retries_only_once_a_call_is_no_longer_in_transit(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.client.watches.polls.POLL_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr("rayraft.client.requests.retry.TRANSIT_CHECK_SECONDS", 0.001)
    with scenario_in_session() as s:
        s.shorten_attempts()
        setattr(s.endpoints, kind, (call := SlowCall()).send)
        if kind == "poll":
            s.client.poll(Poll("", 0, "topic", exact=True, state=False), lambda _: None)
        else:
            (s.note if kind == "submit" else s.look)("slow")
        until(lambda: call.checks > 3)
        assert call.attempts == 1
        call.is_moving = False
        until(lambda: call.attempts > 1)
