"""Callers who got their answers together will call again together, so the client waits a moment for all of them."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator

import pytest

from rayraft.client.coalescing import COOLDOWN_ROUNDS, MAX_DELAY_SECONDS, Coalescer
from tests.client.support import PATIENCE, Call, Story, story
from tests.client.test_client import results, story_in_session


def in_round(s: Story, others: str = "") -> Call:
    """Return a request with three callers that wait for its answer, and with calls that nobody waits for."""
    s.note("first")
    first = s.next()
    made = [s.note(name) for name in "abc" + others]
    loop = asyncio.new_event_loop()
    for result in made[:3]:
        result._packet.completion_future(loop)
    loop.close()
    first.ok()
    request = s.next()
    assert request.contents == list("abc" + others)
    return request


def test_the_next_request_waits_for_those_who_were_answered_together() -> None:
    with story_in_session() as s:
        in_round(s).ok()
        s.client._commands.coalescer.deadline = float("inf")
        made = [s.note("d"), s.note("e")]
        assert s.endpoints.calls.empty()
        made.append(s.note("f"))
        request = s.next()
        request.ok()
        assert request.contents == ["d", "e", "f"]
        assert results(*made) == ["d", "e", "f"]


def test_who_does_not_come_back_is_not_waited_for_long() -> None:
    with story_in_session() as s:
        in_round(s).ok()
        last = s.note("d")
        request = s.next()  # the client's own thread sends it after that moment
        request.ok()
        assert request.contents == ["d"]
        assert results(last) == ["d"]


def test_those_who_come_early_do_not_look_again_whether_all_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    looked = []
    looks = Coalescer.should_wait

    def goes_on(self: Coalescer, now: float) -> bool:
        looked.append(threading.current_thread())
        return looks(self, now)

    with story_in_session() as s:
        in_round(s).ok()
        s.client._commands.coalescer.deadline = float("inf")
        monkeypatch.setattr(Coalescer, "should_wait", goes_on)
        made = [s.note(name) for name in "def"]
        s.next().ok()
        assert results(*made) == ["d", "e", "f"]
    assert threading.current_thread() not in looked


def test_a_full_packet_waits_for_nobody() -> None:
    with story_in_session(packet_calls=2) as s:
        s.client._commands.coalescer.begin_round(5, 5, 0.0)
        s.client._commands.coalescer.deadline = float("inf")
        s.note("a")
        s.note("b")
        assert s.next().contents == ["a", "b"]


def test_a_round_ends_also_while_nothing_can_be_sent() -> None:
    """Otherwise its end would stay due, and the client's thread would never sleep."""
    with story() as s, s.client._lock:  # which has no session
        s.client._commands.coalescer.begin_round(5, 5, 0.0)
        assert s.client._send_due_requests(1.0, 2.0) == 2.0


def test_a_single_caller_is_not_waited_for() -> None:
    gathering = Coalescer()
    gathering.begin_round(1, 1, 0.0)
    assert not gathering.should_wait(0.0)


def test_it_ends_when_all_are_there_or_the_moment_is_over() -> None:
    gathering = Coalescer()
    gathering.begin_round(2, 2, 0.0)
    gathering.count_call()
    assert gathering.should_wait(0.0)
    gathering.count_call()
    assert not gathering.should_wait(0.0)
    gathering.begin_round(10, 10, 1.0)
    assert gathering.should_wait(1.0)
    assert not gathering.should_wait(1.0 + MAX_DELAY_SECONDS)


def test_after_a_round_to_which_few_came_nobody_is_waited_for_a_while() -> None:
    gathering = Coalescer()
    gathering.begin_round(4, 4, 0.0)
    gathering.count_call()
    assert not gathering.should_wait(1.0)
    for _ in range(COOLDOWN_ROUNDS):
        gathering.begin_round(4, 4, 2.0)
        assert not gathering.should_wait(2.0)
    gathering.begin_round(4, 4, 3.0)
    assert gathering.should_wait(3.0)


def test_a_round_to_which_most_came_changes_nothing() -> None:
    gathering = Coalescer()
    gathering.begin_round(4, 4, 0.0)
    gathering.count_call()
    gathering.count_call()
    assert not gathering.should_wait(1.0)
    gathering.begin_round(4, 4, 2.0)
    assert gathering.should_wait(2.0)


@pytest.fixture
def undisturbed() -> Iterator[None]:
    """Let no other thread run while this one has something to do."""
    usual = sys.getswitchinterval()
    sys.setswitchinterval(PATIENCE)
    yield
    sys.setswitchinterval(usual)


def test_calls_that_one_caller_makes_in_series_travel_together(undisturbed: None) -> None:
    """This includes the first of them, which finds no request under way."""
    with story_in_session() as s:
        s.note("first")
        first = s.next()
        made = [s.note(name) for name in "abc"]
        first.ok()
        second = s.next()
        second.ok()
        made += [s.note(name) for name in "def"]
        assert s.endpoints.calls.empty()
        third = s.next()
        assert (second.contents, third.contents) == (["a", "b", "c"], ["d", "e", "f"])
        third.ok()
        assert results(*made) == list("abcdef")


def test_the_last_caller_who_was_waited_for_sends_also_among_calls_in_series(undisturbed: None) -> None:
    with story_in_session() as s:
        in_round(s, "xyz").ok()
        assert s.client._commands.coalescer.pipelined
        s.client._commands.coalescer.deadline = float("inf")
        for name in "def":
            assert s.endpoints.calls.empty()
            s.note(name)
        assert not s.endpoints.calls.empty()  # no other thread has run
        assert s.next().contents == ["d", "e", "f"]


def test_one_call_at_a_time_is_sent_by_its_caller() -> None:
    with story_in_session() as s:
        for name in "abc":
            s.note(name)
            assert not s.endpoints.calls.empty()
            s.next().ok()
