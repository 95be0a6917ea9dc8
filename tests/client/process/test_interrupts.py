"""Ctrl-C leaves a client that works, wherever it comes."""

import linecache
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from types import FrameType
from typing import Any

import pytest

from rayraft.client import client, results
from rayraft.client.requests import backlog, direct, lane, ordering, pipeline, sender, session, thread
from rayraft.client.results import Packet, Result
from rayraft.errors import CommandTimeout, SessionExpired
from rayraft.machine.wire.requests import Status, reply
from tests.client.support import SESSION, WAIT_TIMEOUT, Call, Scenario, Scripted, scenario
from tests.support import until

# Python checks for signals after calls and at the ends of loops, not at these lines or when it leaves their blocks.
BLOCKS = ("try:", "with ")
MODULES = backlog, client, direct, lane, ordering, pipeline, results, sender, session, thread
FILES = tuple(module.__file__ for module in MODULES)
Trace = Callable[[FrameType, str, Any], Any]


def where(frame: FrameType) -> tuple[str, int]:
    return frame.f_code.co_filename, frame.f_lineno


def interrupted_at(line: int, function: Callable[[], Any]) -> bool:
    """Run it, and raise KeyboardInterrupt before the client's ``line``th line. Return False if it runs fewer lines."""
    run = 0
    last: tuple[FrameType, int] | None = None

    def trace(frame: FrameType, event: str, _: Any) -> Trace | None:
        nonlocal run, last
        if frame.f_code.co_filename not in FILES:
            return None
        # Python 3.13 names a line again when a comprehension in it has ended, and checks for no signal there.
        again, last = last == (frame, frame.f_lineno), (frame, frame.f_lineno)
        if event == "line" and not again and not linecache.getline(*where(frame)).strip().startswith(BLOCKS):
            run += 1
            if run == line:
                sys.settrace(None)
                raise KeyboardInterrupt
        return trace

    sys.settrace(trace)
    try:
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(None)
    return False


def serve(call: Call) -> None:
    if call.kind == "submit" and call.header.session == 0:
        call.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
    else:
        call.ok()


def start_thread(made: Scenario) -> None:
    with made.client.lock:
        made.client.thread.start()


def works(made: Scenario) -> None:
    """Check that the client answers new calls, and that no earlier call is left open."""
    made.client.check_invariants()
    assert made.note("after").result() == "after"
    assert made.look("after").result() == "after"
    lane = made.client.backlog.commands
    assert (dict(lane.sent_requests), list(lane.queued_packets), lane.current_packet.calls) == ({}, [], [])
    assert (made.client.backlog.calls, made.client.backlog.size) == (0, 0)


@pytest.mark.long
@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("fresh", [True, False])
def test_ctrl_c_at_any_line_of_a_call_leaves_the_client_usable(fresh: bool, waits: bool) -> None:
    """The answer comes within the call, so the same thread sends, takes the answer and hands it out."""
    for line in count(1):
        with scenario(Scripted(react=serve)) as made:
            start_thread(made)
            if not fresh:
                made.note("first").result()
            ask = made.note_and_wait if waits else made.note
            if not interrupted_at(line, lambda ask=ask: ask("x")):
                assert line > 40
                return
            works(made)


def test_ctrl_c_during_a_call_neither_loses_nor_duplicates_queued_calls() -> None:
    """Packets wait behind a request, and this call causes them to be sent. Each must be sent once, and all answered."""
    for line in count(1):
        with scenario(packet_calls=2, request_bytes=1 << 20) as made:
            start_thread(made)
            first = made.note("first")
            made.open_session()
            made.next().ok()
            first.result()
            held = made.note("held")
            blocking = made.next()
            others = [made.note(number) for number in range(1)]
            gone = interrupted_at(line, lambda made=made: made.note("last"))
            made.endpoints.react = serve
            blocking.ok()
            while not made.endpoints.calls.empty():
                made.next().ok()
            assert held.result(WAIT_TIMEOUT) == "held"
            assert [other.result(WAIT_TIMEOUT) for other in others] == [0]
            works(made)
            sent = [content for call in made.endpoints.seen[1:] if call.kind == "submit" for content in call.contents]
            assert sorted(map(str, sent)) == sorted(set(map(str, sent))), "none was sent twice"
            if not gone:
                assert line > 40
                return


class Forgetful:
    """Nodes that answer within the call, and whose group forgets its clients when the test says so."""

    def __init__(self) -> None:
        self.session = SESSION
        self.holds = False
        self.held: list[Call] = []

    def react(self, call: Call) -> None:
        if call.kind == "query":
            call.ok()
        elif call.header.session == 0:
            call.done(reply(Status.OK, self.session.to_bytes(8, "little")))
        elif self.holds:
            self.held.append(call)
        elif call.header.session != self.session:
            call.refuse(Status.SESSION_EXPIRED)
        else:
            call.ok()

    def attempts_of(self, call: Call) -> list[Call]:
        return [each for each in self.held if each.header.number == call.header.number]

    def forget(self) -> None:
        self.session += 1
        self.holds = False


@pytest.mark.long
@pytest.mark.parametrize("again", [False, True])
def test_ctrl_c_while_handling_session_expiry_leaves_no_call_hanging(again: bool) -> None:
    """Each request under way is either sent once more or fails. All its callers must learn which."""
    for line in count(1):
        group = Forgetful()
        with scenario(Scripted(react=group.react), window=2, attempt_timeout=0.05) as made:
            start_thread(made)
            assert made.note("first").result() == "first"
            group.holds = True
            under_way = [made.note(number) for number in range(2)]
            first = group.held[0]
            if again:
                first.fail()
                until(lambda group=group, first=first: len(group.attempts_of(first)) > 1)
            with made.client.lock:  # only the latest attempt counts, so the client's thread must not make another
                latest = group.attempts_of(first)[-1]
                group.forget()
                gone = interrupted_at(line, lambda latest=latest: latest.refuse(Status.SESSION_EXPIRED))
            for number, result in enumerate(under_way):
                with suppress(SessionExpired):  # the outcome of an attempt that timed out is unknown
                    assert result.result(WAIT_TIMEOUT) == number
            works(made)
            if not gone:
                assert line > 15
                return


def test_requests_that_were_sent_once_and_refused_are_retried_in_the_new_session() -> None:
    group = Forgetful()
    with scenario(Scripted(react=group.react), window=2, attempt_timeout=10 * WAIT_TIMEOUT) as made:
        start_thread(made)
        assert made.note("first").result() == "first"
        group.holds = True
        under_way = [made.note(number) for number in range(2)]
        group.forget()
        group.held[0].refuse(Status.SESSION_EXPIRED)
        assert [result.result(WAIT_TIMEOUT) for result in under_way] == [0, 1]


def test_call_is_retried_in_a_new_session_if_expiry_is_reported_while_it_is_being_sent() -> None:
    """Nothing more is sent in this session, and the next one begins with its first number."""
    group = Forgetful()
    with scenario(Scripted(react=group.react)) as made:
        assert made.note("first").result() == "first"
        for what in "abc":
            group.forget()
            assert made.note(what).result() == what
        numbers = [call.header.number for call in made.endpoints.seen if call.header.session == group.session]
        assert numbers == [1]
        works(made)


def two_in_a_packet(made: Scenario) -> tuple[Result, Result, Call]:
    """Return two results that will come together, behind a request that is under way."""
    first = made.note("first")
    made.open_session()
    made.next().ok()
    first.result()
    made.note("under way")
    under_way = made.next()
    mine, theirs = made.note("mine"), made.note("theirs")
    assert mine._packet is theirs._packet
    return mine, theirs, under_way


def answer(made: Scenario, under_way: Call, packet: Packet, waiting: int) -> None:
    """Once so many wait for the packet."""
    deadline = time.monotonic() + 1.0
    while packet.waiter_count < waiting and time.monotonic() < deadline:
        threading.Event().wait(0.001)
    under_way.ok()
    made.next().ok()


def result_or_none(result: Result, timeout_s: float) -> Any:
    with suppress(CommandTimeout):
        return result.result(timeout_s)


@pytest.mark.parametrize("answered", [False, pytest.param(True, marks=pytest.mark.long)])
def test_ctrl_c_at_any_line_of_a_wait_does_not_block_other_waiters(answered: bool) -> None:
    """Two callers share a packet. One is interrupted when it should wake the other, before the answer or during it."""
    for line in count(1):
        with scenario(window=1, attempt_timeout=WAIT_TIMEOUT) as made, ThreadPoolExecutor(2) as others:
            mine, theirs, under_way = two_in_a_packet(made)
            if answered:
                waiting = others.submit(result_or_none, theirs, WAIT_TIMEOUT / 2)
                answering = others.submit(answer, made, under_way, mine._packet, 2)
                gone = interrupted_at(line, lambda mine=mine: result_or_none(mine, WAIT_TIMEOUT))
            else:
                gone = interrupted_at(line, lambda mine=mine: result_or_none(mine, 0.01))
                waiting = others.submit(result_or_none, theirs, WAIT_TIMEOUT / 2)
                answering = others.submit(answer, made, under_way, mine._packet, 1)
            answering.result()
            assert waiting.result() == "theirs"
            if not gone:
                assert line > 10
                return
