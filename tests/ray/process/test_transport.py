"""The transport between nodes: the limit on Ray calls, reconnecting, and deadman links."""

import time
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.raft.types import AppendEntries, Entry, EntryKind, Heartbeat
from rayraft.ray.process import transport
from rayraft.ray.process.runtime import RayRuntime
from rayraft.ray.process.transport import (
    CALL_OVERDUE_SECONDS,
    FOREVER,
    MAX_CALLS_IN_FLIGHT,
    MAX_DEADMAN_ATTEMPTS,
    MAX_LINKS_PER_PEER,
    MAX_PROBE_INTERVAL_SECONDS,
    RayTransport,
)
from rayraft.ray.wire import PROTOCOL_VERSION, decode_messages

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


@pytest.mark.long
def test_calls_to_an_unresponsive_peer_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray keeps every open call in memory."""
    run = Run(monkeypatch)
    assert run.go_on(4.0) == MAX_CALLS_IN_FLIGHT
    first = run.go_on(60.0)
    assert 3 <= first <= 60.0 / CALL_OVERDUE_SECONDS
    assert run.go_on(3600.0) <= 3600.0 / MAX_PROBE_INTERVAL_SECONDS + 30
    assert run.go_on(3600.0) <= 3600.0 / MAX_PROBE_INTERVAL_SECONDS + 1


def test_backed_off_ray_calls_resume_when_an_unresponsive_peer_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(monkeypatch)
    run.go_on(60.0)
    for call in list(run.peer.pending_calls):
        run.transport._on_reply(2, run.peer, call, b"")
    assert run.go_on(1.0) >= 10


def test_incoming_call_from_a_peer_resets_its_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """The calls that it has not answered for long must have been lost."""
    run = Run(monkeypatch)
    run.go_on(600.0)
    slots: list[bytes] = []
    run.transport.open_reply_slot(2, type("Slot", (), {"put": lambda self, data: slots.append(data)})())
    run.transport.close_reply_slots()
    assert slots == [b""]
    assert run.go_on(1.0) >= 10


# --- reconnecting after a partition -----------------------------------------------------------------------------------


class Offered:
    """The address of a peer, and what happens to a process that tries to connect."""

    def __init__(self, *outcomes: OSError | None) -> None:
        self.outcomes = list(outcomes)

    def connect(self, *_: object, **__: object) -> tuple[str, int]:
        if (outcome := self.outcomes.pop(0)) is not None:
            raise outcome
        return "a connection", 1


class Loop:
    def __init__(self) -> None:
        self.made: list[str] = []

    def add_link(self, node: int, sock: str, version: int) -> None:
        self.made.append(sock)


def test_peer_counts_as_unresponsive_only_after_a_continuous_run_of_unanswered_messages() -> None:
    peer = transport_of_first_node()._peer(2)
    assert not any(peer.record_send_and_check_overdue(0.1 * beat) for beat in range(4))
    assert peer.record_send_and_check_overdue(0.6)
    assert not peer.record_send_and_check_overdue(100.0), "it was left alone in between"
    peer.record_send_and_check_overdue(100.3)
    peer.unanswered_since = FOREVER  # it was heard
    assert not peer.record_send_and_check_overdue(100.6)


def test_reconnect_retries_until_a_partitioned_peer_accepts(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_oldest_links_are_dropped_above_the_per_peer_limit() -> None:
    dropped: list[int] = []
    sender = transport_of_first_node()
    for number in range(4):
        link: Any = SimpleNamespace(node=2, drop=lambda number=number: dropped.append(number))
        sender.add_link(link)
        if len(sender._peers[2].links) > MAX_LINKS_PER_PEER:
            sender.remove_link(sender._peers[2].links[0], 0.0)
    sender.close()
    assert dropped == [0, 1]


def test_peer_with_a_recent_unanswered_send_is_not_disconnected() -> None:
    """A message was just sent to it, so another connection is not needed."""
    sender = transport_of_first_node()
    sender._members = frozenset({2})
    peer = sender._peer(2)
    peer.links.append(Any)  # type: ignore[arg-type]
    peer.record_send_and_check_overdue(time.monotonic())
    assert not sender._is_peer_disconnected(2, peer)


# --- deadman links ----------------------------------------------------------------------------------------------------


class Greeter:
    """A transport whose greetings to node 2 get ``replies`` in turn, and that records its deadman links."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *replies: Any) -> None:
        self.replies, self.opened = list(replies), SimpleQueue[str]()
        self.link: Any = SimpleNamespace(node=2)
        self.transport = sender = transport_of_first_node(SimpleNamespace(), Loop())
        self.peer = sender._peer(2)
        self.peer.actor = SimpleNamespace(handle=Actor(), refresh=lambda: None, on_call_failed=lambda: None)
        self.switch = sender._deadman_switch = SimpleNamespace(adopt=lambda node, sock: self.opened.put(sock))
        monkeypatch.setattr(sender._runtime, "greet", lambda *_: self.replies.pop(0)())
        monkeypatch.setattr(sender, "is_foreign", lambda _: False)
        monkeypatch.setattr(transport, "FrameWriter", lambda _: SimpleNamespace(put=lambda *_: None))

    def open_deadman_without_delays(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(self.transport._closed, "wait", lambda _: False)
        self.peer.links.append(self.link)
        self.transport._open_deadman(2, self.peer, self.link, self.switch)


def test_deadman_link_opens_even_if_the_peer_connects_during_the_greeting(monkeypatch: pytest.MonkeyPatch) -> None:
    offer = Offered(None)

    def connect_first() -> Offered:
        greeter.transport.add_link(greeter.link)
        return offer

    greeter = Greeter(monkeypatch, connect_first, lambda: offer)
    assert not greeter.transport._connect(2, greeter.peer, force_lookup=False)
    assert greeter.opened.get(timeout=30) == "a connection"


@pytest.mark.parametrize("error", [ConnectionRefusedError(), TimeoutError()], ids=["stale offer", "timeout"])
def test_failed_deadman_link_is_retried_with_a_fresh_offer(monkeypatch: pytest.MonkeyPatch, error: OSError) -> None:
    current = Offered(None)
    greeter = Greeter(monkeypatch, lambda: None, lambda: current)
    greeter.peer.offer = Offered(error)
    greeter.open_deadman_without_delays(monkeypatch)
    assert greeter.opened.get_nowait() == "a connection"
    assert greeter.peer.offer is current


def test_deadman_link_is_given_up_after_a_limited_number_of_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    blocked = Offered(*[TimeoutError()] * (MAX_DEADMAN_ATTEMPTS + 1))
    greeter = Greeter(monkeypatch, *[lambda: blocked] * MAX_DEADMAN_ATTEMPTS)
    greeter.peer.offer = blocked
    greeter.open_deadman_without_delays(monkeypatch)
    assert len(blocked.outcomes) == 1


def test_late_reply_from_a_previous_process_does_not_replace_the_new_offer(monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = Offered(ConnectionRefusedError()), Offered(None)

    def restart_before_the_reply_arrives() -> Offered:
        greeter.transport.on_greeting(2, new)
        return old

    greeter = Greeter(monkeypatch, restart_before_the_reply_arrives)
    assert greeter.transport._connect(2, greeter.peer, force_lookup=False)
    assert greeter.peer.offer is new


def test_large_append_ends_its_frame() -> None:
    sender, link = transport_of_first_node(), Mock(writer=Mock(buffered_bytes=0), version=PROTOCOL_VERSION)
    sender._peer(2).links.append(link)
    large = AppendEntries(1, 1, 2, 0, 0, 0, (Entry(1, 1, EntryKind.COMMAND, bytes(transport.FULL_BATCH_BYTES)),))
    sender.send([BEAT, large, large, BEAT, BEAT])
    assert [decode_messages(call.args[2]) for call in link.send.call_args_list] == [[BEAT, large], [large], [BEAT] * 2]


@pytest.mark.parametrize(("stamp", "redials"), [(0.0, False), (1.0, True)])
def test_only_a_node_that_reads_responses_redials(stamp: float, redials: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(monkeypatch)
    run.peer.links.append(Mock(writer=Mock(buffered_bytes=0), version=PROTOCOL_VERSION))
    monkeypatch.setattr(run.transport, "_find_peer", find_peer := Mock())
    for _ in range(20):
        run.now += 0.1
        run.transport.send([Heartbeat(1, 1, 2, 0, stamp=stamp)])
    assert find_peer.called is redials
