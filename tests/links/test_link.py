"""Every call is answered once, whatever happens to the connection and to the caller."""

import os
import threading
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.links.frames import Frame, Kind
from rayraft.links.hub import Connection
from rayraft.links.link import Link, LinkLost
from tests.links.support import Called

Answers = SimpleQueue[Any]


def ask(link: Link, data: bytes) -> Any:
    answers: Answers = SimpleQueue()
    call = link.call(Kind.SUBMIT, data, answers.put)
    assert call is not None
    call.wait()
    return answers.get(timeout=30)


def test_waiting_on_a_call_runs_its_reply_callback_once() -> None:
    with Called() as called:
        link, threads = called.link(), list[threading.Thread]()
        call = link.call(Kind.SUBMIT, b"a", lambda _: threads.append(threading.current_thread()))
        assert call is not None
        while not threads:
            call.wait()
        assert len(threads) == 1


def test_reply_is_delivered_even_if_no_thread_waits_for_it() -> None:
    with Called() as called:
        answers: Answers = SimpleQueue()
        assert called.link().call(Kind.QUERY, b"a", answers.put) is not None
        assert answers.get(timeout=30) == b"A"


def test_many_threads_share_a_link() -> None:
    with Called() as called:
        link, wrong = called.link(), list[Any]()

        def work(name: int) -> None:
            for number in range(100):
                data = b"%d-%d" % (name, number) * (1 if number % 10 else 5_000)
                if ask(link, data) != data:
                    wrong.append(data)

        threads = [threading.Thread(target=work, args=(name,)) for name in range(12)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not wrong


def test_large_requests_and_replies_in_both_directions_do_not_deadlock() -> None:
    """Each side goes on reading while it has something to send."""
    with Called() as called:
        link, answers = called.link(), Answers()
        for number in range(12):
            assert link.call(Kind.SUBMIT, bytes([number]) * 3_000_000, answers.put) is not None
        found = [answers.get(timeout=60) for _ in range(12)]
        assert [answer[:1] for answer in found] == [bytes([number]) for number in range(12)]
        assert {len(answer) for answer in found} == {3_000_000}


def test_remote_disconnect_fails_pending_calls_with_link_lost() -> None:
    def hang_up(connection: Connection, _: Frame) -> None:
        connection.drop()

    with Called(hang_up) as called:
        link = called.link()
        assert isinstance(ask(link, b"a"), LinkLost)
        assert link.lost
        assert link.call(Kind.SUBMIT, b"b", lambda _: None) is None


def test_remote_disconnect_is_reported_without_a_pending_call() -> None:
    with Called() as called:
        answers: Answers = SimpleQueue()
        ask(called.link(answers.put), b"a")
    assert isinstance(answers.get(timeout=30), LinkLost)


def test_ctrl_c_while_reading_a_reply_fails_the_pending_call_with_link_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: Any) -> list[Frame]:
        raise KeyboardInterrupt

    with Called(lambda *_: None) as called:
        link, answers = called.link(), Answers()
        assert link.call(Kind.SUBMIT, b"a", answers.put) is not None
        monkeypatch.setattr(link, "_reader", SimpleNamespace(read=interrupted))
        with pytest.raises(KeyboardInterrupt):
            link.read()
        assert isinstance(answers.get(timeout=30), LinkLost)


def test_link_is_unusable_in_a_forked_child_and_keeps_working_in_the_parent() -> None:
    with Called() as called:
        link = called.link()
        child = os.fork()
        if not child:
            os._exit(0 if link.call(Kind.SUBMIT, b"a", lambda _: None) is None else 1)
        assert os.waitpid(child, 0)[1] == 0
        assert ask(link, b"b") == b"B"
