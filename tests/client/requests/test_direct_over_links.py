"""A lone blocking call over a real link joins the general path whenever anything else needs to see it."""

import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

import pytest

from rayraft.client.endpoints import ReplyCallback
from rayraft.client.reads import LINEARIZABLE
from rayraft.client.requests.direct import MAX_DIRECT_BYTES
from rayraft.errors import ClientClosed, CommandTimeout
from rayraft.links.frames import Frame, Kind
from rayraft.links.hub import Connection
from rayraft.links.link import EXCLUSIVE, SMALL_READ_BYTES, LinkCall, LinkLost
from rayraft.machine.calls import encode_call
from rayraft.raft.types import NodeId
from tests.client.process.test_interrupts import serve, works
from tests.client.support import SESSION, WAIT_TIMEOUT, Call, Scenario, Scripted, scenario
from tests.links.support import Called
from tests.links.test_interrupts import interrupted_at, is_free
from tests.support import until

pytestmark = pytest.mark.skipif(not EXCLUSIVE, reason="a caller reads its own reply only with epoll")


class Linked(Scripted):
    """Scripted nodes behind one link, which is opened again if it closes."""

    def __init__(self) -> None:
        super().__init__(react=serve)
        self.called = Called(self._on_frame)
        self.link: Any = None

    def _on_frame(self, connection: Connection, frame: Frame) -> None:
        kind = "submit" if frame.kind == Kind.SUBMIT else "query"
        self._arrive(kind, 1, frame.body, partial(connection.send, Kind.REPLY, frame.number))

    def _call(self, kind: Kind, data: bytes, done: ReplyCallback) -> LinkCall | None:
        call: LinkCall | None = self.link.call(kind, data, done)
        if call is None:
            self.link = self.called.link()
            done(LinkLost())
        return call

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> Any:
        return self._call(Kind.SUBMIT, request, done)

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> Any:
        return self._call(Kind.QUERY, queries, done)


@contextmanager
def linked(**config: Any) -> Iterator[tuple[Scenario, Linked]]:
    nodes = Linked()
    with nodes.called, scenario(nodes, **config) as s:
        nodes.link = nodes.called.link()
        assert (s.note("first").result(), s.look("first").result()) == ("first", "first")
        yield s, nodes
        nodes.link.close(LinkLost())


@contextmanager
def unanswered(s: Scenario, nodes: Linked) -> Iterator[tuple[Future[Any], Call]]:
    """Start a lone command on another thread, and hold it at the node. Later calls are served."""
    with ThreadPoolExecutor(1) as pool:
        nodes.react = None
        waiting = pool.submit(s.note_and_wait, "lone")
        held = s.next()
        nodes.react = serve
        yield waiting, held


@pytest.fixture
def patient_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a caller on its socket, so that only something else can make its call join the general path."""
    monkeypatch.setattr("rayraft.links.link.INLINE_READ_SECONDS", 10 * WAIT_TIMEOUT)


def look_and_wait(s: Scenario, what: Any) -> Any:
    return s.client.call(encode_call("look", (what,), {}), WAIT_TIMEOUT, LINEARIZABLE)


@pytest.mark.parametrize("ask", [Scenario.note_and_wait, look_and_wait])
def test_results_of_every_size_and_encoding_arrive_whole(ask: Callable[[Scenario, Any], Any]) -> None:
    sizes = [0, *range(SMALL_READ_BYTES - 24, SMALL_READ_BYTES + 2), MAX_DIRECT_BYTES - 20, 1 << 20]
    with linked() as (s, _):
        for value in (None, {"a": [1, {2}]}, *map(bytes, sizes)):
            assert ask(s, value) == value
        works(s)


@pytest.mark.usefixtures("patient_reader")
def test_later_command_follows_the_lone_one_in_its_session() -> None:
    with linked() as (s, nodes), unanswered(s, nodes) as (waiting, held):
        later = s.note("later")
        held.ok()
        assert (waiting.result(WAIT_TIMEOUT), later.result()) == ("lone", "later")
        assert [call.header.key for call in nodes.seen[-2:]] == [(SESSION, 2), (SESSION, 3)]
        works(s)


def test_lost_reply_is_retried_with_the_same_bytes() -> None:
    with linked() as (s, nodes):
        s.shorten_attempts()
        with unanswered(s, nodes) as (waiting, held):
            assert waiting.result(WAIT_TIMEOUT) == "lone"
            assert nodes.seen[-1] is not held
            assert nodes.seen[-1].data == held.data


@pytest.mark.usefixtures("patient_reader")
@pytest.mark.parametrize("event", ["new leader", "lost link"])
def test_lone_command_is_resent_while_its_caller_reads(event: str) -> None:
    with linked(attempt_timeout=10 * WAIT_TIMEOUT) as (s, nodes), unanswered(s, nodes) as (waiting, held):
        if event == "new leader":
            s.tell_of_leader(s.client.sender.leader_tracker.leader % 3 + 1, term=9)
        else:
            nodes.link.close(LinkLost())
        assert waiting.result(WAIT_TIMEOUT / 2) == "lone"
        assert nodes.seen[-1].data == held.data
        works(s)


@pytest.mark.usefixtures("patient_reader")
def test_exit_hooks_see_a_lone_command_and_closing_fails_it() -> None:
    with linked() as (s, nodes), unanswered(s, nodes) as (waiting, _):
        assert [packet.waiter_count for packet in s.client.pending_commands()] == [1]
        s.client.close()
        assert isinstance(waiting.exception(WAIT_TIMEOUT / 2), ClientClosed)


def test_lone_command_that_times_out_has_an_unknown_outcome_and_still_completes() -> None:
    with linked() as (s, nodes):
        nodes.react = None
        with pytest.raises(CommandTimeout) as timeout:
            s.note_and_wait("lone", 0.01)
        assert not timeout.value.outcome_known
        held = s.next()
        nodes.react = serve
        held.ok()
        until(lambda: not s.client.backlog.calls)
        works(s)


@pytest.mark.usefixtures("patient_reader")
def test_signal_handler_may_call_while_its_thread_waits_for_a_lone_call() -> None:
    results: list[Any] = []
    main, signals = threading.get_ident(), count(1)

    def handler(*_: object) -> None:
        if next(signals) == 1:
            results.append(s.note_and_wait("handler"))

    def has_called() -> bool:
        signal.pthread_kill(main, signal.SIGUSR1)  # repeatedly, because one just before the system call wakes nobody
        return s.client.backlog.calls == 2

    def interrupt() -> None:
        held = s.next()
        nodes.react = serve
        until(lambda: nodes.link._awaited_number)
        until(has_called)
        held.ok()

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with linked() as (s, nodes), ThreadPoolExecutor(1) as pool:
            nodes.react = None
            other = pool.submit(interrupt)
            assert s.note_and_wait("lone") == "lone"
            other.result()
            assert results == ["handler"]
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("ask", [Scenario.note_and_wait, look_and_wait])
def test_ctrl_c_at_any_point_leaves_no_lock_held_and_no_gap_in_the_session(ask: Callable[[Scenario, Any], Any]) -> None:
    for point in count(1):
        with linked() as (s, nodes):
            assert ask(s, "warm") == "warm"
            link = nodes.link
            was_interrupted = interrupted_at(point, partial(ask, s, "x"))
            assert all(map(is_free, (s.client.lock, link._read_lock, link._write_lock)))
            assert s.note_and_wait("after") == "after"
            until(lambda s=s: not s.client.backlog.calls)
            works(s)
            numbers = {call.header.number for call in nodes.seen if call.kind == "submit" and call.header.session}
            assert numbers == set(range(1, len(numbers) + 1))
        if not was_interrupted and point > 40:
            return
