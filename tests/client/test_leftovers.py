"""What becomes of the result of a waiting command whose caller has left.

Inside `replica_execution_context`, the sandbox's node stands still, so a call is on its way when it is cancelled.
"""

from __future__ import annotations

import asyncio
import gc
import logging
from collections import deque

import pytest

import rayraft
from rayraft.client.client import wait_for_pending_commands
from rayraft.client.guarded import leftovers
from rayraft.client.handle import client_of, keyed
from rayraft.client.idempotency import IdempotencyKey
from rayraft.machine.idempotency import ACTOR_KEYS
from rayraft.testing import Sandbox
from rayraft.testing.node import replica_execution_context
from tests.client.test_waiting_methods import until_waiting
from tests.support import until


class Buffer:
    def __init__(self):
        self.items = deque()

    @rayraft.command
    def put(self, *items):
        self.items.extend(items)

    @rayraft.command(when=lambda self, item: len(self.items) < 3)
    def offer(self, item):
        self.items.append(item)

    @rayraft.command(when=lambda self, label: self.items)
    def take(self, label=None):
        return self.items.popleft()

    @rayraft.query
    def contents(self):
        return [*self.items]


@pytest.fixture
def buffer(monkeypatch, caplog):
    monkeypatch.setattr(leftovers, "KEEP_SECONDS", 600)  # only the test decides when it is too late
    caplog.set_level(logging.WARNING, "rayraft")
    with Sandbox() as sandbox:
        handle = sandbox.start(Buffer)
        handle.put()  # opens the session, so that a later call is sent at once
        yield handle


def cancel(result):
    async def main():
        task = asyncio.ensure_future(result)
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    until(lambda: result._call.attempt is None or result._call.attempt._packet.sealed, "the call to be sent")
    asyncio.run(main())
    return result


def cancelled_too_late(method, *args):
    with replica_execution_context():
        result = cancel(method.remote(*args))
    until(result.done)
    return result


def logged(caplog):
    wait_for_pending_commands("the test")
    return [record.getMessage() for record in caplog.records if "stopped waiting" in record.getMessage()]


@pytest.mark.parametrize("items", [["a"], ["a", "b"]])
def test_a_call_that_follows_at_once_gets_the_result(buffer, caplog, items):
    buffer.put(*items)
    with replica_execution_context():
        first = cancel(buffer.take.remote())
        second = buffer.take.remote()
    assert second.result() == "a"
    assert buffer.contents() == items[1:]
    with pytest.raises(rayraft.CommandTimeout, match="was cancelled"):
        first.result()
    assert not logged(caplog)


def test_a_call_after_the_reply_and_a_query_gets_the_result(buffer, caplog):
    buffer.put("a", "b")
    cancelled_too_late(buffer.take)
    assert buffer.contents() == ["b"]
    assert [buffer.take(), buffer.take()] == ["a", "b"]
    assert not logged(caplog)


def test_a_result_that_arrives_just_before_the_cancellation_is_kept(buffer):
    async def main():
        result = buffer.take.remote()
        task = asyncio.ensure_future(result)
        await asyncio.sleep(0)
        buffer.put("a")
        until(result.done)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())
    assert buffer.take() == "a"


def test_the_original_caller_may_still_read_it(buffer, caplog):
    buffer.put("a", "b")
    first = cancelled_too_late(buffer.take)
    assert [first.result(), buffer.take()] == ["a", "b"]
    assert not logged(caplog)


def test_the_keys_of_an_actor_do_not_tell_calls_apart(buffer):
    buffer.put("a", "b")
    first, second = (keyed(buffer, IdempotencyKey(ACTOR_KEYS, task)) for task in "12")
    cancelled_too_late(first.take)
    assert second.take() == "a"


@pytest.mark.parametrize(
    "next_call",
    [
        lambda buffer: buffer.take("other arguments"),
        lambda buffer: buffer.options(idempotency_key="key").take(),
        lambda buffer: buffer.options(fence="lock:1").take(),
        lambda buffer: buffer.put("another command") or buffer.take(),
        lambda buffer: buffer.offer("another waiting command") or buffer.take(),
    ],
)
def test_a_result_that_is_unsafe_to_pass_on_is_logged(buffer, caplog, next_call):
    buffer.put("a", "b")
    cancelled_too_late(buffer.take)
    assert next_call(buffer) == "b"
    [message] = logged(caplog)
    assert "take() ran after its caller had stopped waiting, so nobody received its outcome: 'a'" in message


def test_a_stale_result_is_logged(buffer, caplog, monkeypatch):
    monkeypatch.setattr(leftovers, "KEEP_SECONDS", 0)
    buffer.put("a", "b")
    cancelled_too_late(buffer.take)
    until(lambda: "'a'" in caplog.text)
    assert buffer.take() == "b"


@pytest.mark.parametrize(("looks", "expected"), [(False, ["a"]), (True, ["a", "a"])])
def test_a_repeated_write_is_applied_again_only_if_its_caller_may_have_seen_the_first(buffer, looks, expected):
    cancelled_too_late(buffer.offer, "a")
    if looks:
        assert buffer.contents() == ["a"]
    buffer.offer("a")
    assert buffer.contents() == expected


@pytest.mark.parametrize("wait", [lambda call: call.result(timeout=0), lambda call: rayraft.get([call], timeout=0)])
def test_a_result_that_was_dropped_after_a_timeout_is_logged(buffer, caplog, wait):
    with pytest.raises(rayraft.CommandTimeout):
        wait(buffer.take.remote())
    buffer.put("a")
    gc.collect()
    until(lambda: logged(caplog))
    assert "'a'. A call keeps waiting after a timeout" in caplog.text


def test_a_call_that_nobody_waited_for_is_not_logged(buffer, caplog):
    buffer.take.remote()
    buffer.put("a")
    assert not logged(caplog)


def test_a_result_skips_an_older_call_that_was_cancelled(buffer):
    """Both first attempts are in flight. The older finds nothing and is cancelled before the newer finds the item."""
    room = client_of(buffer).waiting_room
    with replica_execution_context():
        older = buffer.take.remote()
        buffer.put.remote("a")
        newer = buffer.take.remote()
        room._lock.acquire()
    try:
        until(lambda: older._call.attempt.done() and newer._call.attempt.done())
        line = room._lines[older._call.line]
        room._settle(line.trying.popleft(), line)
        cancel(older)
        room._advance(line)
    finally:
        room._lock.release()
    assert newer.result(timeout=30) == "a"
    with pytest.raises(rayraft.CommandTimeout, match="was cancelled"):
        older.result()
    until_waiting(buffer, 0)
