"""Batches and waiting calls obey the size limits, and a batch hides neither a failure nor an unsent command."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import rayraft
from rayraft import BadCall, ClientConfig, Overloaded
from rayraft.client.guarded import room
from rayraft.client.handle import client_of
from rayraft.client.requests import backlog, pipeline
from rayraft.machine import objects
from rayraft.machine.wire import large_results
from rayraft.replica.queries import waiters
from rayraft.testing import Sandbox
from rayraft.workflows.effects import batches
from tests.client.test_waiting_methods import Buffer, until_waiting
from tests.sharding.support import spread
from tests.workflows.effects.test_flow_object_calls import crashed_after


class Pile:
    def __init__(self):
        self.items = []

    @rayraft.command
    def put(self, *items):
        self.items += items

    @rayraft.command
    def pop(self):
        return self.items.pop(0)


@pytest.fixture
def box():
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def kv(box):
    return box.start(rayraft.KeyValue)


@pytest.fixture(params=["unsharded", "sharded"])
def store(request):
    if request.param == "unsharded":
        yield request.getfixturevalue("kv")
    else:
        with spread(1, 2, rayraft.KeyValue) as shards:
            handle = shards.handle()
            yield handle.options(chunked=True)
            handle.close()


# --- batches ----------------------------------------------------------------------------------------------------------


def fill(batch):
    batch.put("text", "a")
    batch.increment("text")
    for key in "abcdef":
        batch.increment(key)


def test_a_batch_raises_its_first_error_and_applies_the_other_commands(store):
    with pytest.raises(TypeError), store.batch() as batch:
        fill(batch)
    assert [store.get(key) for key in "abcdef"] == [1] * 6


def test_a_batch_returns_all_outcomes_on_request(store):
    with store.batch(return_exceptions=True) as batch:
        fill(batch)
    assert [*map(type, batch.results)] == [type(None), TypeError, *[int] * 6]


def test_a_batch_takes_no_command_that_nothing_would_send(store):
    batch = store.batch()
    with pytest.raises(BadCall, match="only inside its with block"):
        batch.put("a", 1)
    with suppress(KeyError), batch:
        batch.put("a", 1)
        raise KeyError
    with pytest.raises(BadCall, match="given up"):
        batch.put("a", 2)
    assert store.get("a") is None


def test_a_batch_is_not_sent_twice(store):
    with store.batch() as batch:
        batch.increment("a")
    with pytest.raises(BadCall, match="serves one with block"), batch:
        pass
    assert store.get("a") == 1


def test_an_oversized_batch_is_refused_while_it_is_collected(store, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_REQUEST_BYTES", 2500)
    with pytest.raises(BadCall, match="Use several batches"), store.batch() as batch:
        [batch.put("a", bytes(1000)) for _ in range(5)]
    assert (len(batch), store.get("a")) == (2, None)


def test_no_setting_allows_a_call_that_a_link_cannot_carry(kv, monkeypatch):
    for module in (backlog, pipeline):
        monkeypatch.setattr(module, "MAX_REQUEST_BYTES", 50_000)
    with pytest.raises(BadCall, match="no request can be larger"):
        kv.put("a", bytes(50_000))


def test_a_command_of_a_batch_obeys_max_call_bytes(kv, monkeypatch):
    monkeypatch.setattr(kv._access, "config", ClientConfig(max_call_bytes=1000))
    with pytest.raises(BadCall, match="limit of 1000"), kv.batch() as batch:
        batch.put("a", bytes(1000))


def test_results_that_no_reply_can_carry_fail_alone(box, monkeypatch):
    buffer = box.start(Pile)
    buffer.put(bytes(3000), bytes(4000), "small", "last")
    for module in (objects, large_results):
        monkeypatch.setattr(module, "MAX_REPLY_BYTES", 5000)
    with buffer.batch(return_exceptions=True) as batch:
        for _ in range(3):
            batch.pop()
    first, second, third = batch.results
    assert (first, type(second), third) == (bytes(3000), rayraft.CommandFailed, "small")
    assert buffer.pop() == "last"


def failing_batch(kv, return_exceptions):
    try:
        with kv.batch(return_exceptions=return_exceptions) as batch:
            fill(batch)
    except TypeError:
        return "raised"
    return type(batch.results[1]).__name__ if return_exceptions else "passed"


def batch_as_recorded(kv, return_exceptions, expected):
    assert failing_batch(kv, return_exceptions) == expected


@pytest.mark.parametrize(("return_exceptions", "expected"), [(False, "raised"), (True, "TypeError")])
def test_a_workflow_replays_what_its_batch_did(box, kv, return_exceptions, expected):
    crashed_after(box.start(rayraft.Coordinator), batch_as_recorded, kv, return_exceptions, expected).result()
    assert kv.get("a") == 1


def test_a_failure_that_a_recorded_batch_did_not_raise_is_not_raised_by_a_replay(box, kv, monkeypatch):
    """Earlier releases recorded every failed command as `FAILED`."""
    with monkeypatch.context() as patch:
        patch.setattr(batches.RecordedBatch, "_send", lambda _: [(True, None), (False, TypeError()), *[(True, 1)] * 6])
        run = crashed_after(box.start(rayraft.Coordinator), batch_as_recorded, kv, False, "passed")
    run.result()
    assert kv.get("a") is None


# --- waiting calls ----------------------------------------------------------------------------------------------------


@pytest.fixture
def full(box, monkeypatch):
    """A full buffer, whose client has room for two waiting calls of 2,000 bytes."""
    buffer = box.start(Buffer)
    buffer.put(0, 1, 2)
    monkeypatch.setattr(client_of(buffer), "config", ClientConfig(max_open_bytes=5000))
    return buffer


def offer_two(buffer):
    offers = [buffer.offer.remote(bytes(2000)) for _ in range(2)]
    until_waiting(buffer, 2)
    return offers


def test_a_waiting_call_beyond_the_byte_limit_is_refused_and_other_methods_make_room(full):
    offers = offer_two(full)
    with pytest.raises(Overloaded, match="max_open_bytes"):
        full.options(timeout=0.01).offer.remote(bytes(2000))
    with ThreadPoolExecutor(1) as pool:
        blocked = pool.submit(full.offer, bytes(2000))
        assert [full.take() for _ in range(6)] == [0, 1, 2, *[bytes(2000)] * 3]
    assert [*rayraft.get(offers), blocked.result()] == [None] * 3
    until_waiting(full, 0)


def test_a_full_client_does_not_block_an_event_loop_forever(full, monkeypatch):
    async def main():
        await full.options(timeout=math.inf).offer.remote(bytes(2000))

    monkeypatch.setattr(room, "MAX_LOOP_BLOCK_SECONDS", 0)
    offers = offer_two(full)
    with pytest.raises(Overloaded):
        asyncio.run(main())
    full.take_many()
    rayraft.get(offers)


def test_the_leader_refuses_large_calls_beyond_its_limit_but_lets_small_ones_wait(box, full, monkeypatch):
    monkeypatch.setattr(waiters, "MAX_WAITING_BYTES", 3000)
    offers, other = offer_two(full), box.connect("Buffer")
    with pytest.raises(Overloaded, match="the leader holds"):
        other.offer(b"x" * 2000)
    small = other.position.remote(bytes(1))
    until_waiting(full, 3)
    full.take_many()
    rayraft.get(offers)
    full.put(bytes(1))
    assert small.result() == 3
