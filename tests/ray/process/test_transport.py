"""Ray calls to a peer without a link are limited in number, whether it answers or not."""

from __future__ import annotations

import time
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.raft.types import Heartbeat
from rayraft.ray.process import transport
from rayraft.ray.process.runtime import RayRuntime
from rayraft.ray.process.transport import (
    CALL_OVERDUE_SECONDS,
    FOREVER,
    MAX_CALLS_IN_FLIGHT,
    MAX_LINKS_PER_PEER,
    MAX_PROBE_INTERVAL_SECONDS,
    RayTransport,
)

BEAT = Heartbeat(term=1, src=1, dst=2, commit=0)


def transport_of_first_node(offer: Any = None, loop: Any = None) -> RayTransport:
    return RayTransport("g", 1, offer, RayRuntime(), loop)


class Actor:
    """Counts its calls, and never answers them."""

    def __init__(self) -> None:
        self.calls = 0
        self.deliver = self

    def remote(self, *_: bytes) -> Any:
        self.calls += 1
        return self

    def future(self) -> Any:
        return self

    def add_done_callback(self, _: Any) -> None: ...


class Run:
    """A leader that sends something every 0.1 s, and a peer that answers when the test says so."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        self.actor = Actor()
        self.transport = transport_of_first_node()
        self.peer = self.transport._peer(2)
        self.peer.actor.handle = self.actor
        monkeypatch.setattr(self.peer.actor, "on_call_failed", lambda: None)
        monkeypatch.setattr(transport.time, "monotonic", lambda: self.now)

    def go_on(self, seconds: float) -> int:
        """Let time pass, and return how many calls were made."""
        before, end = self.actor.calls, self.now + seconds
        while self.now < end:
            self.now += 0.1
            self.transport.send([BEAT])
        return self.actor.calls - before


def test_a_peer_that_hangs_is_called_less_and_less(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray keeps every open call in memory."""
    run = Run(monkeypatch)
    assert run.go_on(4.0) == MAX_CALLS_IN_FLIGHT
    first = run.go_on(60.0)
    assert 3 <= first <= 60.0 / CALL_OVERDUE_SECONDS
    assert run.go_on(3600.0) <= 3600.0 / MAX_PROBE_INTERVAL_SECONDS + 30
    assert run.go_on(3600.0) <= 3600.0 / MAX_PROBE_INTERVAL_SECONDS + 1


def test_a_peer_that_answers_is_called_on(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(monkeypatch)
    run.go_on(60.0)
    for call in list(run.peer.pending_calls):
        run.transport._on_reply(2, run.peer, call, b"")
    assert run.go_on(1.0) >= 10


def test_a_peer_that_calls_is_called_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The calls that it has not answered for long must have been lost."""
    run = Run(monkeypatch)
    run.go_on(600.0)
    slots: list[bytes] = []
    run.transport.open_reply_slot(2, type("Slot", (), {"put": lambda self, data: slots.append(data)})())
    run.transport.close_reply_slots()
    assert slots == [b""]
    assert run.go_on(1.0) >= 10


# --- links that are of before a cut -----------------------------------------------------------------------------------


class Offered:
    """The address of a peer, and what happens to a process that tries to connect."""

    def __init__(self, *outcomes: OSError | None) -> None:
        self.outcomes = list(outcomes)

    def connect(self, *_: object) -> tuple[str, int]:
        if (outcome := self.outcomes.pop(0)) is not None:
            raise outcome
        return "a connection", 1


class Loop:
    def __init__(self) -> None:
        self.made: list[str] = []

    def add_link(self, node: int, sock: str, version: int) -> None:
        self.made.append(sock)


def test_who_says_nothing_for_long_while_it_is_spoken_to_is_silent() -> None:
    peer = transport_of_first_node()._peer(2)
    assert not any(peer.record_send_and_check_overdue(0.1 * beat) for beat in range(4))
    assert peer.record_send_and_check_overdue(0.6)
    assert not peer.record_send_and_check_overdue(100.0), "it was left alone in between"
    peer.record_send_and_check_overdue(100.3)
    peer.unanswered_since = FOREVER  # it was heard
    assert not peer.record_send_and_check_overdue(100.6)


def test_a_peer_that_is_cut_off_is_knocked_at_until_it_opens(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a cut, TCP would wait long on an old link, and Ray calls would wait as well.

    So new connections are tried.
    """
    loop = Loop()
    sender = transport_of_first_node(Offered(), loop)
    monkeypatch.setattr(sender._closed, "wait", lambda _: False)
    sender._members = frozenset({2})
    peer = sender._peer(2)
    peer.links.append(Any)  # type: ignore[arg-type]
    peer.unanswered_since = 0.0
    peer.offer = Offered(TimeoutError(), TimeoutError(), OSError(113, "no route to host"), None)  # type: ignore[assignment]
    sender._reconnect(2, peer)
    assert loop.made == ["a connection"]


def test_of_many_links_to_one_peer_the_oldest_go() -> None:
    dropped: list[int] = []
    sender = transport_of_first_node()
    for number in range(4):
        link: Any = SimpleNamespace(node=2, drop=lambda number=number: dropped.append(number))
        sender.add_link(link)
        if len(sender._peers[2].links) > MAX_LINKS_PER_PEER:
            sender.remove_link(sender._peers[2].links[0], 0.0)
    assert dropped == [0, 1]


def test_a_peer_that_has_not_answered_yet_is_not_missing() -> None:
    """A message was just sent to it, so another connection is not needed."""
    sender = transport_of_first_node()
    sender._members = frozenset({2})
    peer = sender._peer(2)
    peer.links.append(Any)  # type: ignore[arg-type]
    peer.record_send_and_check_overdue(time.monotonic())
    assert not sender._is_peer_disconnected(2, peer)


def test_the_deadman_link_opens_if_the_peer_connects_during_the_greeting(monkeypatch: pytest.MonkeyPatch) -> None:
    offer, opened = SimpleNamespace(), SimpleQueue[tuple[int, Any]]()
    sender = transport_of_first_node(SimpleNamespace(), SimpleNamespace(post=lambda action: action(0.0)))
    peer = sender._peer(2)
    peer.actor.handle = Actor()

    def greet(*_: Any) -> Any:
        sender.add_link(SimpleNamespace(node=2))
        return offer

    monkeypatch.setattr(sender._runtime, "greet", greet)
    monkeypatch.setattr(sender, "is_foreign", lambda _: False)
    monkeypatch.setattr(transport, "DeadManSwitch", object)
    monkeypatch.setattr(sender, "_open_deadman", lambda node, address, switch: opened.put((node, address)))
    assert not sender._connect(2, peer, force_lookup=False)
    assert opened.get(timeout=30) == (2, offer)
