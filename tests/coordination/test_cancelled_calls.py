"""A caller that gives up on a primitive's ``.remote`` call either gets its result or leaves nothing behind."""

import asyncio
import contextlib
import gc
import os
import queue
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import rayraft
from rayraft.client import started
from rayraft.client.handle import client_of
from rayraft.client.process.process_exit import ExitStage, run_exit_hooks
from rayraft.coordination.tasks import TaskSource
from rayraft.testing import Sandbox
from tests.client.support import interrupted
from tests.coordination.support import WAIT_TIMEOUT, Solo


async def cancel_task(call: Any, turns: int) -> Any:
    task = asyncio.create_task(call)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    return await task


async def wait_for(call: Any, turns: int) -> Any:
    return await asyncio.wait_for(call, turns * 1e-4)


async def timeout(call: Any, turns: int) -> Any:
    async with asyncio.timeout(turns * 1e-4):
        return await call


async def in_background(call: Any, turns: int) -> Any:
    for _ in range(3):
        await asyncio.sleep(0)
    return await cancel_task(call, turns)


GiveUp = Callable[[Any, int], Awaitable[Any]]
ways_to_give_up = pytest.mark.parametrize("give_up", [cancel_task, wait_for, timeout, in_background])


def poll(give_up: GiveUp, start: Callable[[], Any], use: Callable[[Any], object]) -> None:
    """Give up on calls at many different points, and pass on the values that arrive all the same."""

    async def main() -> None:
        for turns in range(40):
            with contextlib.suppress(asyncio.TimeoutError, asyncio.CancelledError):
                use(await give_up(start(), turns))
        await asyncio.sleep(0)  # raises if a timeout has left a cancellation behind

    asyncio.run(main())


@ways_to_give_up
@pytest.mark.parametrize("method", ["get", "get_many", "take", "take_many"])
def test_polling_loses_no_job(group: Solo, give_up: GiveUp, method: str) -> None:
    jobs, received = rayraft.Queue(group.connect(), "jobs"), list[Any]()
    jobs.put_many(range(100))
    arguments = (2,) if method.endswith("many") else ()
    poll(give_up, lambda: getattr(jobs, method).remote(*arguments), received.extend if arguments else received.append)
    if method.startswith("take"):
        assert all(job.done() for job in received)
        received = [job.value for job in received]
    assert jobs.taken() == 0
    assert sorted(received + jobs.get_many(100, block=False)) == [*range(100)]


@ways_to_give_up
def test_polling_leaks_no_permit(group: Solo, give_up: GiveUp) -> None:
    permits, received = rayraft.Semaphore(group.connect(), "permits", 100), list[Any]()
    poll(give_up, permits.acquire.remote, received.append)
    assert [holder.token for holder in permits.holders()] == [held.token for held in received]


@ways_to_give_up
def test_cancelled_put_has_no_effect_unless_it_returns(group: Solo, give_up: GiveUp) -> None:
    jobs, added = rayraft.Queue(group.connect(), "jobs", maxsize=20), list[bool]()
    poll(give_up, lambda: jobs.put.remote("job"), added.append)
    assert jobs.qsize() == len(added)


@ways_to_give_up
def test_party_that_opens_a_barrier_learns_it(group: Solo, give_up: GiveUp) -> None:
    barrier, ranks = rayraft.Barrier(group.connect(), "barrier", 1), list[int]()
    barrier.wait()
    poll(give_up, barrier.wait.remote, ranks.append)
    assert ranks == [0] * 40


@pytest.mark.parametrize("is_silent", [False, True])
def test_get_that_is_cancelled_too_late_returns_its_job_and_then_raises(
    group: Solo, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    jobs, received, finish = rayraft.Queue(group.connect(), "jobs"), list[int](), TaskSource.finish_and_go_on
    jobs.put_many([1, 2])

    def cancel_and_finish(*args: Any) -> Any:
        group.be_silent()
        asyncio.current_task().cancel()  # type: ignore[union-attr]
        if not is_silent:
            asyncio.get_running_loop().call_soon(group.answer_again)
        return finish(*args)

    async def consume() -> None:
        while True:
            received.append(await jobs.get.remote())

    monkeypatch.setattr(TaskSource, "finish_and_go_on", cancel_and_finish)
    monkeypatch.setattr(started, "MAX_CANCELLATION_SECONDS", 0.05)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(consume())
    if is_silent:
        group.answer_again()
    assert (received, jobs.qsize(), jobs.taken()) == ([1], 1, 0)


@pytest.mark.parametrize("wait", ["result", "get", "get with a timeout", "wait_ready"])
def test_interrupted_wait_withdraws_its_requests(group: Solo, wait: str) -> None:
    coord = group.connect()
    free, busy = rayraft.Lock(coord, "free"), rayraft.Lock(coord, "busy")
    assert busy.acquire()
    calls: list[Any] = [busy.acquire.remote()]
    if wait != "result":
        calls.insert(0, free.acquire.remote())
        rayraft.wait_ready(calls[:1])
    waits = {
        "result": calls[0].result,
        "get": lambda: rayraft.get(calls),
        "get with a timeout": lambda: rayraft.get(calls, timeout=WAIT_TIMEOUT),
        "wait_ready": lambda: rayraft.wait_ready(calls, num_returns=2),
    }
    interrupted(waits[wait], lambda: bool(calls[-1]._packet.waiter_count or calls[-1]._packet._subscribers))
    for call in calls:
        with pytest.raises(rayraft.CommandTimeout, match="was withdrawn"):
            call.result()
    assert not free.locked()
    assert not busy.waiting()


@pytest.mark.parametrize("is_granted", [False, True])
@pytest.mark.parametrize("method", ["get", "get_many", "take", "take_many"])
def test_dropped_request_leaves_its_jobs_in_the_queue(group: Solo, method: str, is_granted: bool) -> None:
    jobs, values = rayraft.Queue(group.connect(), "jobs"), [("first", 1), "second", "third"]
    call = getattr(jobs, method).remote(*((2,) if method.endswith("many") else ()))
    if is_granted:
        jobs.put_many(values, ids="abc")
        rayraft.wait_ready([call])
    del call
    jobs.put_many(values, ids="abc")
    taken = [(job.value, job.id, job.attempt) for job in jobs.take_many(9, block=False)]
    assert taken == [*zip(values, "abc", [1, 1, 1], strict=True)]


def test_polling_with_a_timeout_keeps_every_job_in_order(group: Solo) -> None:
    jobs, received = rayraft.Queue(group.connect(), "jobs"), list[int]()
    jobs.put_many(range(50))
    for turn in range(40):
        with contextlib.suppress(TimeoutError):
            received.append(rayraft.get(jobs.get.remote(), timeout=turn * 1e-4))
    assert received + jobs.get_many(50) == [*range(50)]


def test_only_unread_and_unreachable_results_give_their_locks_back(group: Solo) -> None:
    coord = group.connect()
    read, dropped, kept = (rayraft.Lock(coord, name) for name in "abc")
    assert rayraft.get(read.acquire.remote())
    calls: list[Any] = [kept.acquire.remote(), dropped.acquire.remote()]
    rayraft.wait_ready(calls, num_returns=2)
    calls.pop()
    read.acquire.remote()
    assert (read.locked(), read.waiting(), dropped.locked()) == (True, [], False)
    assert not calls[0].result().is_over


@pytest.mark.parametrize("error", [TimeoutError, queue.Empty])
def test_values_go_back_if_another_call_of_the_list_fails(group: Solo, error: type[Exception]) -> None:
    coord = group.connect()
    jobs, empty = rayraft.Queue(coord, "jobs"), rayraft.Queue(coord, "empty")
    jobs.put("job")
    calls = [jobs.get.remote(), empty.get.remote(block=error is TimeoutError)]
    rayraft.wait_ready(calls, num_returns=1 if error is TimeoutError else 2)
    with contextlib.suppress(error):
        rayraft.get(calls, timeout=0)
    del calls
    assert jobs.get(block=False) == "job"


def test_result_may_be_collected_under_the_lock_of_the_client(group: Solo) -> None:
    coord = group.connect()
    jobs = rayraft.Queue(coord, "jobs")
    jobs.put("job")
    cycle: list[Any] = [jobs.get.remote()]
    rayraft.wait_ready(cycle)
    cycle.append(cycle)
    with client_of(coord).lock:
        del cycle
        gc.collect()
    assert jobs.get(block=False) == "job"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_does_not_withdraw_its_parents_request(group: Solo) -> None:
    jobs = rayraft.Queue(group.connect(), "jobs")
    jobs.put("job")
    call = jobs.get.remote()
    rayraft.wait_ready([call])
    if not (child := os.fork()):
        del call
        os._exit(len(started._withdrawals()))
    assert os.waitpid(child, 0)[1] == 0
    assert (rayraft.get(call), jobs.qsize()) == ("job", 0)


def test_exit_gives_back_a_job_that_nobody_has_read(group: Solo) -> None:
    jobs = rayraft.Queue(group.connect(), "jobs")
    jobs.put("job")
    call = jobs.get.remote()
    rayraft.wait_ready([call])
    run_exit_hooks(last=ExitStage.RETURN_UNREAD)
    assert jobs.qsize() == 1
    with pytest.raises(rayraft.CommandTimeout, match="was withdrawn"):
        rayraft.get(call)


def test_dropped_request_leaves_its_change_in_the_watch() -> None:
    with Sandbox() as sandbox:
        kv = sandbox.start(rayraft.KeyValue)
        kv.put_many({"a": (1,), "b": 2})
        changes = rayraft.watch(kv)
        rayraft.wait_ready([changes.next.remote()])
        assert [changes.next(WAIT_TIMEOUT).value for _ in range(2)] == [(1,), 2]
