"""Ctrl-C leaves no lock held, wherever it comes in a call over a link."""

import socket
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from queue import SimpleQueue
from types import FrameType
from typing import Any

import pytest

from rayraft.client.process.interrupts import SafeEvent
from rayraft.client.waiting import WaitableFuture
from rayraft.links.frames import FrameWriter, Kind
from rayraft.links.link import READ, Link, LinkLost
from tests.client.process.test_interrupts import serve
from tests.client.support import WAIT_TIMEOUT, Scripted, scenario
from tests.links.support import NO_EVENTS


def interrupted_at(point: int, function: Callable[[], Any]) -> bool:
    """Raise KeyboardInterrupt at the ``point``th check for signals: when a function starts or a built-in returns."""
    points = count(1)

    def profile(frame: FrameType, event: str, _: Any) -> None:
        if event in ("call", "c_return") and next(points) == point:
            raise KeyboardInterrupt

    try:
        sys.setprofile(profile)
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return next(points) > point  # a finalizer swallows the exception


def is_free(lock: Any) -> bool:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: lock.acquire(timeout=WAIT_TIMEOUT) and not lock.release()).result()


@pytest.mark.parametrize("step", ["write", "read"])
def test_ctrl_c_in_a_link_leaves_no_lock_held_and_no_call_unanswered(step: str) -> None:
    for point in count(1):
        near, far = socket.socketpair()
        near.setblocking(False)
        link, answers = Link(near), SimpleQueue[Any]()
        link._thread.watch(link, NO_EVENTS)  # so that this thread reads the reply
        call = link.call(Kind.QUERY, b"a", answers.put)
        assert call is not None
        FrameWriter(far).put(Kind.REPLY, call.number, b"A")
        work = call.wait if step == "read" else partial(link.call, Kind.QUERY, b"b", lambda _: None)
        was_interrupted = interrupted_at(point, work)
        assert is_free(link._read_lock)
        assert is_free(link._write_lock)
        link._thread.watch(link, READ)
        assert isinstance(answers.get(timeout=WAIT_TIMEOUT), (bytes, LinkLost))
        link.close(LinkLost())
        far.close()
        if not was_interrupted and point > 30:
            return


def test_ctrl_c_leaves_futures_and_events_unlocked() -> None:
    for point in range(1, 40):
        future, event = WaitableFuture(), SafeEvent()
        interrupted_at(point, partial(future.wait_done, 0.0))
        interrupted_at(point, event.set)
        assert is_free(future._condition)
        assert is_free(event._cond)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_ctrl_c_in_a_command_a_held_query_or_an_exit_hook_leaves_the_client_usable() -> None:
    def work() -> None:
        s.note("command")
        query = s.look("query")
        s.client.is_responsive()
        s.client.pending_commands()
        query.result()

    for point in count(1):
        with scenario(Scripted(react=serve)) as s:
            s.note("first").result()
            was_interrupted = interrupted_at(point, work)
            assert is_free(s.client.lock)
            assert (s.note("after").result(), s.look("after").result()) == ("after", "after")
        if not was_interrupted:
            assert point > 50
            return
