"""Locks and jobs that a workflow function acquires belong to its run."""

# ruff: noqa: F811
import asyncio
import queue
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Lock, Progress, Queue, Semaphore
from rayraft.client.handle import Handle, client_of
from rayraft.coordination.held import OwnershipLostEvent
from rayraft.machine.calls import encode_call
from rayraft.machine.paused_runs import PAUSE_RUNS
from rayraft.testing import Sandbox
from rayraft.workflows.engine.execution import current_branch
from tests.coordination.support import Solo
from tests.workflows.support import anew, coord, crash, do, drain, kept, log, serve  # noqa: F401


def own() -> Handle:
    return current_branch().run.coordinator


@rayraft.step
def fragile(what: Any) -> None:
    if log.crash == "fragile":
        raise ValueError("broken")
    log.do(what)


def guarded() -> None:
    with Lock(own(), "a") as held:
        do(held.token)
        rayraft.receive()
        held.check()
        fragile(held.token)
    rayraft.receive()


async def guarded_async() -> None:
    async with Lock(own(), "a") as held:
        do(held.token)
        await rayraft.receive.remote()
        held.check()
        fragile(held.token)
    await rayraft.receive.remote()


def started(coord: Handle, name: str, *call: Any) -> Flow:
    run = Flow(coord, name, *call).start()
    serve(coord)
    return run


def holders(coord: Handle) -> list[str]:
    return [each.process for each in Lock(coord, "a").holders()]


@pytest.mark.parametrize("function", [guarded, guarded_async])
def test_lock_survives_suspension_and_passes_to_a_suspended_waiter(coord: Handle, group: Solo, function: Any) -> None:
    first, second = started(coord, "first", function), started(coord, "second", function)
    [token] = log.take()
    assert (holders(coord), second.status()["waits_for"]) == (["run first"], ["lock 'a'"])
    group.do(lambda: group.object.check())
    first.send(None)
    serve(coord)
    assert (log.take(), holders(coord)) == ([token], ["run second"])
    first.send(None)
    drain(coord)
    assert (first.status()["state"], holders(coord)) == ("done", ["run second"])
    assert log == [Lock(coord, "a").holders()[0].token]


def test_lock_and_job_survive_a_crash(coord: Handle) -> None:
    def work() -> int:
        with Lock(own(), "a") as held, Queue(own(), "q").take() as job:
            do(job.value)
            return held.token

    jobs, run = Queue(coord, "q"), Flow(coord, "r", work)
    jobs.put_many("xy")
    crash(run, "x")
    [holder] = Lock(coord, "a").holders()
    assert (run.result(), log, jobs.qsize(), jobs.taken(), holders(coord)) == (holder.token, ["x"], 1, 0, [])


def never_releases() -> None:
    if Lock(own(), "a").acquire() and Queue(own(), "q").take():
        how = rayraft.receive()
        assert how != "fail"
        if how == "continue":
            rayraft.continue_as_new()


@pytest.mark.parametrize("how", ["return", "fail", "continue", "cancel", "kill", "forget"])
def test_everything_is_released_when_the_run_ends(coord: Handle, how: str) -> None:
    (jobs := Queue(coord, "q")).put("x")
    run = started(coord, "r", never_releases)
    assert (holders(coord), jobs.taken()) == (["run r"], 1)
    if how in ("kill", "forget"):
        run.forget() if how == "forget" else coord.cancel_run("r", False)
    else:
        run.cancel() if how == "cancel" else run.send(how)
        serve(coord)
    assert (holders(coord), jobs.qsize()) == ([], 1)


@pytest.mark.parametrize("function", [guarded, guarded_async])
@pytest.mark.parametrize("how", ["fail", "rewind", "cancel", "kill"])
def test_retry_waits_for_the_lock_and_gets_a_new_token(coord: Handle, function: Any, how: str) -> None:
    run = started(coord, "r", function)
    log.crash = "fragile"
    coord.cancel_run("r", how == "cancel") if how in ("cancel", "kill") else run.send(None)
    drain(coord)
    log.crash = None
    log.clear()
    with Lock(coord, "a").acquire(blocking=False) as other:
        assert run.retry(step=3) if how == "rewind" else run.retry(), run.status()
        if how in ("cancel", "kill"):  # the others have had their message
            run.send(None)
        serve(coord)
        assert (log, run.status()["waits_for"]) == ([], ["lock 'a'"])
    serve(coord)
    run.send(None)
    drain(coord)
    [token] = log
    assert (token > other.token, run.status()["state"]) == (True, "done")


def consume() -> None:
    try:
        do(Queue(own(), "q").get())
    finally:
        do("cleanup")


async def consume_async() -> None:
    try:
        do(await Queue(own(), "q").get.remote())
    finally:
        do("cleanup")


@pytest.mark.parametrize("function", [consume, consume_async])
@pytest.mark.parametrize("is_granted", [False, True])
def test_cancelled_run_stops_waiting_and_takes_nothing(coord: Handle, function: Any, is_granted: bool) -> None:
    run, jobs = started(coord, "r", function), Queue(coord, "q")
    if is_granted:
        jobs.put("x", id="x")
    run.cancel()
    jobs.put("x", id="x")
    serve(coord)
    assert (log, jobs.qsize()) == (["cleanup"], 1)
    run.retry()
    drain(coord)
    assert (log, jobs.qsize(), run.status()["state"]) == (["cleanup", "x"], 0, "done")


def test_timeouts_are_replayed(coord: Handle) -> None:
    async def impatient() -> None:
        assert Lock(own(), "a").acquire(timeout=0.01) is None
        with pytest.raises(queue.Empty):
            Queue(own(), "q").get_nowait()
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(Queue(own(), "q").get.remote(), 0.01)
        do("end")

    run, jobs = Flow(coord, "r", impatient), Queue(coord, "q")
    with Lock(coord, "a"):
        crash(run, "end")
    jobs.put("x")
    run.result()
    assert jobs.take(block=False).attempt == 1


def test_tasks_of_one_run_exclude_each_other(coord: Handle) -> None:
    async def one(number: int) -> None:
        async with Lock(own(), "a"):
            do(number)
            await rayraft.receive.remote()
            do(number)

    async def three() -> None:
        await asyncio.gather(*map(one, range(3)))

    run = Flow(coord, "r", three).start()
    for _ in range(3):
        drain(coord)
        run.send(None)
    drain(coord)
    assert (log, run.status()["state"]) == ([0, 0, 1, 1, 2, 2], "done")


def process(kind: str) -> None:
    source = Queue(own(), "q", attempts=1) if kind == "queue" else Progress(own(), "p", items="xy")
    with source.take() as job:
        fragile(do(job.value if kind == "queue" else job.key))


@pytest.mark.parametrize("kind", ["queue", "progress"])
def test_retry_takes_the_same_job_again(coord: Handle, kind: str) -> None:
    Queue(coord, "q").put_many("xy")
    log.crash = "fragile"
    run = started(coord, "r", process, kind)
    log.crash = None
    run.retry()
    serve(coord)
    assert (log, run.status()["state"]) == (["x", "x"], "done")
    assert not Queue(coord, "q").failed()


def test_retry_stops_if_its_job_is_gone(coord: Handle) -> None:
    (jobs := Queue(coord, "q")).put("x")
    log.crash = "fragile"
    run = started(coord, "r", process, "queue")
    log.crash = None
    jobs.cancel(1)
    jobs.put("y")  # also number 1
    run.retry()
    with pytest.raises(rayraft.FlowStopped, match="no longer holds its job from 'queue/q'"):
        serve(coord)
    run.retry()
    serve(coord)
    assert (log, jobs.qsize()) == (["x", "y", "y"], 0)


def test_job_that_is_cancelled_during_a_suspension_is_lost(coord: Handle) -> None:
    def work() -> list[bool]:
        job = Queue(own(), "q").take()
        before = job.lost.is_set()
        rayraft.receive()
        return [before, job.lost.is_set(), job.done()]

    Queue(coord, "q").put("x", id="x")
    run = started(coord, "r", work)
    Queue(coord, "q").cancel("x")
    run.send(None)
    serve(coord)
    assert run.result() == [False, True, False]


def test_step_can_finish_the_job_of_its_run(coord: Handle) -> None:
    @rayraft.step
    def finish(job: Any) -> bool:
        return job.done()

    def work() -> None:
        for part in Progress(own(), "p", items="xy"):
            with part:
                assert finish(part)
            do(part.key)

    crash(run := Flow(coord, "r", work), "y")
    run.result()
    assert log == ["x", "y"]


@pytest.mark.long
def test_holdings_of_another_coordinator_keep_the_run_in_its_process() -> None:
    def work(other: Handle) -> Any:
        value = Queue(other, "q").get()
        with Lock(other, "a") as held:
            token = do(held.token)
            rayraft.sleep(hours=1)
            assert Lock(other, "a").holders()[0].token == token
        rayraft.sleep(hours=1)
        return value

    with Sandbox() as sandbox:
        group, other = sandbox.start(rayraft.Coordinator), sandbox.start(rayraft.Coordinator, name="other")
        Queue(other, "q").put_many("xy")
        run = Flow(group, "r", work, other).start()
        sandbox.advance(3 * 3600)
        assert (run.result(timeout=30), Queue(other, "q").qsize(), holders(other)) == ("x", 1, [])


@pytest.mark.long
def test_timeouts_and_ttls_expire_during_a_suspension() -> None:
    def work(group: Handle) -> list[Any]:
        missed = Lock(group, "a").acquire(timeout=600)
        with rayraft.Election(group, "e", ttl=100).lead("me") as held:
            for _ in range(2):
                rayraft.sleep(60)
                held.renew()
            rayraft.sleep(200)
            return [missed, held.lost.is_set()]

    with Sandbox() as sandbox:
        group = sandbox.start(rayraft.Coordinator)
        Flow(group, "holder", guarded).options(timeout=3600).start()
        sandbox.advance(1)
        run = Flow(group, "r", work, group).start()
        sandbox.advance(1000)
        assert (run.result(timeout=30), holders(group)) == ([None, True], ["run holder"])
        sandbox.advance(3600)
        assert holders(group) == []


def test_grant_does_not_resume_a_paused_run(coord: Handle) -> None:
    run = started(coord, "r", consume)
    client_of(coord).command_soon(encode_call(PAUSE_RUNS, (), {}), 30).result()
    Queue(coord, "q").put("x")
    assert "paused" in run.status()


def test_run_keeps_a_lock_that_it_has_dropped(coord: Handle) -> None:
    def work() -> tuple[list[bool], list[str]]:
        return [bool(Lock(own(), "a").acquire(blocking=False)) for _ in range(2)], holders(own())

    assert Flow(coord, "r", work).result() == ([True, False], ["run r"])
    assert holders(coord) == []


def test_run_keeps_the_jobs_that_it_has_dropped(coord: Handle) -> None:
    def work() -> list[str]:
        return [Queue(own(), "q").take().value for _ in range(3)]

    Queue(coord, "q").put_many("abc")
    assert (Flow(coord, "r", work).result(), Queue(coord, "q").qsize()) == (["a", "b", "c"], 3)


def enters_three_times(permits: int) -> None:
    for number in range(3):
        if (Semaphore(own(), "a", permits) if permits else Lock(own(), "a")).acquire():
            do(number)


async def tasks_never_release(permits: int) -> None:
    async def enter() -> None:
        if await (Semaphore(own(), "a", permits) if permits else Lock(own(), "a")).acquire.remote():
            do("inside")

    await asyncio.gather(enter(), enter(), enter())


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("permits", [0, 2])
@pytest.mark.parametrize("function", [enters_three_times, tasks_never_release])
def test_run_that_waits_only_for_itself_stops(coord: Handle, function: Any, permits: int, is_started: bool) -> None:
    with pytest.raises(rayraft.FlowStopped, match=r"would wait forever for '(lock|semaphore)/a', which it holds"):
        started(coord, "r", function, permits) if is_started else Flow(coord, "r", function, permits).result()
    assert Flow(coord, "r").status()["state"] == "failed"
    assert (len(log), holders(coord), Semaphore(coord, "a", 2).holders()) == (permits or 1, [], [])


def test_run_waits_for_a_lock_that_its_other_task_will_release(coord: Handle) -> None:
    async def work() -> None:
        async def release(held: Any) -> None:
            await rayraft.receive.remote()
            held.release()

        task = asyncio.create_task(release(await Lock(own(), "a").acquire.remote()))
        async with Lock(own(), "a"):
            await task

    (run := started(coord, "r", work)).send(None)
    drain(coord)
    assert run.status()["state"] == "done"


def test_run_waits_for_the_added_permits_of_a_resized_semaphore(coord: Handle) -> None:
    (semaphore := Semaphore(coord, "a", 2)).resize(3)
    with semaphore:
        run = started(coord, "r", enters_three_times, 2)
        assert log == [0, 1]
    drain(coord)
    assert (run.status()["state"], log) == ("done", [0, 1, 2])


def test_cancellation_interrupts_a_wait_for_the_loss_of_a_lock(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    def work() -> None:
        with Lock(own(), "a") as held:
            try:
                held.lost.wait()
            finally:
                do("cleanup")
                rayraft.receive()  # the suspension makes the run replay the cancellation

    def cancel_and_wait(event: OwnershipLostEvent, *args: Any) -> bool:
        run.cancel()
        return wait(event, *args)

    run, wait = Flow(coord, "r", work), OwnershipLostEvent._wait
    monkeypatch.setattr(OwnershipLostEvent, "_wait", cancel_and_wait)
    run.start()
    serve(coord)
    run.send(None)
    drain(coord)
    assert (run.status()["state"], log, holders(coord)) == ("cancelled", ["cleanup"], [])


@pytest.mark.parametrize("is_async", [False, True])
def test_lock_that_a_step_returns_is_released(coord: Handle, is_async: bool) -> None:
    @rayraft.step
    def acquire(group: Handle) -> Any:
        return Lock(group, "a").acquire()

    @rayraft.step
    async def acquire_async(group: Handle) -> Any:
        return await Lock(group, "a").acquire.remote()

    def work() -> None:
        acquire(own())

    async def work_async() -> None:
        await acquire_async(own())

    with pytest.raises(rayraft.BadCall, match="returned a Held") as caught:
        Flow(coord, "r", work_async if is_async else work).result()
    held = Lock(coord, "a").acquire(timeout=30)
    assert held is not None, f"{caught.value!r} keeps the lock alive"
    held.release()


def consume_one() -> None:
    fragile(Queue(own(), "orders").get())


def test_rewind_returns_the_job_from_get(coord: Handle) -> None:
    Queue(coord, "orders").put("x")
    log.crash = "fragile"
    with pytest.raises(ValueError, match="broken"):
        (run := Flow(coord, "run", consume_one)).result()
    assert run.retry(step=1)
    assert Queue(coord, "orders").get_nowait() == "x"


@pytest.mark.long
def test_replay_does_not_plan_the_parts_of_a_step_argument_again() -> None:
    @rayraft.step
    def count(parts: Progress) -> int:
        return parts.counts()["todo"]

    def work(group: Handle) -> tuple[int, int]:
        planned = count(parts := Progress(group, "p", range(3)))
        parts.forget()
        do("end")
        return planned, parts.counts()["todo"]

    with Sandbox() as sandbox:
        group = sandbox.start(rayraft.Coordinator)
        crash(run := Flow(group, "r", work, group), "end")
        assert run.result() == (3, 0)
