"""``.remote`` on a primitive sends its call at once, whether or not anybody waits for it."""

import asyncio
import queue
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.client.client import wait_for_pending_commands
from rayraft.testing import Sandbox


@pytest.fixture
def coord() -> Iterator[Any]:
    with Sandbox() as sandbox:
        yield sandbox.start(rayraft.Coordinator)


@pytest.mark.parametrize("in_coroutine", [False, True])
def test_dropped_calls_take_effect_in_order(coord: Any, in_coroutine: bool) -> None:
    jobs, latch = rayraft.Queue(coord, "jobs"), rayraft.Latch(coord, "latch", 2)

    def send() -> None:
        for number in range(20):
            _ = jobs.put.remote(number)
        _ = latch.count_down.remote()

    async def send_in_coroutine() -> None:
        send()

    asyncio.run(send_in_coroutine()) if in_coroutine else send()
    wait_for_pending_commands("the test")
    assert latch.left() == 1
    assert [jobs.get_nowait() for _ in range(20)] == [*range(20)]


def test_dropped_put_waits_for_room_after_its_event_loop_has_closed(coord: Any) -> None:
    jobs = rayraft.Queue(coord, "jobs", maxsize=1)

    async def send() -> None:
        await jobs.put.remote("first")
        _ = jobs.put.remote("second")

    asyncio.run(send())
    assert [jobs.get(), jobs.get()] == ["first", "second"]


def test_errors_belong_to_the_result(coord: Any) -> None:
    jobs = rayraft.Queue(coord, "jobs")
    empty, invalid = jobs.get.remote(block=False), jobs.put.remote(1, id="")
    with pytest.raises(queue.Empty):
        rayraft.get(empty)
    with pytest.raises(rayraft.BadCall):
        asyncio.run(invalid)


def test_task_that_is_cancelled_before_it_begins_takes_no_job(coord: Any) -> None:
    jobs = rayraft.Queue(coord, "jobs")

    async def cancel() -> None:
        taking = jobs.get.remote()
        asyncio.create_task(taking).cancel()
        await asyncio.sleep(0)
        await asyncio.to_thread(rayraft.wait_ready, [taking])

    asyncio.run(cancel())
    jobs.put("job")
    assert jobs.get() == "job"
