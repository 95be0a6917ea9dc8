"""The end of a task's block: the task is done then, whatever becomes of its worker."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

import rayraft
from rayraft.client.handle import Handle
from rayraft.coordination import tasks
from rayraft.coordination.tasks import TaskSource
from rayraft.errors import CommandTimeout
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread
from tests.support import until

Make = Callable[[Handle], TaskSource[Any]]


def a_queue(handle: Handle) -> TaskSource[Any]:
    return rayraft.Queue(handle, "work", ttl=60)


def a_batch(handle: Handle) -> TaskSource[Any]:
    return rayraft.Progress(handle, "work", ttl=60)


def name_of(task: Any) -> Any:
    return task.key if isinstance(task, rayraft.Part) else task.value


@pytest.fixture(params=[a_queue, a_batch])
def make(request: pytest.FixtureRequest, group: Solo) -> Make:
    handle = group.connect()
    rayraft.Queue(handle, "work").put_many(["a", "b", "c", "d"])
    rayraft.Progress(handle, "work", items=["a", "b", "c", "d"]).plan()
    make: Make = request.param
    return make


@pytest.fixture
def no_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have every worker taken for one that goes on at once, and keep what was brought along for it."""
    monkeypatch.setattr(tasks, "PREFETCH_SECONDS", WAIT_TIMEOUT)
    monkeypatch.setattr(TaskSource, "_schedule_expiry", lambda _: None)


def left(group: Solo, place: TaskSource[Any]) -> list[Any]:
    """Return what the group itself says to be left, in order."""
    found = group.do(lambda: group.object._places.get(place._place))
    if found is None:
        return []
    if isinstance(place, rayraft.Queue):
        return [value for _, (value, _) in sorted(found.jobs.items())]
    return sorted({*found.away, *(key for todo in found.todo.values() for key in todo)})


def one_by_one(work: TaskSource[Any]) -> Iterator[Any]:
    while True:
        yield work.take()  # type: ignore[attr-defined]


@pytest.mark.parametrize("loop", [iter, one_by_one])
def test_task_is_acknowledged_when_its_with_block_ends(
    group: Solo, processes: Processes, make: Make, loop: Any, no_rest: None
) -> None:
    work = make(processes.new()[1])
    gone = []
    for task in loop(work):
        with task:
            gone.append(name_of(task))
        assert left(group, work) == ["a", "b", "c", "d"][len(gone) :]
        if len(gone) == 3:
            break
    assert gone == ["a", "b", "c"]


def test_task_is_acknowledged_when_its_async_with_block_ends(
    group: Solo, processes: Processes, make: Make, no_rest: None
) -> None:
    work = make(processes.new()[1])

    async def run() -> None:
        gone = []
        async for task in work:
            async with task:
                gone.append(name_of(task))
            assert left(group, work) == ["a", "b", "c", "d"][len(gone) :]
            if len(gone) == 3:
                return

    asyncio.run(run())


def test_sync_with_block_acknowledges_a_task_inside_an_event_loop(
    group: Solo, processes: Processes, make: Make, no_rest: None
) -> None:
    """It does in every cell of a notebook."""
    work = make(processes.new()[1])

    async def cell() -> None:
        for gone in range(1, 4):
            with work.take():  # type: ignore[attr-defined]
                pass
            assert left(group, work) == ["a", "b", "c", "d"][gone:]

    asyncio.run(cell())


def test_finished_task_is_not_redelivered_after_worker_death_or_ttl_expiry(
    group: Solo, processes: Processes, make: Make
) -> None:
    group.stop_clock()
    (name, ann), (_, bob) = processes.new(), processes.new()
    with make(ann).take():  # type: ignore[attr-defined]
        pass
    group.end_process(name)
    group.pass_time(61)
    with make(bob).take() as task:  # type: ignore[attr-defined]
        assert name_of(task) == "b"


def test_idle_worker_returns_its_prefetched_task(group: Solo, processes: Processes, make: Make) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    mine, others = make(ann), make(bob)
    mine._ended_at = float("inf")  # it goes on at once: the end of the first one brings the second one
    loop = iter(mine)
    with next(loop):
        pass
    found = others.take()  # type: ignore[attr-defined]
    until(lambda: not mine._prefetched)
    rest = [found, others.take(), others.take()]  # type: ignore[attr-defined]
    assert sorted((name_of(task), task.attempt) for task in rest) == [("b", 1), ("c", 1), ("d", 1)]


def test_prefetched_tasks_are_still_returned_after_ctrl_c(
    processes: Processes, make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = make(processes.new()[1])
    work._ended_at = float("inf")
    loop = iter(work)
    with monkeypatch.context() as patch:
        patch.setattr(tasks, "run_in_background", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt), next(loop):
            pass
    with next(loop):
        pass
    until(lambda: not work._prefetched)


def test_prefetched_job_is_still_counted_by_queue_empty_and_returned_by_queue_get(
    group: Solo, processes: Processes, no_rest: None
) -> None:
    _, ann = processes.new()
    jobs, gone = rayraft.Queue(ann, "jobs"), []
    jobs.put_many(["a", "b", "c"])
    for job in jobs:
        with job:
            gone.append(job.value)
        if jobs.empty():
            break
    assert gone == ["a", "b", "c"]
    jobs.put_many([1, 2, 3, 4])
    for job in jobs:
        with job:
            pass
        if job.value == 2:
            break
    assert (jobs.get(), jobs.take().attempt) == (3, 1)


def test_ctrl_c_during_acknowledgement_still_completes_the_task(
    group: Solo, processes: Processes, make: Make, no_rest: None
) -> None:
    work = make(processes.new()[1])
    loop = iter(work)
    for _ in range(2):
        task = next(loop)
        call = Interrupted(work._coordinator)
        work._coordinator, before = call, work._coordinator  # type: ignore[assignment]
        with pytest.raises(KeyboardInterrupt), task:
            pass
        work._coordinator = before
    until(lambda: left(group, work) == ["c", "d"])
    assert {name_of(next(loop)), name_of(next(loop))} == {"c", "d"}


class Interrupted:
    """A handle whose next call is interrupted while it waits for the answer."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    __class__ = Handle  # type: ignore[assignment]

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._handle, name)
        if name not in ("finish", "take", "work"):
            return found

        def call(*args: Any, **kwargs: Any) -> None:
            found.remote(*args, **kwargs)
            raise KeyboardInterrupt

        return call


def test_acknowledgement_timeout_raises_from_the_with_block(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    jobs.put("a")
    job = jobs.take()
    jobs._coordinator = ann.options(timeout=0.05)
    goes_on = threading.Event()
    Thread(lambda: group.do(lambda: goes_on.wait(WAIT_TIMEOUT)))
    with pytest.raises(CommandTimeout), job:
        pass
    goes_on.set()
    until(lambda: left(group, jobs) == [])
