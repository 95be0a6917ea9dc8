"""Methods with ``when=``, through real handles on a sandbox's replica."""

import asyncio
import math
import pickle
from collections import defaultdict, deque

import pytest

import rayraft
from rayraft.client.client import wait_for_pending_commands
from rayraft.client.handle import client_of, group_of
from rayraft.machine.code.fingerprint import code_digest, edited_parts, fingerprint_class
from rayraft.testing import Sandbox
from rayraft.testing.node import replica_execution_context
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.support import until


class Buffer:
    def __init__(self):
        self.items, self.topics, self.rows = deque(), defaultdict(list), rayraft.DiskDict()

    @rayraft.command
    def put(self, *items):
        self.items.extend(items)

    @rayraft.command(when=lambda self: len(self.items) < 3)
    def offer(self, item):
        self.items.append(item)

    @rayraft.command(when=lambda self: self.items)
    def take(self):
        return self.items.popleft()

    @rayraft.command(when=lambda self, count, fail: len(self.items) >= count, atomic=True)
    def take_many(self, count=2, *, fail=False):
        taken = [self.items.popleft() for _ in range(count)]
        if fail:
            raise ValueError(taken)
        return taken

    @rayraft.query(when=lambda self, item: item in self.items)
    def position(self, item):
        return self.items.index(item)

    @rayraft.command(when=lambda self: self.items and 1 / self.items[0])
    def invert(self):
        return 1 / self.items.popleft()

    @rayraft.command
    def publish(self, topic, item):
        self.topics[topic].append(item)
        self.rows[topic] = [item]

    @rayraft.command(when=lambda self, topic: self.topics[topic])
    def consume(self, topic):
        return self.topics[topic].pop()

    @rayraft.command(when=lambda self, topic: self.rows.get(topic))
    def consume_row(self, topic):
        return self.rows[topic].pop()

    @rayraft.command(when=lambda self, time: rayraft.now() >= time)
    def ring(self, time):
        return "rung"

    @rayraft.command
    def schedule(self, name, *args):
        rayraft.after(60, getattr(self, name), *args)

    @rayraft.query
    def contents(self):
        return [*self.items], dict(self.topics)


@pytest.fixture
def box():
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def buffer(box):
    return box.start(Buffer)


def replica_of(handle):
    return group_of(handle).node._replica


def until_waiting(handle, count):
    def has_count():
        client_of(handle).waiting_room.check_invariants()
        with replica_execution_context():
            (waiters := replica_of(handle).reads.waiters).check()
            return sum(len(client.places) for client in waiters.clients.values()) == count

    until(has_count)


def test_waiting_calls_block_nothing_and_are_served_in_order(buffer):
    takes = [buffer.options(timeout=math.inf).take.remote() for _ in range(200)]
    assert buffer.contents() == ([], {})
    assert rayraft.wait_ready(takes, timeout=0) == ([], takes)
    buffer.put(*range(200))
    assert rayraft.get(takes, timeout=30) == [*range(200)]


def test_ready_calls_keep_their_places_in_the_pipeline(buffer):
    for method, item in [(buffer.offer, 1), (buffer.offer, 1), (buffer.offer, 2), (buffer.put, 3)]:
        method.remote(item)
    assert buffer.contents()[0] == [1, 1, 2, 3]


def test_a_later_call_in_the_same_packet_does_not_overtake(buffer):
    with replica_execution_context():
        first, _, second = buffer.take.remote(), buffer.put.remote("a"), buffer.take.remote()
    assert first.result() == "a"
    buffer.put("b")
    assert second.result() == "b"


def test_another_client_does_not_overtake_with_another_spelling(box, buffer):
    first, other = buffer.take_many.remote(), box.connect("Buffer")
    until_waiting(buffer, 1)
    with replica_execution_context():
        other.put.remote(1, 2)
        second = other.take_many.remote(count=2)
    assert first.result() == [1, 2]
    other.put(3, 4)
    assert second.result() == [3, 4]


def test_blocked_producers_resume_in_order(buffer):
    offers = [buffer.offer.remote(number) for number in range(30)]
    assert [buffer.take() for _ in offers] == [*range(30)]


def test_waiting_writes_nothing_to_the_log(buffer):
    take = buffer.take_many.remote(3)
    until_waiting(buffer, 1)
    before = replica_of(buffer).counters.requests
    for item in range(3):
        buffer.put(item)
    assert take.result() == [0, 1, 2]
    with replica_execution_context():
        assert replica_of(buffer).counters.requests == before + 4


def test_a_thousand_distinct_queries_share_one_poll(buffer):
    positions = [buffer.position.remote(item) for item in range(1000)]
    until_waiting(buffer, 1000)
    assert len(replica_of(buffer).reads.waiters.clients) == 1
    buffer.put(*range(1000))
    assert rayraft.get(positions) == [*range(1000)]


def test_a_timeout_has_no_effect(buffer):
    with pytest.raises(rayraft.CommandTimeout, match="no effect") as caught:
        buffer.options(timeout=0.05).take()
    assert caught.value.outcome_known
    buffer.put(1)
    assert buffer.take() == 1


@pytest.mark.parametrize("is_passed", [False, True])
def test_a_closed_handle_takes_nothing(box, buffer, is_passed):
    other = pickle.loads(pickle.dumps(buffer)) if is_passed else box.connect("Buffer")
    take = other.take.remote()
    until_waiting(buffer, 1)
    other.close()
    with pytest.raises(rayraft.ClientClosed):
        take.result()
    until_waiting(buffer, 0)
    buffer.put(1)
    assert buffer.take() == 1


def test_a_cancelled_coroutine_takes_nothing(buffer):
    async def main():
        first, second = (asyncio.ensure_future(buffer.take.remote()) for _ in range(2))
        await asyncio.sleep(0)  # starts the tasks; `to_thread` does not yield if its thread has already finished
        await asyncio.to_thread(until_waiting, buffer, 2)
        first.cancel()
        await asyncio.wait([first])
        await buffer.put.remote(1)
        return await second

    assert asyncio.run(main()) == 1


def test_calls_survive_a_restart(box, buffer):
    takes = [buffer.take.remote() for _ in range(3)]
    until_waiting(buffer, 3)
    box.restart()
    buffer.put(0, 1, 2)
    assert rayraft.get(takes) == [0, 1, 2]


def test_errors_of_guards_and_atomic_methods_reach_the_caller(buffer):
    inverse, failing = buffer.invert.remote(), buffer.take_many.remote(fail=True)
    until_waiting(buffer, 2)
    buffer.put(0, 1)
    with pytest.raises(ZeroDivisionError):
        inverse.result()
    with pytest.raises(ValueError, match="0, 1"):
        failing.result()
    with pytest.raises(TypeError):
        buffer.take(1)
    assert buffer.contents()[0] == [0, 1]


def test_guards_read_defaultdicts_and_rows_without_changing_them(buffer):
    results = [buffer.consume.remote("news"), buffer.consume_row.remote("news")]
    until_waiting(buffer, 2)
    assert buffer.contents()[1] == {}
    buffer.publish("news", 7)
    assert rayraft.get(results) == [7, 7]
    with pytest.raises(rayraft.CommandTimeout):
        buffer.options(timeout=0.05).consume_row("news")


def test_timers_and_time_wake_calls(box, buffer):
    results = [buffer.take.remote(), buffer.ring.remote(box.now() + 50)]
    buffer.schedule("put", 1)
    until_waiting(buffer, 2)
    box.advance(61)
    assert rayraft.get(results) == [1, "rung"]


def test_a_fence_is_checked_when_the_call_runs(buffer):
    take = buffer.options(fence="lock:1").take.remote()
    until_waiting(buffer, 1)
    buffer.options(fence="lock:2").put(1)
    with pytest.raises(rayraft.StaleFence):
        take.result()
    assert buffer.options(fence="lock:2", durability="archive", trace=lambda _: None).take() == 1


def test_an_exiting_process_waits_for_its_commands(buffer):
    offers = [buffer.offer.remote(number) for number in range(4)]
    buffer.take.remote()
    wait_for_pending_commands("the test")
    assert offers[-1].done()


def test_a_handle_that_does_not_know_the_guard_gets_an_error(buffer):
    group_of(buffer).sealed = {}
    with pytest.raises(rayraft.BadCall, match="Connect again"):
        buffer.take()


def test_batches_and_timers_cannot_wait(buffer):
    with pytest.raises(rayraft.BadCall, match="a batch cannot wait"), buffer.batch() as batch:
        batch.take()
    with pytest.raises(rayraft.BadCall, match="a timer cannot wait"):
        buffer.schedule("take")


def class_with(**arguments):
    return type("Gate", (), {"enter": rayraft.command(**arguments)(lambda self, a, b: None), "__module__": __name__})


@pytest.mark.parametrize(
    "arguments",
    [
        {"when": True},
        {"when": asyncio.sleep},
        {"when": lambda self, a: True},
        {"when": lambda self: True, "keys": "a"},
        {"when": lambda self: True, "merge": sum},
    ],
)
def test_invalid_guards_are_refused(box, arguments):
    with pytest.raises(rayraft.BadConfiguration, match="when="):
        box.start(class_with(**arguments))


def test_an_edited_guard_changes_the_class():
    old, new = class_with(when=lambda self: self.a), class_with(when=lambda self: self.b)
    assert code_digest(old) != code_digest(new)
    assert edited_parts(*(fingerprint_class(cls, (), {}).parts for cls in (old, new))) == ["Gate.enter"]


def exchange(buffer):
    take, position = buffer.take_many.remote(), buffer.position.remote(3)
    for item in (1, 2):
        buffer.put(item)
    taken = take.result()
    buffer.offer(3)
    return taken, position.result(), buffer.position(3), buffer.take()


def take_blocking(buffer):
    return buffer.take()


async def take_awaiting(buffer):
    return await buffer.take.remote()


def test_a_workflow_continues_while_its_call_waits(box, buffer):
    assert rayraft.Flow(box.start(rayraft.Coordinator), "run", exchange, buffer).result() == ([1, 2], 0, 0, 3)


@pytest.mark.parametrize("function", [take_blocking, take_awaiting])
def test_a_cancelled_workflow_takes_nothing(box, buffer, function):
    run = rayraft.Flow(box.start(rayraft.Coordinator), "run", function, buffer.options(timeout=math.inf)).start()
    until_waiting(buffer, 1)
    run.cancel()
    until_waiting(buffer, 0)
    buffer.put(1)
    assert buffer.take() == 1


def take_and_return(buffer):
    buffer.take.remote()


@pytest.mark.parametrize("function", [take_and_return, take_awaiting])
def test_a_wait_ends_even_if_the_background_loop_has_not_reached_it(box, buffer, function, monkeypatch):
    """A busy loop gets the operation and its cancellation in the same iteration."""
    flow = rayraft.Flow(box.start(rayraft.Coordinator), "run", function, buffer.options(timeout=math.inf))
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(workflow_runtime, "call_soon", held.append)
        run = flow.start()
        until_waiting(buffer, 1)
        run.cancel()
        until(lambda: len(held) >= 2, "the operation and its cancellation")
    workflow_runtime.call_soon(lambda: [callback() for callback in held])
    until_waiting(buffer, 0)
    buffer.put(1)
    assert buffer.take() == 1
