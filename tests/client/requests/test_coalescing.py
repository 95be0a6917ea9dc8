"""Callers who got their answers together will call again together, so the client waits a moment for all of them."""

import asyncio
import threading

import pytest

from rayraft.client.requests.lane import COOLDOWN_ROUNDS, MAX_DELAY_SECONDS, Coalescer
from tests.client.support import Call, Scenario, results, scenario, scenario_in_session


def in_round(s: Scenario, others: str = "") -> Call:
    """Return a request with three callers that wait for its answer, and with calls that nobody waits for."""
    s.note("first")
    first = s.next()
    made = [s.note(name) for name in "abc" + others]
    loop = asyncio.new_event_loop()
    for result in made[:3]:
        result._packet.add_awaiters(loop.create_future(), 0, float("inf"))
    loop.close()
    first.ok()
    request = s.next()
    assert request.contents == list("abc" + others)
    return request


def reply_with_endless_delay(s: Scenario, request: Call) -> None:
    """Reply, and extend the batching delay that follows before the client's thread can see it expire."""
    with s.client.lock:
        request.ok()
        s.client.backlog.commands.coalescer.deadline = float("inf")


def test_client_delays_a_request_until_all_callers_of_the_previous_one_have_called_again() -> None:
    with scenario_in_session() as s:
        reply_with_endless_delay(s, in_round(s))
        made = [s.note("d"), s.note("e")]
        assert s.endpoints.calls.empty()
        made.append(s.note("f"))
        request = s.next()
        request.ok()
        assert request.contents == ["d", "e", "f"]
        assert results(*made) == ["d", "e", "f"]


def test_batching_delay_times_out_if_previous_callers_do_not_call_again() -> None:
    with scenario_in_session() as s:
        in_round(s).ok()
        last = s.note("d")
        request = s.next()  # the client's own thread sends it after that moment
        request.ok()
        assert request.contents == ["d"]
        assert results(last) == ["d"]


def test_calls_added_during_the_batching_delay_skip_the_check_whether_to_keep_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looked = []
    looks = Coalescer.should_wait

    def goes_on(self: Coalescer, now: float) -> bool:
        looked.append(threading.current_thread())
        return looks(self, now)

    with scenario_in_session() as s:
        reply_with_endless_delay(s, in_round(s))
        monkeypatch.setattr(Coalescer, "should_wait", goes_on)
        made = [s.note(name) for name in "def"]
        s.next().ok()
        assert results(*made) == ["d", "e", "f"]
    assert threading.current_thread() not in looked


def test_request_with_the_maximum_call_count_is_sent_without_a_batching_delay() -> None:
    with scenario_in_session(packet_calls=2) as s:
        s.client.backlog.commands.coalescer.begin_round(5, 5, 0.0)
        s.client.backlog.commands.coalescer.deadline = float("inf")
        s.note("a")
        s.note("b")
        assert s.next().contents == ["a", "b"]


def test_batching_delay_sets_no_wakeup_timer_once_expired_even_if_nothing_can_be_sent() -> None:
    """Otherwise its end would stay due, and the client's thread would never sleep."""
    with scenario() as s, s.client.lock:  # which has no session
        s.client.backlog.commands.coalescer.begin_round(5, 5, 0.0)
        assert s.client.sender.send_due(1.0, 2.0) == 2.0


def test_single_caller_gets_no_batching_delay() -> None:
    gathering = Coalescer()
    gathering.begin_round(1, 1, 0.0)
    assert not gathering.should_wait(0.0)


def test_batching_delay_ends_when_all_callers_arrive_or_it_times_out() -> None:
    gathering = Coalescer()
    gathering.begin_round(2, 2, 0.0)
    gathering.count_call()
    assert gathering.should_wait(0.0)
    gathering.count_call()
    assert not gathering.should_wait(0.0)
    gathering.begin_round(10, 10, 1.0)
    assert gathering.should_wait(1.0)
    assert not gathering.should_wait(1.0 + MAX_DELAY_SECONDS)


def test_batching_delay_is_disabled_temporarily_if_few_callers_call_again_before_it_ends() -> None:
    gathering = Coalescer()
    gathering.begin_round(4, 4, 0.0)
    gathering.count_call()
    assert not gathering.should_wait(1.0)
    for _ in range(COOLDOWN_ROUNDS):
        gathering.begin_round(4, 4, 2.0)
        assert not gathering.should_wait(2.0)
    gathering.begin_round(4, 4, 3.0)
    assert gathering.should_wait(3.0)


def test_batching_delay_stays_enabled_if_half_the_callers_call_again_before_it_ends() -> None:
    gathering = Coalescer()
    gathering.begin_round(4, 4, 0.0)
    gathering.count_call()
    gathering.count_call()
    assert not gathering.should_wait(1.0)
    gathering.begin_round(4, 4, 2.0)
    assert gathering.should_wait(2.0)


def test_pipelined_calls_from_one_caller_share_one_request() -> None:
    """This includes the first of them, which finds no request under way."""
    with scenario_in_session() as s:
        s.note("first")
        first = s.next()
        made = [s.note(name) for name in "abc"]
        first.ok()
        second = s.next()
        second.ok()
        with s.client.lock:  # keeps the client's thread from sending
            made += [s.note(name) for name in "def"]
            assert s.endpoints.calls.empty()
        third = s.next()
        assert (second.contents, third.contents) == (["a", "b", "c"], ["d", "e", "f"])
        third.ok()
        assert results(*made) == list("abcdef")


def test_batch_is_sent_by_the_thread_that_makes_the_last_expected_pipelined_call() -> None:
    with scenario_in_session() as s:
        request = in_round(s, "xyz")
        with s.client.lock:  # keeps the client's thread from sending
            reply_with_endless_delay(s, request)
            assert s.client.backlog.commands.coalescer.pipelined
            for name in "def":
                assert s.endpoints.calls.empty()
                s.note(name)
            assert not s.endpoints.calls.empty()
        assert s.next().contents == ["d", "e", "f"]


def test_sequential_calls_are_sent_immediately_by_the_calling_thread() -> None:
    with scenario_in_session() as s:
        for name in "abc":
            s.note(name)
            assert not s.endpoints.calls.empty()
            s.next().ok()
