"""`rayraft.get` and `rayraft.wait_ready` behave like ``ray.get`` and ``ray.wait``."""

import asyncio
from typing import Any

import pytest

import rayraft
from rayraft.client.results import Packet, Reply
from rayraft.client.waiting import WaitableFuture
from rayraft.coordination.mailbox import Mailbox
from rayraft.testing import Sandbox
from tests.sharding.support import spread


@rayraft.step
def square(number: int) -> int:
    return number * number


def squares() -> list[int]:
    ready, others = rayraft.wait_ready([square.remote(number) for number in range(3)], num_returns=2)
    return [len(ready), *sorted(rayraft.get(ready + others, timeout=60))]


def test_ready_results_are_limited_and_ordered_and_a_timeout_withdraws_nothing() -> None:
    results = a, b, c = [Packet().add(b"call", 0.001) for _ in range(3)]
    for each in (c, b):
        each._packet.complete(Reply(decoded=[1]))
    assert rayraft.wait_ready(results) == ([b], [a, c])
    assert rayraft.wait_ready(results, num_returns=3, timeout=0) == ([b, c], [a])
    with pytest.raises(TimeoutError, match="1 of the calls"):
        rayraft.get(results, timeout=0.01)
    with pytest.raises(rayraft.CommandTimeout):
        rayraft.wait_ready([a])
    assert not a._packet._subscribers
    a._packet.complete(Reply(decoded=[0]))
    assert rayraft.get([*results, a], timeout=0) == [0, 1, 1, 0]


def test_arguments_are_checked_as_in_ray() -> None:
    result: Any = Packet().add(b"call", 1)
    assert (rayraft.get([]), rayraft.wait_ready([])) == ([], ([], []))
    for options in list[Any]([{"num_returns": 0}, {"num_returns": 2}, {"timeout": -1}]):
        with pytest.raises(ValueError, match="must be"):
            rayraft.wait_ready([result], **options)
    with pytest.raises(ValueError, match="duplicates"):
        rayraft.wait_ready([result, result])
    for wrong in list[Any]([result, [5], None]):
        with pytest.raises(TypeError, match="takes"):
            rayraft.wait_ready(wrong)


def test_sharded_results() -> None:
    with spread(1, 2) as shards, shards.handle() as diary:
        assert rayraft.get([diary.note.remote(who, 7) for who in "abcd"]) == [1] * 4
        results = [diary.count.remote(), diary.read_all.remote([*"abcd"])]
        assert rayraft.wait_ready(results, num_returns=2) == (results, [])
        assert rayraft.get(results, timeout=0) == [4, {who: [7] for who in "abcd"}]


def test_coroutines_of_primitives_start_once_and_steps_mix_with_them() -> None:
    with Sandbox() as sandbox:
        group: Any = sandbox.start(rayraft.Coordinator)
        jobs, lock = rayraft.Queue(group, "jobs"), rayraft.Lock(group, "lock")
        taking, step = jobs.get.remote(), square.remote(3)
        assert rayraft.wait_ready([taking, step]) == ([step], [taking])
        rayraft.get([jobs.put.remote(number) for number in range(3)])
        assert [rayraft.get(taking), rayraft.get(taking), jobs.get()] == [0, 0, 1]
        assert rayraft.get(lock.acquire.remote())
        assert rayraft.get(rayraft.Flow(group, "run", squares).result.remote()) == [2, 0, 1, 4]


def test_a_timeout_does_not_hide_an_earlier_error() -> None:
    failed, pending = (Packet().add(b"call", 1) for _ in range(2))
    failed._packet.fail(rayraft.BadCall("refused"))
    with pytest.raises(rayraft.BadCall, match="refused"):
        rayraft.get([failed, pending], timeout=0)


@pytest.mark.parametrize("cancelled", [None, 0, 1])
def test_a_request_does_not_overtake_those_that_wait_for_the_first_poll(cancelled: int | None) -> None:
    async def put_all() -> None:
        early = [asyncio.create_task(jobs.put.remote(number)) for number in range(2)]
        await asyncio.sleep(0)
        mailbox.polling_started.resolve(None)
        if cancelled is not None:
            early[cancelled].cancel()
        rayraft.Queue(group, "other").put("a blocking call cannot wait for the tasks of its own loop")
        await jobs.put.remote(2)
        await asyncio.wait(early)

    with Sandbox() as sandbox:
        group: Any = sandbox.start(rayraft.Coordinator)
        jobs, mailbox = rayraft.Queue(group, "jobs"), Mailbox.for_handle(group)
        mailbox.polling_started.result()
        mailbox.polling_started = WaitableFuture()
        asyncio.run(put_all())
        assert [jobs.get() for _ in range(jobs.qsize())] == [number for number in range(3) if number != cancelled]
        assert mailbox.is_ready
