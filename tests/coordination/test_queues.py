"""Queues, ledgers, barriers and latches, as programs use them."""

import asyncio
import math
import queue
import threading

import pytest

import rayraft
from rayraft.coordination import tasks
from rayraft.errors import BadCall
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread
from tests.support import until


def test_job_returns_to_its_queue_position_after_an_error_or_worker_death(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    jobs, others = rayraft.Queue(ann, "jobs"), rayraft.Queue(bob, "jobs")
    jobs.put_many(["a", "b", "c"])
    with pytest.raises(RuntimeError), others.take() as job:
        raise RuntimeError(job.value)
    with others.take() as job:
        assert (job.value, job.attempt) == ("a", 2)
    kept = jobs.take()
    assert kept.value == "b"
    group.end_process(name)
    until(lambda: others.qsize() == 2)
    assert [others.get(), others.get()] == ["b", "c"]
    assert others.empty()


def test_job_stays_taken_without_a_reference_to_it(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    jobs, others = rayraft.Queue(ann, "jobs"), rayraft.Queue(bob, "jobs")
    jobs.put_many(["a", "b"])
    assert [jobs.take().value for _ in range(2)] == ["a", "b"]
    assert (jobs.qsize(), jobs.taken()) == (0, 2)
    group.end_process(name)
    until(lambda: others.qsize() == 2)


def test_queue_blocks_and_raises_like_the_standard_library_queue(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs", maxsize=2)
    with pytest.raises(queue.Empty):
        jobs.get_nowait()
    with pytest.raises(queue.Empty):
        jobs.take(timeout=0.01)
    jobs.put(1)
    jobs.put_nowait({"an": ("object",)})
    assert jobs.full()
    with pytest.raises(queue.Full):
        jobs.put(3, timeout=0.01)
    late = Thread(lambda: jobs.put(3))
    assert jobs.get() == 1
    late.result()
    assert [jobs.get(), jobs.get()] == [{"an": ("object",)}, 3]
    early = Thread(jobs.get)
    jobs.put(4)
    assert early.result() == 4
    with pytest.raises(BadCall, match=r"job\.done"):
        jobs.task_done()


def test_only_the_current_holder_of_a_job_can_acknowledge_it_and_only_once(group: Solo, processes: Processes) -> None:
    group.stop_clock()
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs", ttl=60)
    jobs.put("a")
    slow = jobs.take()
    group.pass_time(61)
    quick = jobs.take()
    assert slow.lost.wait(WAIT_TIMEOUT)
    assert not slow.done()
    assert quick.done()
    assert not quick.done()
    assert (jobs.qsize(), jobs.taken()) == (0, 0)


def test_workers_in_threads_and_coroutines_share_the_work(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    done: list[int] = []

    def work() -> None:
        for job in jobs:
            with job:
                if job.value is None:
                    return
                done.append(job.value)

    async def work_too() -> None:
        async for job in jobs:
            async with job:
                if job.value is None:
                    return
                done.append(job.value)

    threads = [Thread(work), Thread(work), Thread(lambda: asyncio.run(work_too()))]
    jobs.put_many([*range(50), None, None, None])
    for thread in threads:
        thread.result()
    assert sorted(done) == list(range(50))


def test_a_thread_never_gets_the_job_that_was_prefetched_for_another(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "PREFETCH_SECONDS", math.inf)
    monkeypatch.setattr(tasks.TaskSource, "_schedule_expiry", lambda self: None)
    jobs = rayraft.Queue(processes.new()[1], "jobs")
    jobs.put_many("abc")
    with jobs.take():
        pass
    assert Thread(lambda: jobs.take().value).result() == "c"
    assert jobs.take().value == "b"


def test_progress_keeps_completed_items_and_reassigns_unfinished_ones(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    work = rayraft.Progress(ann, "embed", items=["a", "b", "c"])
    with work.take():  # type: ignore[union-attr]
        pass
    with pytest.raises(RuntimeError), work.take():  # type: ignore[union-attr]
        raise RuntimeError
    part = work.take()
    assert part is not None
    assert part.key == "c"
    again = rayraft.Progress(bob, "embed", items=["a", "b", "c", "d"])
    assert again.counts() == {"todo": 2, "doing": 1, "done": 1}
    rest: list[tuple[str, int]] = []

    def finish() -> None:
        for each in again:
            with each:
                rest.append((each.key, each.attempt))

    worker = Thread(finish)
    until(lambda: again.counts()["done"] == 3)
    assert worker.is_alive()  # the last part is still under way, and may fail
    group.end_process(name)
    worker.result()
    assert rest == [("b", 2), ("d", 1), ("c", 2)]
    assert [*again] == []
    assert again.forget()
    assert again.counts() == {"todo": 0, "doing": 0, "done": 0}


def test_barrier_releases_all_parties_or_breaks_on_exit_or_timeout(group: Solo, processes: Processes) -> None:
    everybody = [processes.new() for _ in range(3)]
    barriers = [rayraft.Barrier(handle, "epoch", 3) for _, handle in everybody]
    waiting = [Thread(barrier.wait) for barrier in barriers]
    assert sorted(thread.result() for thread in waiting) == [0, 1, 2]
    waiting = [Thread(barrier.wait) for barrier in barriers[:2]]
    until(lambda: barriers[2].n_waiting() == 2)
    group.end_process(everybody[0][0])
    with pytest.raises(threading.BrokenBarrierError, match="exited or stopped waiting"):
        waiting[1].result()
    with pytest.raises(threading.BrokenBarrierError, match=r"not all 3 parties arrived within 0\.01 s"):
        barriers[1].wait(timeout=0.01)
    assert barriers[1].n_waiting() == 0


def test_latch_opens_at_zero_and_stays_open(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    loaded = rayraft.Latch(ann, "loaded", 2)
    assert not loaded.wait(timeout=0.01)
    waiting = Thread(rayraft.Latch(bob, "loaded", 2).wait)
    assert loaded.count_down() == 1
    assert loaded.left() == 1
    assert loaded.count_down() == 0
    assert waiting.result()
    assert loaded.wait(timeout=0)
    assert loaded.forget()
    assert loaded.left() == 2
