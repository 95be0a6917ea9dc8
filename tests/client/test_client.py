"""How a client sends the calls of many callers to one leader: packing, numbering, finding the leader, giving up."""

import asyncio
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.requests.backlog import MAX_LANES
from rayraft.client.results import Packet, Reply, Result
from rayraft.errors import BadCall, BadConfiguration, ClientClosed, CommandTimeout, Overloaded, SessionExpired, TooStale
from rayraft.machine.calls import encode_call, encode_results, freeze_result
from rayraft.machine.wire.chunks import is_resent_query
from rayraft.machine.wire.requests import CLOSE_SESSION, NEW_SESSION, Status, reply
from tests.client.support import (
    NODES,
    SESSION,
    WAIT_TIMEOUT,
    Call,
    Deferred,
    FlakyGroup,
    Scenario,
    Scripted,
    as_another_caller,
    results,
    scenario,
    scenario_in_session,
)
from tests.support import until


def serve(call: Call) -> None:
    """Answer as a leader does that is never busy."""
    if call.kind == "submit" and call.header.session == NEW_SESSION:
        call.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
    else:
        call.ok()


# --- packing and numbering --------------------------------------------------------------------------------------------


def test_calls_made_while_the_send_window_is_full_share_one_request() -> None:
    with scenario_in_session(window=1) as s:
        made = [s.note("a")]
        first = s.next()
        made += [s.note(what) for what in "bcd"]
        first.ok()
        second = s.next()
        second.ok()
        assert [first.contents, second.contents] == [["a"], ["b", "c", "d"]]
        assert results(*made) == ["a", "b", "c", "d"]


def test_calls_made_before_the_session_opens_share_one_request() -> None:
    with scenario() as s:
        made = [s.note(what) for what in "abc"]
        s.open_session()
        packet = s.next()
        assert (packet.header.session, packet.header.number, packet.contents) == (SESSION, 1, ["a", "b", "c"])
        packet.ok()
        assert results(*made) == ["a", "b", "c"]


def test_requests_carry_consecutive_numbers_and_a_cumulative_reply_ack() -> None:
    with scenario_in_session(window=3) as s:
        made = [s.note(what) for what in "abc"]
        packets = [s.next() for _ in made]
        assert [packet.header.number for packet in packets] == [2, 3, 4]
        packets[1].ok()
        packets[2].ok()
        late = s.note("d")
        fourth = s.next()
        assert fourth.header == (SESSION, 5, 1), "number 2 was not answered: its reply must be kept"
        packets[0].ok()
        fourth.ok()
        assert results(*made, late) == ["a", "b", "c", "d"]


def test_request_with_the_maximum_call_count_is_sent_without_waiting_for_earlier_replies() -> None:
    with scenario_in_session(window=1, max_window=3, packet_calls=2) as s:
        made = [s.note(what) for what in "abcdef"]
        packets = [s.next() for _ in range(3)]
        assert [packet.contents for packet in packets] == [["a"], ["b", "c"], ["d", "e"]]
        for packet in packets:
            packet.ok()
        s.next().ok()
        assert results(*made) == list("abcdef")


def test_request_that_reaches_its_byte_limit_is_sent_without_waiting_for_earlier_replies() -> None:
    with scenario_in_session(window=1, max_window=2, packet_bytes=200) as s:
        made = [s.note("a"), s.note("b" * 200), s.note("c")]
        assert [s.next().contents, s.next().contents] == [["a"], ["b" * 200]]
        assert not any(result.done() for result in made)


def test_query_is_sent_without_opening_a_session() -> None:
    with scenario() as s:
        look = s.look("k")
        call = s.next()
        assert (call.kind, call.contents) == ("query", ["k"])
        call.ok()
        assert look.result() == "k"
        assert [seen.kind for seen in s.endpoints.seen] == ["query"]


def answer_query(call: Call, *values: Any) -> None:
    call.done(reply(Status.OK, encode_results([freeze_result(value) for value in values])))


def test_queries_with_large_replies_are_sent_as_separate_parallel_requests() -> None:
    """Otherwise the leader would be idle while the client reads its large answer to many of them."""
    with scenario(window=1, max_window=4, packet_bytes=4_000, request_bytes=20_000) as s:
        first = s.look("a")
        made = [s.look(what) for what in "bcd"]
        answer_query(s.next(), "A")
        together = s.next()
        assert together.contents == ["b", "c", "d"], "small answers: few calls are better"
        answer_query(together, *["x" * 200_000] * 3)
        made += [s.look(what) for what in "efghi"]
        apart = [s.next() for _ in range(4)]
        assert [call.contents for call in apart] == [["e"], ["f"], ["g"], ["h"]]
        for call in apart:
            answer_query(call, "x")
        answer_query(s.next(), "x")
        assert [len(result.result()) for result in (first, *made)] == [1] + [200_000] * 3 + [1] * 5
        for _ in range(40):  # the answers have become small
            look = s.look("k")
            s.next().ok()
            assert look.result() == "k"
        made = [s.look(what) for what in "abc"]
        calls = [s.next()]
        assert calls[0].contents == ["a"]
        calls[0].ok()
        calls.append(s.next())
        assert calls[1].contents == ["b", "c"]
        calls[1].ok()


def test_commands_stay_batched_even_after_large_replies() -> None:
    """What is logged and synced together is cheaper by far."""
    with scenario_in_session(window=1, max_window=4, packet_bytes=4_000) as s:
        first = s.note("a")
        answer_query(s.next(), "x" * 20_000)
        assert len(first.result()) == 20_000
        made = [s.note(what) for what in "bcd"]
        s.next().ok()
        together = s.next()
        assert together.contents == ["c", "d"]
        together.ok()
        assert results(*made) == ["b", "c", "d"]


def test_call_over_the_size_limit_is_rejected_before_it_is_sent() -> None:
    with scenario(max_call_bytes=100) as s:
        with pytest.raises(BadCall, match="above the limit of 100"):
            s.note("x" * 100)
        assert s.endpoints.seen == []


@pytest.mark.parametrize(("window", "max_window"), [(0, 1), (3, 2)])
def test_invalid_send_window_size_is_rejected(window: int, max_window: int) -> None:
    with pytest.raises(BadConfiguration, match="window"):
        ClientConfig(window=window, max_window=max_window)


# --- following the leader ---------------------------------------------------------------------------------------------


def test_not_leader_reply_redirects_the_same_request_to_the_named_leader() -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        first = s.next()
        leader = first.node % 3 + 1
        first.not_leader(leader, term=5)
        second = s.next()
        assert (second.node, second.data) == (leader, first.data)
        second.ok()
        assert made.result() == "a"


Refusal = Callable[[Call], None]
REFUSALS: dict[str, Refusal] = {
    "it does not lead and knows nobody": lambda call: call.not_leader(),
    "the call failed": lambda call: call.fail(),
    "the node can not serve": lambda call: call.refuse(Status.FAILED),
}


@pytest.mark.parametrize("why", list(REFUSALS))
def test_failed_request_is_retried_on_other_nodes_until_it_succeeds(why: str) -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        asked = []
        for _ in range(4):
            call = s.next()
            asked.append(call)
            REFUSALS[why](call)
        last = s.next()
        assert {call.node for call in [*asked, last]} == set(NODES)
        assert {call.data for call in [*asked, last]} == {last.data}
        last.ok()
        assert made.result() == "a"


@pytest.mark.parametrize("status", [Status.BUSY, Status.OUT_OF_ORDER])
def test_busy_or_out_of_order_reply_is_retried_on_the_same_leader(status: Status) -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        calls = []
        for _ in range(3):
            calls.append(s.next())
            calls[-1].refuse(status)
        calls.append(s.next())
        assert len({(call.node, call.data) for call in calls}) == 1
        calls[-1].ok()
        assert made.result() == "a"


def test_leader_change_resends_in_flight_requests_once_and_in_order() -> None:
    with scenario_in_session(window=3) as s:
        made = [s.note(what) for what in "abc"]
        before = [s.next() for _ in made]
        new = before[0].node % 3 + 1
        s.tell_of_leader(new, term=9)
        after = [s.next() for _ in made]
        assert [call.node for call in after] == [new] * 3
        assert [call.data for call in after] == [call.data for call in before]
        s.tell_of_leader(new, term=9)  # no news
        for call in before:
            call.fail()  # the old leader's process is gone: known already
        as_another_caller(s.look, "k")
        look = s.next()
        assert (look.kind, look.node) == ("query", new), "an answer to an old attempt counted against the new leader"
        for call in after:
            call.ok()
        assert results(*made) == ["a", "b", "c"]
        s.note("d")
        assert s.next().contents == ["d"], "something was sent a third time"


def test_first_reply_from_any_node_wins_and_duplicates_are_ignored() -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        before = s.next()
        s.tell_of_leader(before.node % 3 + 1, term=9)
        after = s.next()
        before.ok()
        assert made.result() == "a"
        after.done(reply(Status.SESSION_EXPIRED))
        after.fail()
        before.ok()
        assert s.note("b").done() is False
        assert s.next().header.number == 3


def test_leader_hint_from_an_older_term_is_ignored() -> None:
    with scenario_in_session() as s:
        s.tell_of_leader(2, term=9)
        made = s.note("a")
        while (call := s.next()).node != 2:
            call.not_leader(2, term=9)
        call.not_leader(3, term=4)
        s.tell_of_leader(3, term=8)
        while (call := s.next()).node != 2:
            assert call.node in NODES
            call.not_leader(2, term=9)
        call.ok()
        assert made.result() == "a"


@pytest.mark.long
def test_silently_lost_request_is_retried_after_the_client_was_idle() -> None:
    """The client's thread was waiting without a limit. A caller that sends must tell it when to look again."""
    with scenario_in_session(attempt_timeout=1.0) as s:
        for number in range(2):
            result = s.note(number)
            lost = s.next()
            again = s.next()
            assert (again.contents, again.header.number) == (lost.contents, lost.header.number)
            again.ok()
            assert result.result() == number


@pytest.mark.long
def test_silently_lost_request_sent_by_the_background_thread_is_retried() -> None:
    """As all that waited for the answer before."""
    with scenario_in_session(attempt_timeout=1.0, window=1) as s:
        first = s.note("first of two")
        under_way = s.next()
        second = s.note("second")
        under_way.ok()
        assert first.result() == "first of two"
        lost = s.next()
        again = s.next()
        assert (again.contents, again.header.number) == (lost.contents, lost.header.number)
        again.ok()
        assert second.result() == "second"


def test_client_tries_other_nodes_when_requests_to_the_leader_time_out() -> None:
    """Otherwise a process that hangs would keep its clients for ever, although the others have a leader."""
    with scenario_in_session() as s:
        s.shorten_attempts()
        made = s.note("a")
        first = s.next()
        s.tell_of_leader(first.node, term=5)
        asked = {first.node}
        while len(asked) < len(NODES):
            call = s.next()
            asked.add(call.node)
        call.ok()
        assert made.result() == "a"


def first_of_a_new_session(s: Scenario, *contents: str) -> Call:
    s.open_session(SESSION + 1)
    packet = s.next()
    assert (packet.header, packet.contents) == ((SESSION + 1, 1, 0), list(contents))
    return packet


def sent_twice(s: Scenario) -> Call:
    """Return the second attempt of a request. Nobody knows whether the first was applied."""
    s.next().fail()
    return s.next()


def check_what_a_forgotten_session_may_have_applied_fails() -> None:
    with scenario_in_session(window=1) as s:
        lost = s.note("lost")
        under_way = sent_twice(s)
        kept = s.note("kept")
        under_way.refuse(Status.SESSION_EXPIRED)
        with pytest.raises(SessionExpired):
            lost.result()
        packet = first_of_a_new_session(s, "kept")
        under_way.ok()  # too late
        packet.ok()
        assert kept.result() == "kept"
        assert s.client.backlog.calls == s.client.backlog.size == 0


def test_session_expiry_fails_only_the_calls_that_may_already_have_been_applied() -> None:
    check_what_a_forgotten_session_may_have_applied_fails()


def test_request_rejected_once_for_an_expired_session_is_resent_in_a_new_session() -> None:
    """It was sent once and refused, so it was not applied.

    Nor was anything after it, because numbers are applied without gaps.
    """
    with scenario_in_session(window=3) as s:
        made = [s.note("a")]
        first = s.next()
        made.append(s.note("b"))
        second = sent_twice(s)
        made.append(s.note("c"))
        s.next()
        made.append(s.note("d"))  # waits
        first.refuse(Status.SESSION_EXPIRED)
        second.refuse(Status.SESSION_EXPIRED)  # nobody waits for it any more
        packet = first_of_a_new_session(s, "a", "b", "c", "d")
        packet.ok()
        assert results(*made) == ["a", "b", "c", "d"]
        assert s.client.backlog.calls == s.client.backlog.size == 0


def test_session_expired_reply_fails_earlier_requests_that_are_still_unanswered() -> None:
    """It may have been applied before the session was forgotten."""
    with scenario_in_session(window=2) as s:
        lost = s.note("a")
        s.next()
        kept = s.note("b")
        s.next().refuse(Status.SESSION_EXPIRED)
        with pytest.raises(SessionExpired):
            lost.result()
        packet = first_of_a_new_session(s, "b")
        packet.ok()
        assert kept.result() == "b"


def test_call_raises_session_expired_if_the_new_session_also_expires_at_once() -> None:
    """This may happen when there are more clients than the group remembers."""
    with scenario_in_session() as s:
        made = s.note("a")
        for session in (SESSION + 1, SESSION + 2):
            s.next().refuse(Status.SESSION_EXPIRED)
            if session == SESSION + 1:
                s.open_session(session)
        with pytest.raises(SessionExpired):
            made.result()
        again = s.note("b")
        s.open_session(SESSION + 2)
        s.next().ok()
        assert again.result() == "b"
        once_more = s.note("c")
        s.next().refuse(Status.SESSION_EXPIRED)
        s.open_session(SESSION + 3)
        s.next().ok()
        assert once_more.result() == "c", "the one before was answered, so this is the first time"


def test_long_idle_client_opens_a_new_session_before_the_old_session_expires() -> None:
    with scenario_in_session() as s:
        s.clock += 1801.0
        result = s.note("after a break")
        packet = first_of_a_new_session(s, "after a break")
        packet.ok()
        assert result.result() == "after a break"


def test_client_idle_for_less_than_half_the_session_ttl_keeps_its_session() -> None:
    with scenario_in_session() as s:
        for number in (2, 3, 4):  # more than an hour altogether
            s.clock += 1799.0
            s.note("again")
            call = s.next()
            assert call.header == (SESSION, number, number - 1)
            call.ok()


def check_a_session_with_something_under_way_is_not_left() -> None:
    """A retry in another session could be applied twice. Only the group can say that the old session is gone."""
    with scenario_in_session(window=2) as s:
        lost = [s.note("a")]
        first = sent_twice(s)
        s.clock += 7200.0
        lost.append(s.note("b"))
        assert s.next().header == (SESSION, 3, 1)
        first.refuse(Status.SESSION_EXPIRED)
        for result in lost:
            with pytest.raises(SessionExpired):
                result.result()
        kept = s.note("c")
        s.open_session(SESSION + 1)
        s.next().ok()
        assert kept.result() == "c"


def test_idle_session_is_not_replaced_while_a_request_is_in_flight() -> None:
    check_a_session_with_something_under_way_is_not_left()


def test_open_session_request_carries_the_session_ttl() -> None:
    with scenario(session_ttl=1.5) as s:
        s.note("a")
        assert s.next().header.last_reply_received == 1500


@pytest.mark.parametrize("ttl", [0.0, -1.0, float("nan"), float("inf")])
def test_invalid_session_ttl_is_rejected(ttl: float) -> None:
    with pytest.raises(BadConfiguration, match="session_ttl"):
        ClientConfig(session_ttl=ttl)


def test_replies_delivered_synchronously_during_send_complete_their_calls() -> None:
    with scenario(Scripted(react=serve), window=1, packet_calls=2) as s:
        assert results(*[s.note(n) for n in range(20)], *[s.look(n) for n in range(5)]) == [*range(20), *range(5)]


def test_rejections_delivered_synchronously_during_send_are_retried() -> None:
    tries = count()

    def third_time(call: Call) -> None:
        fate = next(tries) % 4
        if fate == 0:
            call.fail()
        elif fate == 1:
            call.not_leader(2, term=3)
        elif fate == 2:
            call.refuse(Status.BUSY)
        else:
            serve(call)

    with scenario(Scripted(react=third_time), window=1) as s:
        assert results(*[s.note(n) for n in range(5)]) == list(range(5))


def test_exception_in_the_background_thread_fails_calls_instead_of_hanging() -> None:
    class Broken(Scripted):
        def watch(self, *args: Any) -> None:
            raise RuntimeError("a defect")

    with scenario(Broken()) as s:
        with pytest.raises(RuntimeError, match="a defect"):
            s.note("a").result()
        with pytest.raises(RuntimeError, match="a defect"):
            s.note("b")


# --- giving up --------------------------------------------------------------------------------------------------------


def test_unsent_call_that_times_out_is_withdrawn_and_has_no_effect() -> None:
    with scenario() as s:
        withdrawn, kept = s.note("withdrawn", timeout_s=0), s.note("kept")
        opening = s.next()
        for _ in range(2):  # asked again, it says so again
            with pytest.raises(CommandTimeout) as caught:
                withdrawn.result(timeout=0)
            assert caught.value.outcome_known
        opening.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
        packet = s.next()
        assert packet.contents == ["kept"]
        packet.ok()
        assert kept.result() == "kept"
        with pytest.raises(CommandTimeout) as caught:
            withdrawn.result()
        assert caught.value.outcome_known
        assert s.client.backlog.calls == s.client.backlog.size == 0


def test_request_is_not_sent_if_all_its_calls_timed_out_in_the_client_queue() -> None:
    with scenario() as s:
        withdrawn = s.note("withdrawn", timeout_s=0)
        opening = s.next()
        with pytest.raises(CommandTimeout):
            withdrawn.result(timeout=0)
        opening.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
        kept = s.note("kept")
        packet = s.next()
        assert (packet.header.number, packet.contents) == (1, ["kept"])
        packet.ok()
        assert kept.result() == "kept"
        assert s.client.backlog.calls == s.client.backlog.size == 0


def test_polling_a_result_with_a_short_timeout_does_not_cancel_the_queued_call() -> None:
    """`result(timeout=0)` only asks whether the result is there. It must not withdraw the call."""
    with scenario() as s:
        made = s.note("made")
        opening = s.next()
        for timeout_s in (0, 0.001):
            with pytest.raises(CommandTimeout) as caught:
                made.result(timeout=timeout_s)
            assert not caught.value.outcome_known
        opening.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
        s.next().ok()
        assert made.result() == "made"


def test_query_past_its_deadline_is_not_retried_if_no_caller_is_waiting_for_it() -> None:
    """A query that never ends would otherwise be sent to each new leader, and hang that one, too."""
    with scenario_in_session() as s:
        s.shorten_attempts()
        endless = s.look("endless", timeout_s=0.01)
        lane = s.client.backlog.queries[LINEARIZABLE]
        assert s.next().contents == ["endless"]
        while not endless.done():  # a caller who waits for it has time for it
            threading.Event().wait(0.001)
        with pytest.raises(CommandTimeout, match="not be retried") as caught:
            endless.result()
        assert caught.value.outcome_known
        assert not lane.packets()
        assert s.client.backlog.calls == s.client.backlog.size == 0
        s.look("short")
        assert s.next().contents == ["short"], "the endless one was sent once"


def test_slow_query_is_retried_only_on_nodes_that_are_not_already_running_it() -> None:
    with scenario_in_session() as s, ThreadPoolExecutor(1) as other:
        s.shorten_attempts()
        with s.client.lock:  # the query would be abandoned if its first attempt timed out before the caller waits
            slow = s.look("slow", timeout_s=0.01)
            answer = other.submit(slow.result, WAIT_TIMEOUT)
            until(lambda: slow._packet.waiter_count)
        calls = [s.next() for _ in NODES]
        assert {call.node for call in calls} == set(NODES)
        assert [is_resent_query(call.data) for call in calls] == [False, True, True]
        calls[1].refuse(Status.BUSY)
        call = s.next()
        assert (call.node, call.contents) == (calls[1].node, ["slow"])
        call.ok()
        assert answer.result(WAIT_TIMEOUT) == "slow"


def test_sent_call_that_times_out_can_still_return_its_result_later() -> None:
    with scenario_in_session() as s:
        made = s.note("slow")
        call = s.next()
        with pytest.raises(CommandTimeout) as caught:
            made.result(timeout=0)
        assert not caught.value.outcome_known
        call.ok()
        assert made.result() == "slow"


def test_infinite_and_huge_timeouts_are_accepted() -> None:
    with scenario(Scripted(react=serve)) as s:
        assert s.note("a", timeout_s=float("inf")).result() == "a"
        assert s.note("b").result(timeout=float("inf")) == "b"
        assert s.note("c").result(timeout=1e300) == "c"


def test_caller_blocks_at_max_open_calls_and_raises_overloaded_on_timeout() -> None:
    with scenario_in_session(window=2, max_open_calls=2) as s:
        made = [s.note("a"), s.note("b")]
        with pytest.raises(Overloaded, match="2 calls"):
            s.note("c", timeout_s=0.01)
        with pytest.raises(Overloaded):
            s.look("c", timeout_s=0.01)
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(s.note, "d")
            s.next().ok()
            made.append(waiting.result(WAIT_TIMEOUT))
        for _ in range(2):
            s.next().ok()
        assert results(*made) == ["a", "b", "d"]
        assert s.client.backlog.calls == s.client.backlog.size == 0


def test_single_call_larger_than_max_open_bytes_is_still_sent() -> None:
    with scenario(Scripted(react=serve), max_open_bytes=10) as s:
        assert s.note("x" * 100).result() == "x" * 100


@contextmanager
def threads_in_turns() -> Iterator[None]:
    """Make Python switch threads as often as possible, to find races within a few instructions."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        yield
    finally:
        sys.setswitchinterval(interval)


def test_waiter_count_is_thread_safe_while_event_loops_are_added_and_removed() -> None:
    """Waiting callers are counted as the answer arrives. An error there would lose the answer."""
    loop = asyncio.new_event_loop()
    packet, _ = packet_of("a")
    ended = threading.Event()

    def come_and_go() -> None:
        while not ended.is_set():
            future = loop.create_future()
            packet.add_awaiters(future, 0, 0.0).discard(future)

    with threads_in_turns():
        thread = threading.Thread(target=come_and_go)
        thread.start()
        try:
            counts = {packet.waiter_count for _ in range(20_000)}
        finally:
            ended.set()
            thread.join()
            loop.close()
    assert counts <= {0, 1}


# --- who waits for one packet, woken one by the other -----------------------------------------------------------------


def waiting_for(packet: Packet, pool: ThreadPoolExecutor) -> Future[bool]:
    """Start another thread that waits after those that already do."""
    before = packet.waiter_count
    waiting = pool.submit(packet.wait, 3 * WAIT_TIMEOUT)
    while packet.waiter_count == before:
        threading.Event().wait(0.001)
    return waiting


def a_thread_that_waits_no_longer(packet: Packet) -> threading.Lock:
    """Return the place of a thread that is about to stop waiting, because of its deadline or an interrupt."""
    place = threading.Lock()
    place.acquire()
    packet._waiters.append(place)
    return place


def end(packet: Packet) -> None:
    packet.complete(Reply(encode_results(["a"])))


def test_reply_wakes_all_waiting_threads() -> None:
    packet, _ = packet_of("a")
    with ThreadPoolExecutor(8) as pool:
        waiting = [waiting_for(packet, pool) for _ in range(8)]
        end(packet)
        assert all(future.result(WAIT_TIMEOUT) for future in waiting)
    assert not packet._waiters


def check_who_waits_no_longer_keeps_nobody_waiting(place: int) -> None:
    """``place`` is the one, in a line of four, that stops waiting."""
    packet, _ = packet_of("a")
    with ThreadPoolExecutor(3) as pool:
        waiting = [waiting_for(packet, pool) for _ in range(place)]
        leaver = a_thread_that_waits_no_longer(packet)
        waiting += [waiting_for(packet, pool) for _ in range(3 - place)]
        end(packet)
        for future in waiting[:place]:
            assert future.result(WAIT_TIMEOUT)
        packet._stop_waiting(leaver)
        assert all(future.result(WAIT_TIMEOUT) for future in waiting)


@pytest.mark.parametrize("place", range(4))
def test_thread_that_stops_waiting_does_not_block_the_other_waiters(place: int) -> None:
    check_who_waits_no_longer_keeps_nobody_waiting(place)


def test_thread_that_stops_waiting_for_a_reply_does_not_wake_later_threads_out_of_order() -> None:
    packet, _ = packet_of("a")
    first = a_thread_that_waits_no_longer(packet)
    second = a_thread_that_waits_no_longer(packet)
    last = a_thread_that_waits_no_longer(packet)
    end(packet)
    packet._stop_waiting(second)
    assert packet._waiters == [first, last]
    assert last.locked()
    packet._stop_waiting(first)  # whose turn it was
    assert not last.locked()


def test_keyboard_interrupt_during_a_wait_unregisters_the_waiter() -> None:
    packet, _ = packet_of("a")

    def interrupt(timeout_s: float) -> None:
        raise KeyboardInterrupt

    packet.pending_reply = SimpleNamespace(wait=interrupt, detach=lambda: None)  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        packet.wait(WAIT_TIMEOUT)
    assert packet.waiter_count == 0


# --- who takes the answer ---------------------------------------------------------------------------------------------


@contextmanager
def scenario_with_deferred_answers() -> Iterator[tuple[Scenario, list[Deferred]]]:
    """Return a scenario in a session, and its calls whose answers nobody has taken yet."""
    deferred: list[Deferred] = []
    with scenario_in_session(endpoints=Scripted(deferred=deferred)) as s:
        deferred.clear()
        yield s, deferred


def check_a_caller_who_waits_takes_its_answer() -> None:
    with scenario_with_deferred_answers() as (s, deferred), ThreadPoolExecutor(1, "caller") as pool:
        note = encode_call("note", ("a",), {})
        for ask in (lambda: s.note_and_wait("a"), lambda: s.client.send(note, WAIT_TIMEOUT, waits=True).result()):
            waiting = pool.submit(ask)
            s.next().ok()
            assert waiting.result(WAIT_TIMEOUT) == "a"
        assert [[taker.name for taker in call.takers] for call in deferred] == [["caller_0"]] * 2


def test_waiting_thread_reads_its_own_reply() -> None:
    check_a_caller_who_waits_takes_its_answer()


def test_reply_to_a_non_blocking_call_is_read_by_a_background_thread() -> None:
    with scenario_with_deferred_answers() as (s, deferred):
        result = s.note("a")
        (call,) = deferred
        assert call.left
        s.next().ok()
        assert result.result() == "a"


def test_thread_that_sends_a_batch_reads_its_own_reply() -> None:
    with scenario_with_deferred_answers() as (s, deferred), ThreadPoolExecutor(1, "caller") as pool:
        packet, _ = packet_of("a", "b")

        def send() -> bool:
            s.client.batch(packet, WAIT_TIMEOUT)
            return packet.wait(WAIT_TIMEOUT)

        waiting = pool.submit(send)
        s.next().ok()
        assert waiting.result(WAIT_TIMEOUT)
        assert packet.outcomes() == ["a", "b"]
        assert [taker.name for taker in deferred[0].takers] == ["caller_0"]


def test_not_leader_reply_read_by_the_calling_thread_redirects_the_request() -> None:
    with scenario_with_deferred_answers() as (s, _), ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(s.note_and_wait, "a")
        first = s.next()
        others = [node for node in NODES if node != first.node]
        first.not_leader(others[0], term=9)
        again = s.next()
        assert (again.node, again.data) == (others[0], first.data)
        again.ok()
        assert waiting.result(WAIT_TIMEOUT) == "a"


def test_reply_is_read_by_a_background_thread_after_its_caller_times_out() -> None:
    with scenario_with_deferred_answers() as (s, deferred):
        with pytest.raises(CommandTimeout):
            s.note_and_wait("a", 0.01)
        assert deferred[0].left
        s.next().ok()
        assert s.client.backlog.calls == 0


def check_who_takes_the_answer_is_one_of_those_who_wait_for_it() -> None:
    """The client waits for all of them to call again. If one were left out, its next calls would look like a series."""
    packet, _ = packet_of("a")
    counts = []
    packet.pending_reply = SimpleNamespace(wait=lambda timeout_s: counts.append(packet.waiter_count))  # type: ignore[assignment]
    assert not packet.wait(0.0)
    assert counts == [1]


def test_thread_that_reads_its_own_reply_counts_as_a_waiting_caller() -> None:
    check_who_takes_the_answer_is_one_of_those_who_wait_for_it()


# --- batches ----------------------------------------------------------------------------------------------------------


def packet_of(*notes: str) -> tuple[Packet, list[Result]]:
    packet = Packet()
    return packet, [packet.add(encode_call("note", (note,), {}), WAIT_TIMEOUT) for note in notes]


def test_batch_is_sent_in_one_request_after_earlier_calls() -> None:
    with scenario_in_session(window=1) as s:
        made = [s.note("a"), s.note("b")]
        first = s.next()
        packet, batched = packet_of("c", "d")
        s.client.batch(packet, WAIT_TIMEOUT)
        made += [*batched, s.note("e")]
        first.ok()
        second = s.next()
        second.ok()
        assert [first.contents, second.contents] == [["a"], ["b", "c", "d", "e"]]
        assert results(*made) == ["a", "b", "c", "d", "e"]
        assert s.client.backlog.calls == s.client.backlog.size == 0


def test_queued_batches_share_one_request_and_each_gets_its_own_results() -> None:
    with scenario_in_session(window=1) as s:
        s.note("first")
        first = s.next()
        packets = [packet_of(*notes) for notes in ("ab", "cde", "f")]
        for packet, _ in packets:
            s.client.batch(packet, WAIT_TIMEOUT)
        withdrawn, kept = packets[1][0], packets[1][1][1]
        assert withdrawn.withdraw([0])
        first.ok()
        together = s.next()
        assert together.contents == ["a", "b", "d", "e", "f"]
        together.ok()
        assert packets[0][0].outcomes() == ["a", "b"]
        assert packets[2][0].outcomes() == ["f"]
        assert results(kept) == ["d"]
        with pytest.raises(CommandTimeout):
            packets[1][1][0].result(timeout=0)


def test_queued_batches_that_fill_a_request_are_sent_without_waiting_for_earlier_replies() -> None:
    with scenario_in_session(window=1, packet_calls=4) as s:
        s.note("first")
        s.next()
        for notes in ("ab", "cd"):
            s.client.batch(packet_of(*notes)[0], WAIT_TIMEOUT)
        assert s.next().contents == ["a", "b", "c", "d"]


def test_queued_calls_are_held_back_until_they_are_as_large_as_the_request_in_flight() -> None:
    size = len(encode_call("note", ("a",), {}))
    with scenario_in_session(window=1, packet_bytes=size) as s:
        s.client.batch(packet_of(*"abcdefgh")[0], WAIT_TIMEOUT)
        s.next()
        for notes in ("ij", "klm"):
            s.client.batch(packet_of(*notes)[0], WAIT_TIMEOUT)
        assert s.endpoints.calls.empty()
        s.client.batch(packet_of(*"nopqrstu")[0], WAIT_TIMEOUT)
        assert s.next().contents == list("ijklmnopqrstu")


def test_zero_request_bytes_setting_is_rejected() -> None:
    with pytest.raises(BadConfiguration, match="request_bytes"):
        ClientConfig(request_bytes=0)


def test_queued_batches_are_merged_only_up_to_the_request_byte_limit() -> None:
    size = len(encode_call("note", ("a",), {}))
    with scenario_in_session(window=1, max_window=1, request_bytes=4 * size) as s:
        s.note("first")
        first = s.next()
        for notes in ("abc", "de"):
            s.client.batch(packet_of(*notes)[0], WAIT_TIMEOUT)
        first.ok()
        second = s.next()
        second.ok()
        assert [second.contents, s.next().contents] == [["a", "b", "c"], ["d", "e"]]


def test_unsent_batch_that_times_out_is_withdrawn_entirely() -> None:
    with scenario() as s:
        packet, batched = packet_of("a", "b")
        s.client.batch(packet, WAIT_TIMEOUT)
        opening = s.next()
        with pytest.raises(CommandTimeout) as caught:
            packet.time_out((0, 1), 0.0)
        assert caught.value.outcome_known
        opening.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
        s.note("kept")
        assert s.next().contents == ["kept"]
        for result in batched:
            with pytest.raises(CommandTimeout):
                result.result(timeout=0)


# --- the end ----------------------------------------------------------------------------------------------------------


def test_close_fails_queued_in_flight_and_later_calls_with_client_closed() -> None:
    with scenario_in_session(window=1, packet_calls=2, max_window=1) as s:
        made = [s.note(what) for what in "abcd"] + [s.look("e")]
        call = s.next()
        s.client.close()
        s.client.close()
        for result in made:
            with pytest.raises(ClientClosed):
                result.result()
        call.ok()
        call.fail()
        with pytest.raises(ClientClosed):
            s.note("f")
        with pytest.raises(ClientClosed):
            s.client.batch(packet_of("g")[0], WAIT_TIMEOUT)


def test_close_unblocks_a_caller_waiting_at_max_open_calls() -> None:
    with scenario_in_session(max_open_calls=1) as s, ThreadPoolExecutor(1) as pool:
        s.note("a")
        waiting = pool.submit(s.note, "b")
        s.client.close()
        with pytest.raises(ClientClosed):
            waiting.result(WAIT_TIMEOUT)


def test_close_stops_the_background_thread() -> None:
    with scenario_in_session() as s:
        thread = s.client.thread.started
        assert thread is not None
        s.client.close()
        thread.join(WAIT_TIMEOUT)
        assert not thread.is_alive()


def test_ray_shutdown_fails_pending_calls_immediately() -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        s.next().done(ClientClosed("Ray was shut down"))
        with pytest.raises(ClientClosed, match="Ray was shut down"):
            made.result()


def test_shared_exception_traceback_does_not_grow_with_each_raise() -> None:
    with scenario() as s:
        made = s.note("a")
        s.client.close()
        for attempt in (made.result, lambda: s.note("b")):
            depths = set()
            for _ in range(3):
                with pytest.raises(ClientClosed) as caught:
                    attempt()
                depths.add(len(traceback.extract_tb(caught.value.__traceback__)))
            assert len(depths) == 1


# --- asyncio ----------------------------------------------------------------------------------------------------------


def test_results_can_be_gathered_and_awaited_repeatedly() -> None:
    with scenario_in_session() as s:

        async def main() -> list[Any]:
            made = [s.note(what) for what in "ab"]
            waiting = asyncio.gather(*made)
            await asyncio.sleep(0)
            for _ in made:
                s.next().ok()
            return [*await waiting, await made[0], made[1].result()]

        assert asyncio.run(main()) == ["a", "b", "a", "b"]


def test_coroutines_in_one_event_loop_share_one_wakeup_per_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    with scenario_in_session() as s:

        async def main() -> tuple[list[Any], int]:
            made = [s.note(what) for what in "abcd"]  # "a" travels alone
            waiting = asyncio.gather(*made)
            await asyncio.sleep(0)
            loop, woken = asyncio.get_running_loop(), 0
            wake = loop.call_soon_threadsafe

            def count(*what: Any) -> Any:
                nonlocal woken
                woken += 1
                return wake(*what)

            monkeypatch.setattr(loop, "call_soon_threadsafe", count)
            s.next().ok()
            s.next().ok()
            return await waiting, woken

        assert asyncio.run(main()) == (["a", "b", "c", "d"], 2)


def test_two_event_loops_can_await_the_same_result() -> None:
    with scenario_in_session() as s:
        made = s.note("a")

        async def both() -> list[Any]:
            other = asyncio.to_thread(asyncio.run, awaiting(made))
            waiting = asyncio.gather(awaiting(made), other)
            while made._packet.waiter_count < 2:
                await asyncio.sleep(0)
            s.next().ok()
            return await waiting

        assert asyncio.run(both()) == ["a", "a"]


async def awaiting(result: Result) -> Any:
    return await result


def test_await_timeout_reports_whether_the_command_can_still_take_effect() -> None:
    async def known(result: Result) -> bool:
        with pytest.raises(CommandTimeout) as caught:
            await result
        return caught.value.outcome_known

    with scenario() as s:
        made = s.note("unsent", timeout_s=0.01)
        assert asyncio.run(known(made)) is True
    with scenario_in_session() as s:
        made = s.note("sent", timeout_s=0.01)
        s.next()
        assert asyncio.run(known(made)) is False


def test_cancelling_an_await_does_not_cancel_the_command() -> None:
    with scenario_in_session() as s:

        async def main() -> Any:
            made = s.note("a")
            task = asyncio.ensure_future(made)
            await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            s.next().ok()
            return await made

        assert asyncio.run(main()) == "a"


def test_reply_arriving_after_the_event_loop_closed_is_still_delivered() -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        loop = asyncio.new_event_loop()
        task = loop.create_task(awaiting(made))
        loop.run_until_complete(asyncio.sleep(0))
        task.cancel()
        loop.run_until_complete(asyncio.gather(task, return_exceptions=True))
        loop.close()
        s.next().ok()
        assert made.result() == "a"


# --- a whole group on a bad network -----------------------------------------------------------------------------------


@contextmanager
def on_a_bad_network(seed: int, forgets: float = 0.0, **settings: Any) -> Iterator[tuple[FlakyGroup, Client]]:
    group = FlakyGroup(seed, forgets)
    config = ClientConfig(window=2, max_window=4, packet_calls=3, backoff=0.0005, max_backoff=0.002, **settings)
    client = Client(group, config)
    try:
        yield group, client
        with client.lock:  # an expired session fails its calls before it releases their capacity
            assert client.backlog.calls == client.backlog.size == 0
    finally:
        client.close()
        group.end()


def check_exactly_once_and_in_order(seed: int, wait_timeout: float = WAIT_TIMEOUT) -> None:
    """Let several threads write through one client.

    Each note must be there once, in its thread's order, with its answer.
    """
    threads, each = 4, 20
    request_bytes = (1, 1 << 20)[seed % 2]  # many small requests, or a few large ones

    def write(thread: int) -> list[tuple[Any, int]]:
        waits = thread % 2 == 0  # for each one before the next
        made = []
        for n in range(each):
            result = client.command(encode_call("note", ((thread, n),), {}), wait_timeout, waits=waits)
            made.append((n, result))
            if waits:
                result.result()
        return [((thread, n), result.result()) for n, result in made]

    with on_a_bad_network(seed, request_bytes=request_bytes) as (group, client):
        with ThreadPoolExecutor(threads) as pool:
            answers = [pair for written in pool.map(write, range(threads)) for pair in written]
        notes = group.notes()
        for thread in range(threads):
            assert [n for writer, n in notes if writer == thread] == list(range(each)), "lost, doubled or overtaken"
        assert [(notes[place - 1], place) for _, place in answers] == answers, "an answer went to the wrong call"
        read = client.query(encode_call("all", (), {}), wait_timeout)
        assert read.result() == notes


@pytest.mark.parametrize("seed", range(20))
def test_on_a_bad_network_every_command_is_applied_once_and_in_order(seed: int) -> None:
    check_exactly_once_and_in_order(seed)


def check_forgotten_sessions(seed: int, wait_timeout: float = WAIT_TIMEOUT) -> None:
    """The group sometimes forgets all sessions. An answered command was applied once, a failed one at most once."""
    threads, each = 4, 25

    def write(thread: int) -> list[tuple[Any, Result]]:
        return [
            ((thread, n), client.command(encode_call("note", ((thread, n),), {}), wait_timeout)) for n in range(each)
        ]

    def place(result: Result) -> int | None:
        with suppress(SessionExpired):
            found: int = result.result()
            return found
        return None

    with on_a_bad_network(seed, forgets=0.1) as (group, client):
        with ThreadPoolExecutor(threads) as pool:
            places = {what: place(result) for written in pool.map(write, range(threads)) for what, result in written}
        notes = group.notes()
        assert len(set(notes)) == len(notes), "applied twice"
        assert all(at is None or notes[at - 1] == what for what, at in places.items())
        for thread in range(threads):
            written = [n for writer, n in notes if writer == thread]
            assert written == sorted(written), "overtaken"


@pytest.mark.parametrize("seed", range(20))
def test_commands_are_applied_at_most_once_when_sessions_expire_randomly(seed: int) -> None:
    check_forgotten_sessions(seed)


def test_threads_sharing_one_client_each_get_their_own_results() -> None:
    with scenario(Scripted(react=serve)) as s:
        started = threading.Barrier(8)

        def work(thread: int) -> list[Any]:
            started.wait(WAIT_TIMEOUT)
            return [s.note((thread, n)).result() for n in range(50)]

        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(work, range(8))) == [[(thread, n) for n in range(50)] for thread in range(8)]
        numbers = [call.header.number for call in s.endpoints.seen if call.header.session != NEW_SESSION]
        assert numbers == list(range(1, len(numbers) + 1))
        assert s.client.backlog.calls == s.client.backlog.size == 0


# --- queries that any node can answer ---------------------------------------------------------------------------------


def look_stale(made: Scenario, what: Any, max_age: float = 1.0) -> Result:
    return made.client.query(encode_call("look", (what,), {}), WAIT_TIMEOUT, Reads.of("stale", max_age))


@pytest.mark.parametrize("fresh", NODES)
def test_stale_read_tries_every_node_until_it_finds_a_fresh_replica(fresh: int) -> None:
    """This also holds while no leader answers."""

    def react(call: Call) -> None:
        call.ok() if call.node == fresh else call.refuse(Status.TOO_STALE)

    with scenario(Scripted(react=react)) as s:
        assert [look_stale(s, number).result() for number in range(6)] == list(range(6))


def test_read_raises_too_stale_when_every_node_is_too_stale() -> None:
    with scenario(Scripted(react=lambda call: call.refuse(Status.TOO_STALE))) as s:
        with pytest.raises(TooStale):
            look_stale(s, 1).result()
        assert {call.node for call in s.endpoints.seen} == set(NODES)


def test_stale_read_is_hedged_to_another_node_when_a_node_hangs() -> None:
    asked: list[int] = []

    def react(call: Call) -> None:
        asked.append(call.node)
        if call.node != 2:
            call.ok()

    with scenario(Scripted(react=react), hedge_after=0.001) as s:
        assert [look_stale(s, number).result() for number in range(9)] == list(range(9))
    assert asked.count(2) == 1, "then it is spared for a while"


def test_not_leader_reply_does_not_mark_the_node_as_unresponsive() -> None:
    with scenario() as s:
        result = look_stale(s, "x")
        first = s.next()
        first.not_leader(leader=3, term=7)
        s.next().ok()
        assert result.result() == "x"
        assert first.node not in s.client.sender.leader_tracker._avoid_until


def test_number_of_query_queues_stays_bounded_when_each_read_has_its_own_staleness_limit() -> None:
    with scenario(Scripted(react=Call.ok)) as s:
        for number in range(500):
            assert look_stale(s, number, 1.0 + number).result() == number
        assert len(s.client.backlog.queries) <= MAX_LANES


def test_query_delayed_by_backpressure_is_still_retried_after_idle_queues_are_evicted() -> None:
    with scenario(max_open_bytes=100) as s, ThreadPoolExecutor(1) as pool:
        look_stale(s, "under way")
        under_way = s.next()
        large = pool.submit(s.look, "x" * 100)
        while not s.client.backlog.blocked_callers:
            threading.Event().wait(0.001)
        s.endpoints.react = Call.ok
        for number in range(MAX_LANES):
            look_stale(s, number, 2.0 + number).result()
        s.endpoints.react = None
        under_way.ok()
        sent_twice(s).ok()
        assert large.result(WAIT_TIMEOUT).result() == "x" * 100


# --- its own thread ---------------------------------------------------------------------------------------------------


def test_background_thread_that_failed_to_start_is_started_by_the_next_call(monkeypatch: pytest.MonkeyPatch) -> None:
    with scenario(Scripted(react=serve)) as s:

        def full(self: threading.Thread) -> None:
            raise RuntimeError("can't start new thread")

        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", full)
            with pytest.raises(RuntimeError):
                s.note("lost")
        assert s.note("found").result(WAIT_TIMEOUT) == "found"


# --- a forked child ---------------------------------------------------------------------------------------------------


def test_client_raises_in_a_forked_child_and_keeps_working_in_the_parent() -> None:
    """It has neither the client's thread nor its connections, and nobody there releases the client's lock."""
    with scenario_in_session() as s:
        held, let_go = threading.Event(), threading.Event()

        def hold() -> None:
            with s.client.lock:
                held.set()
                let_go.wait(WAIT_TIMEOUT)

        holder = threading.Thread(target=hold)
        holder.start()
        held.wait(WAIT_TIMEOUT)
        pending = s.client.backlog.commands.current_packet.add(encode_call("note", ("open",), {}), WAIT_TIMEOUT)
        pid = os.fork()
        if pid == 0:
            told = 0
            for ask in (lambda: s.note("x"), pending.result, lambda: s.look("x")):
                try:
                    ask()
                except ClientClosed as error:
                    told += "forked" in str(error)
            os._exit(0 if told == 3 else 1)
        let_go.set()
        holder.join()
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        again = s.note("the parent goes on")
        s.next().ok()
        assert again.result() == "the parent goes on"


# --- leaving ----------------------------------------------------------------------------------------------------------


def check_a_client_that_leaves_ends_its_session() -> None:
    """It says so once, and does not wait for an answer."""
    with scenario_in_session() as s:
        s.client.end_session_and_close()
        ending = s.next()
        assert ending.header == (SESSION, CLOSE_SESSION, 0)
        ending.fail()
        s.client.end_session_and_close()
        assert s.endpoints.calls.empty()


def test_graceful_close_sends_one_close_session_request() -> None:
    check_a_client_that_leaves_ends_its_session()


def test_graceful_close_without_a_session_sends_nothing() -> None:
    with scenario() as s:
        s.client.end_session_and_close()
        assert s.endpoints.calls.empty()


def test_graceful_close_fails_in_flight_calls_with_client_closed() -> None:
    with scenario_in_session() as s:
        made = s.note("a")
        late = s.next()
        s.client.end_session_and_close()
        with pytest.raises(ClientClosed):
            made.result()
        assert s.next().header == (SESSION, CLOSE_SESSION, 0)
        late.ok()


# --- held, left and held again ----------------------------------------------------------------------------------------


def test_unreferenced_client_keeps_its_session_if_it_is_reused_within_the_grace_period() -> None:
    endpoints = Scripted()
    client = Client(endpoints, ClientConfig(), linger_s=WAIT_TIMEOUT)
    held = client.hold()
    assert client.hold() is held
    s = Scenario(endpoints)
    s.client = client
    first = s.note("first")
    s.open_session()
    s.next().ok()
    assert first.result() == "first"
    del held
    assert client.hold() is not None
    again = s.note("again")
    packet = s.next()
    assert packet.header == (SESSION, 2, 1)
    packet.ok()
    assert again.result() == "again"
    client.close()
    with pytest.raises(ClientClosed):
        client.hold()


def check_a_client_that_nobody_held_for_its_time_leaves() -> None:
    endpoints = Scripted()
    client = Client(endpoints, ClientConfig(), linger_s=0.01)
    held = client.hold()
    s = Scenario(endpoints)
    s.client = client
    first = s.note("first")
    s.open_session()
    s.next().ok()
    assert first.result() == "first"
    thread = client.thread.started
    assert thread is not None
    del held
    assert s.next().header == (SESSION, CLOSE_SESSION, 0)
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()


def test_unreferenced_client_closes_its_session_after_the_linger_time() -> None:
    check_a_client_that_nobody_held_for_its_time_leaves()
