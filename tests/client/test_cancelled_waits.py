"""What becomes of the result of a waiting command whose caller has left.

Inside `replica_execution_context`, the sandbox's node stands still, so a call is on its way when it is cancelled.
"""

import asyncio
import gc
import logging
from collections import deque

import pytest

import rayraft
from rayraft.client.client import wait_for_pending_commands
from rayraft.client.guarded import call as waiting_call
from rayraft.client.guarded.room import WaitingRoom
from rayraft.client.handle import client_of
from rayraft.machine.sharding.shard import Elsewhere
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

    @rayraft.command(when=lambda self, label: self.items)
    def take(self, label=None):
        return self.items.popleft()

    @rayraft.query
    def contents(self):
        return [*self.items]


@pytest.fixture
def buffer(caplog):
    caplog.set_level(logging.WARNING, "rayraft")
    with Sandbox() as sandbox:
        handle = sandbox.start(Buffer)
        handle.put()  # opens the session, so that a later call is sent at once
        yield handle


async def cancelled_in_flight(work, cancellations=1):
    """Run ``work`` as a task, cancel it while its first call is on its way, and return the task once it has ended."""
    with replica_execution_context():
        task = asyncio.ensure_future(work)
        await asyncio.sleep(0)
        for _ in range(cancellations):
            task.cancel()
            await asyncio.sleep(0)
    await asyncio.wait([task])
    return task


async def take(buffer):
    result = buffer.take.remote()
    until(lambda: (attempt := result._call.attempt) is None or attempt._packet.sealed, "the call to be sent")
    return await result


def logged(caplog):
    wait_for_pending_commands("the test")
    return [record.getMessage() for record in caplog.records if "stopped waiting" in record.getMessage()]


@pytest.mark.parametrize("cancellations", [1, 3])
def test_a_cancelled_task_gets_the_result_that_was_on_its_way(buffer, caplog, cancellations):
    buffer.put("a", "b")
    assert asyncio.run(cancelled_in_flight(take(buffer), cancellations)).result() == "a"
    assert buffer.contents() == ["b"]
    assert not logged(caplog)


def test_a_command_that_was_not_ready_is_cancelled(buffer):
    assert asyncio.run(cancelled_in_flight(take(buffer))).cancelled()
    buffer.put("a")
    assert buffer.take() == "a"


@pytest.mark.parametrize("pauses", [False, True])
def test_a_loop_over_a_busy_queue_ends_after_the_item_that_it_has_taken(buffer, pauses):
    received = []

    async def work():
        while True:
            received.append(await take(buffer))
            if pauses:
                await asyncio.Event().wait()

    buffer.put("a", "b", "c")
    assert asyncio.run(cancelled_in_flight(work())).cancelled()
    assert (received, buffer.contents()) == (["a"], ["b", "c"])


def test_a_timeout_that_came_too_late_cancels_nothing_after_its_block(buffer):
    async def work():
        async with asyncio.timeout(0):
            first = await take(buffer)
        second = await take(buffer)
        await asyncio.sleep(0)
        return first, second

    async def main():
        with replica_execution_context():
            task = asyncio.ensure_future(work())
            for _ in range(3):  # the task starts, its timeout fires, and it is cancelled
                await asyncio.sleep(0)
        return await task

    buffer.put("a", "b")
    assert asyncio.run(main()) == ("a", "b")


def test_a_result_that_arrives_just_before_the_cancellation_is_returned(buffer):
    async def main():
        result = buffer.take.remote()
        task = asyncio.ensure_future(result)
        await asyncio.sleep(0)
        buffer.put("a")
        until(result.done)
        task.cancel()
        return await task

    assert asyncio.run(main()) == "a"


def test_a_cancellation_does_not_wait_forever_and_the_late_result_is_logged(buffer, caplog, monkeypatch):
    async def main():
        task = asyncio.ensure_future(take(buffer))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return task

    monkeypatch.setattr(waiting_call, "MAX_CANCELLATION_SECONDS", 0)
    buffer.put("a")
    with replica_execution_context():
        assert asyncio.run(main()).cancelled()
    until(lambda: logged(caplog))
    [message] = logged(caplog)
    assert "take() ran after its caller had stopped waiting, so nobody received its outcome: 'a'" in message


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
        older._call.cancel()
        room._advance(line)
    finally:
        room._lock.release()
    assert newer.result(timeout=30) == "a"
    with pytest.raises(rayraft.CommandTimeout, match="was cancelled"):
        older.result()
    until_waiting(buffer, 0)


def test_a_call_moves_to_another_shard_only_after_an_older_one_that_is_in_flight(buffer):
    room = client_of(buffer).waiting_room
    older, newer = buffer.take.remote(), buffer.take.remote()
    until_waiting(buffer, 2)
    with replica_execution_context(), room._lock:
        room._send(older._call, None)  # as after a wakeup
        room._end_parked_calls(Elsewhere())
        assert not room._moving
    buffer.put("a", "b")
    assert rayraft.get([older, newer]) == ["a", "b"]


def test_a_call_that_is_woken_after_its_key_has_moved_stays_behind_an_older_one(buffer, monkeypatch):
    def refuse(call, reads):
        raise Elsewhere

    room = client_of(buffer).waiting_room
    older, newer = buffer.take.remote(), buffer.take.remote()
    until_waiting(buffer, 2)
    with replica_execution_context(), room._lock, monkeypatch.context() as patch:
        room._send(older._call, None)  # as after a wakeup
        patch.setattr(room, "_send", refuse)
        patch.setattr(type(room._roster), "on_response", lambda *_: [newer._call.number])
        room._on_response(object(), object())
        assert not room._moving
    buffer.put("a", "b")
    assert rayraft.get([older, newer]) == ["a", "b"]


def test_a_parked_call_does_not_move_while_a_newer_one_is_in_flight(buffer):
    room = client_of(buffer).waiting_room
    older, newer = buffer.take.remote(), buffer.take.remote()
    until_waiting(buffer, 2)
    with replica_execution_context(), room._lock:
        room._send(newer._call, None)
        room._end_parked_calls(Elsewhere())
        assert not room._moving
    until(lambda: not any(line.must_move for line in [*room._lines.values()]))
    until_waiting(buffer, 2)
    buffer.put("a", "b")
    assert rayraft.get([older, newer]) == ["a", "b"]


def test_a_call_that_another_shard_must_serve_takes_the_older_ones_along(buffer):
    room = client_of(buffer).waiting_room
    older, newer = buffer.take.remote(), buffer.take.remote()
    until_waiting(buffer, 2)
    with replica_execution_context(), room._lock:
        room._end(newer._call, Elsewhere())
        room._advance(room._lines[newer._call.line])
        assert room._moving == [[older._call, newer._call]]
    buffer.put("a", "b")
    assert rayraft.get([older, newer]) == ["a", "b"]


def test_equal_calls_reach_one_room_even_if_their_key_moves_again_while_they_are_located(buffer, monkeypatch):
    room = client_of(buffer).waiting_room
    outdated = WaitingRoom(client_of(buffer))
    rooms = iter([outdated])
    older, newer = buffer.take.remote(), buffer.take.remote()
    until_waiting(buffer, 2)
    monkeypatch.setattr("rayraft.client.guarded.room.room_of", lambda call: next(rooms, room))
    with room._lock:
        room._end_parked_calls(Elsewhere())
    until(lambda: not room._moving)
    assert not outdated.calls()
    assert room.calls() == [older._call, newer._call]
    buffer.put("a", "b")
    assert rayraft.get([older, newer]) == ["a", "b"]
