"""`Queue.take_many` and `Queue.get_many`."""

# ruff: noqa: F811
import asyncio
import itertools
import queue
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Queue
from rayraft.client.handle import Handle
from rayraft.coordination import queues
from rayraft.machine.coordination.queues import JOB_OVERHEAD_BYTES
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread
from tests.coordination.test_opaque_payloads import Corrupt
from tests.support import until
from tests.workflows.effects.test_flow_holdings import fragile, own, started
from tests.workflows.support import anew, coord, crash, do, do_async, drain, kept, log  # noqa: F401


def filled(coord: Handle, items: Any, **options: Any) -> Queue:
    jobs = Queue(coord, "jobs", **options)
    jobs.put_many(items)
    return jobs


def values(batch: rayraft.JobBatch) -> list[Any]:
    return [job.value for job in batch]


@pytest.fixture
def replies(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of jobs in each reply to `take_batch`."""
    sizes, request = list[int](), queues.request

    def counting(*args: Any, make: Any = None, **kwargs: Any) -> Any:
        def count(ticket: str, response: Any) -> Any:
            sizes.append(len(response[0]))
            return make(ticket, response)

        return request(*args, **kwargs) if make is None else request(*args, make=count, **kwargs)

    monkeypatch.setattr(queues, "request", counting)
    return sizes


def test_get_many_removes_the_oldest_jobs_and_waits_only_for_the_first(coord: Handle, replies: list[int]) -> None:
    jobs = filled(coord, range(10))
    assert [jobs.get_many(1), jobs.get_many(6), jobs.get_many(10**30)] == [[0], [1, 2, 3, 4, 5, 6], [7, 8, 9]]
    assert replies == [5, 2]
    assert coord.look("queue/jobs") is None
    for receive in jobs.get_many, jobs.take_many:
        with pytest.raises(queue.Empty):
            receive(5, block=False)
        with pytest.raises(queue.Empty):
            receive(5, timeout=0.01)
    worker = Thread(lambda: jobs.get_many(5))
    until(lambda: coord.look("queue/jobs"))
    jobs.put_many("abc")
    assert worker.result() == ["a", "b", "c"]


@pytest.mark.parametrize("max_items", [0, -1, 1.5, True, None, "2"])
def test_bad_max_items_takes_nothing(coord: Handle, max_items: Any) -> None:
    jobs = filled(coord, "a")
    with pytest.raises(rayraft.BadCall, match="positive integer"):
        jobs.get_many(max_items)
    assert jobs.qsize() == 1


def test_a_batch_ends_the_jobs_that_are_still_open(coord: Handle) -> None:
    jobs = Queue(coord, "jobs", attempts=1)
    jobs.put_many("abcdef", ids="ABCDEF")
    with jobs.take_many(3) as batch:
        assert [(job.id, job.attempt) for job in batch] == [("A", 1), ("B", 1), ("C", 1)]
        batch[1].requeue()
    assert not jobs.put("again", id="C")
    with pytest.raises(KeyError), jobs.take_many(3) as batch:  # noqa: PT012
        with batch[0]:
            pass
        assert not jobs._prefetched
        raise KeyError
    assert [each.value for each in jobs.failed()] == ["e", "f"]
    assert (jobs.get_many(9), jobs.taken()) == (["b"], 0)


def test_taken_jobs_return_in_order_when_their_process_ends(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    assert values(filled(ann, "abcd").take_many(3)) == ["a", "b", "c"]
    others = Queue(bob, "jobs")
    assert Queue(ann, "jobs").taken() == 3  # although nothing refers to them
    group.end_process(name)
    until(lambda: others.qsize() == 4)
    assert [(job.value, job.attempt) for job in others.take_many(9)] == [("a", 2), ("b", 2), ("c", 2), ("d", 1)]


def test_each_job_has_its_own_ttl(group: Solo, coord: Handle) -> None:
    group.stop_clock()
    batch = filled(coord, "abc", ttl=1000).take_many(3)
    group.pass_time(600)
    batch[2].renew()
    group.pass_time(600)
    assert batch[0].lost.wait(WAIT_TIMEOUT)
    assert batch[1].lost.wait(WAIT_TIMEOUT)
    assert [job.done() for job in batch] == [False, False, True]


def test_a_batch_stops_growing_before_its_first_job_expires(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "BATCH_REPLY_BYTES", 1)
    monkeypatch.setattr(queues, "uptime", itertools.count(queues.uptime(), 100).__next__)
    assert filled(coord, range(9), ttl=1000).get_many(9) == [0, 1, 2]


@pytest.mark.parametrize("item", [b"x" * 9000, "x" * 9000, {"text": "x" * 9000}, [0.5] * 1100, ("x" * 9000,)], ids=type)
def test_replies_are_limited_in_size(coord: Handle, item: Any, replies: list[int], monkeypatch: Any) -> None:
    monkeypatch.setattr(queues, "BATCH_REPLY_BYTES", 20 * JOB_OVERHEAD_BYTES)
    assert filled(coord, [item] * 8).get_many(8) == [item] * 8
    assert replies == [3, 3, 1]


def test_a_batch_admits_a_waiting_producer(coord: Handle) -> None:
    jobs = filled(coord, "ab", maxsize=2)
    producer = Thread(lambda: jobs.put_many("cd"))
    until(lambda: coord.look("queue/jobs")["waiting"])
    assert jobs.get_many(9) == ["a", "b", "c", "d"]
    assert producer.result() == 2


def test_an_unreadable_job_fails_alone(coord: Handle) -> None:
    jobs = filled(coord, ["a", "b", Corrupt(), "c"], attempts=1)
    with jobs.take_many(9) as batch:
        assert [(job.value, job.attempt) for job in batch] == [("a", 1), ("b", 1), ("c", 1)]
    assert [each.id for each in jobs.failed()] == [3]


def until_taken(steps: Any, jobs: Queue, count: int) -> Any:
    """Run a method until the coordinator has given it this many jobs. Return the reply that it has yet to see."""
    reply = None
    while jobs.taken() < count:
        reply = steps.send(reply).result()
    return reply


@pytest.mark.parametrize("method", ["get_many", "take_many"])
@pytest.mark.parametrize("count", [1, 3, 5])
def test_an_interrupted_call_takes_nothing(coord: Handle, method: str, count: int, monkeypatch: Any) -> None:
    monkeypatch.setattr(queues, "BATCH_REPLY_BYTES", 2 * JOB_OVERHEAD_BYTES)
    jobs = filled(coord, range(6))
    steps = getattr(jobs, method).generator(6)
    until_taken(steps, jobs, count)
    with pytest.raises(asyncio.CancelledError):
        steps.throw(asyncio.CancelledError())
    assert [(job.value, job.attempt) for job in jobs.take_many(9)] == [(number, 1) for number in range(6)]


def test_a_loss_that_overtakes_the_reply_is_noticed(coord: Handle) -> None:
    jobs, signal = filled(coord, "abc"), Queue(coord, "signal")
    signal.put("signal")
    later = signal.take()
    steps = jobs.take_many.generator(3)
    reply = until_taken(steps, jobs, 3)
    assert jobs.cancel(2) == signal.cancel(later.id) == 1
    assert later.lost.wait(WAIT_TIMEOUT)  # events arrive in order
    with pytest.raises(StopIteration) as end:
        steps.send(reply)
    assert [job.lost.is_set() for job in end.value.value] == [False, True, False]


def test_batches_in_a_coroutine_and_as_futures(coord: Handle) -> None:
    jobs = filled(coord, range(6))

    async def consume() -> list[Any]:
        async with await jobs.take_many.remote(2) as batch:
            return [*values(batch), *await jobs.get_many.remote(2)]

    assert asyncio.run(consume()) == [0, 1, 2, 3]
    assert rayraft.get(jobs.get_many.remote(9)) == [4, 5]
    assert (jobs.qsize(), jobs.taken()) == (0, 0)


# --- workflows --------------------------------------------------------------------------------------------------------


def consume() -> Any:
    jobs = Queue(own(), "jobs")
    with jobs.take_many(2) as batch:
        do(values(batch))
    removed = jobs.get_many(9)
    fragile(removed)
    do("end")
    return removed


async def consume_async() -> Any:
    jobs = Queue(own(), "jobs")
    async with await jobs.take_many.remote(2) as batch:
        do(values(batch))
    removed = await jobs.get_many.remote(9)
    fragile(removed)
    do("end")
    return removed


@pytest.mark.parametrize("function", [consume, consume_async])
@pytest.mark.parametrize("before", [["a", "b"], "end"], ids=str)
def test_a_replay_sees_the_same_batches(coord: Handle, function: Any, before: Any) -> None:
    jobs = filled(coord, "abcd")
    crash(run := Flow(coord, "run", function), before)
    jobs.put("e")
    removed = ["c", "d"] if before == "end" else ["c", "d", "e"]
    assert run.result() == removed
    assert log == [["a", "b"], removed, "end"]
    assert (jobs.qsize(), jobs.taken()) == (3 - len(removed), 0)


def test_a_retry_keeps_the_batches_and_a_rewind_returns_them(coord: Handle) -> None:
    jobs, run = filled(coord, "abcd"), Flow(coord, "run", consume)
    log.crash = "fragile"
    for _ in range(2):
        with pytest.raises(ValueError, match="broken"):
            run.result()
        assert (log, jobs.qsize()) == ([["a", "b"]], 0)
        run.retry()
    with pytest.raises(ValueError, match="broken"):
        run.result()
    run.retry(step=1)
    assert jobs.get_many(9) == ["a", "b", "c", "d"]


def get_and_wait() -> None:
    Queue(own(), "jobs").get_many(2)
    rayraft.receive()


def test_a_cancellation_returns_the_jobs_from_get_many(coord: Handle) -> None:
    jobs = filled(coord, "abc")
    run = started(coord, "run", get_and_wait)
    assert jobs.qsize() == 1
    run.cancel()
    drain(coord)
    assert jobs.get_many(9) == ["a", "b", "c"]


async def give_up(turns: int) -> Any:
    """Cancel a call after it has recorded some of its jobs."""
    jobs = Queue(own(), "jobs")
    task = asyncio.ensure_future(jobs.get_many.remote(50))
    for turn in range(turns):
        await do_async(turn)
    task.cancel()
    [outcome] = await asyncio.gather(task, return_exceptions=True)
    do("end")
    return outcome if type(outcome) is list else []


def test_a_call_that_the_workflow_cancels_loses_no_job(coord: Handle) -> None:
    jobs = filled(coord, range(50))
    crash(run := Flow(coord, "run", give_up, 3), "end")
    assert run.result() == []
    assert jobs.get_many(50) == [*range(50)]
