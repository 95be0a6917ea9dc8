"""What a retry, a crash or a cancellation does to the fences, locks and jobs of a run."""

# ruff: noqa: F811
import asyncio
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Lock, Progress, Queue
from rayraft.client.handle import Handle
from rayraft.testing import Sandbox
from rayraft.workflows.engine import replay_gate, suspension
from rayraft.workflows.engine.execution import current_branch
from tests.support import until
from tests.workflows.effects.test_flow_holdings import fragile, holders, own, started
from tests.workflows.support import Thread, anew, call, coord, crash, do, do_async, drain, kept, log  # noqa: F401


def fail(run: Flow) -> Flow:
    log.crash = "fragile"
    with pytest.raises(ValueError, match="broken"):
        run.result()
    log.crash = None
    return run


def fail_on_worker(coord: Handle, *call: Any) -> Flow:
    log.crash = "fragile"
    return fail(started(coord, "r", *call))


@rayraft.step
def write(store: Handle, key: str) -> None:
    store.put(key, 1)


@pytest.mark.long
@pytest.mark.parametrize("as_string", [False, True])
def test_saved_fenced_handle_gets_the_new_token_of_its_own_acquire(as_string: bool) -> None:
    def work(store: Handle) -> None:
        with Lock(own(), "a") as earlier:
            do("earlier")
        with Lock(own(), "a") as held:
            fenced = store.options(fence=held.fence if as_string else held)
            put = fenced.put
            write(fenced, "before")
            fragile("x")
            put("method", 1)
            write(fenced, "step")
            with fenced.batch() as batch:
                batch.put("batch", 1)
            with pytest.raises(rayraft.StaleFence):
                store.options(fence=earlier).put("stale", 1)

    with Sandbox() as sandbox:
        group, store = sandbox.start(rayraft.Coordinator), sandbox.start(rayraft.KeyValue)
        for _ in range(2):
            fail(Flow(group, "r", work, store))
            with Lock(group, "a") as other:
                (outside := store.options(fence=other)).put("other", 1)
        Flow(group, "r", work, store).result()
        with pytest.raises(rayraft.StaleFence):
            outside.put("stale", 1)
        assert [store.get(key) for key in ("method", "step", "batch", "stale")] == [1, 1, 1, None]


def section(cleans_inside: bool, other: Handle | None = None) -> None:
    try:
        with Lock(other or own(), "a"):
            try:
                fragile(do("work"))
            except BaseException as error:
                if cleans_inside and not isinstance(error, ValueError):
                    do("inside")
                raise
    except BaseException as error:
        if not isinstance(error, ValueError):
            do("outside")
        raise


async def section_async(cleans_inside: bool) -> None:
    try:
        async with Lock(own(), "a"):
            try:
                fragile(await do_async("work"))
            except BaseException as error:
                if cleans_inside and not isinstance(error, ValueError):
                    await do_async("inside")
                raise
    except BaseException as error:
        if not isinstance(error, ValueError):
            await do_async("outside")
        raise


@pytest.mark.parametrize("function", [section, section_async])
@pytest.mark.parametrize("is_suspended", [True, False])
def test_cancelled_run_stops_waiting_to_reacquire(
    coord: Handle, function: Any, is_suspended: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0 if is_suspended else 1000.0)
    run, lock = fail_on_worker(coord, function, False), Lock(coord, "a")
    with lock:
        run.retry()
        serving = Thread(lambda: drain(coord))
        until(lambda: lock.waiting() and not (is_suspended and serving.is_alive()))
        run.cancel()
        until(lambda: not serving.is_alive())
        drain(coord)
        assert (log.take(), lock.waiting()) == (["work", "outside"], [])
        assert not run.status().get("cleaning_up")
        monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
        run.retry()
        drain(coord)
        assert (log, lock.waiting()) == ([], ["run r"])
    drain(coord)
    assert (log, run.status()["state"]) == (["work"], "done")


@pytest.mark.parametrize("function", [section, section_async])
def test_cleanup_in_a_critical_section_waits_for_the_lock(coord: Handle, function: Any) -> None:
    run, lock = fail_on_worker(coord, function, True), Lock(coord, "a")
    with lock:
        run.retry()
        drain(coord)
        run.cancel()
        drain(coord)
        assert (log.take(), lock.waiting()) == (["work"], ["run r"])
    drain(coord)
    assert (log, holders(coord)) == (["inside", "outside"], [])


@pytest.mark.long
def test_cancelled_run_stops_waiting_to_reacquire_from_another_coordinator() -> None:
    with Sandbox() as sandbox:
        group, other = sandbox.start(rayraft.Coordinator), sandbox.start(rayraft.Coordinator, name="other")
        log.crash = "fragile"
        run, lock = fail(Flow(group, "r", section, False, other).start()), Lock(other, "a")
        with lock:
            run.retry()
            until(lock.waiting)
            run.cancel()
            until(lambda: not run.status().get("cleaning_up") and not lock.waiting())
        assert (log, holders(other)) == (["work", "outside"], [])


def get_and_wait() -> Any:
    with Queue(own(), "orders").take():
        do("processed")
    value = Queue(own(), "orders").get()
    rayraft.receive()
    return value


@pytest.mark.parametrize("how", ["cancel", "terminate", "forget", "worker"])
def test_cancellation_returns_the_jobs_from_get(coord: Handle, how: str) -> None:
    Queue(coord, "orders").put_many("xy")
    run = started(coord, "r", get_and_wait)
    if how == "worker":  # as after a timeout, which has no caller
        coord.cancel_run("r", True)
        drain(coord)
    else:
        assert getattr(run, how)()
    drain(coord)
    assert Queue(coord, "orders").qsize() == 1
    if how != "forget":
        run.retry()
        run.send(None)
        drain(coord)
        assert run.result() == "y"
        assert Queue(coord, "orders").empty()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["queue", "progress"])
@pytest.mark.parametrize("how", ["crash", "retry", "taken"])
def test_job_of_another_coordinator_is_retaken_from_any_position(kind: str, how: str) -> None:
    def work(source: Any) -> None:
        with source.take() as job:
            do(job.value if kind == "queue" else job.key)
            fragile("end")

    with Sandbox() as sandbox:
        group, other = sandbox.start(rayraft.Coordinator), sandbox.start(rayraft.Coordinator, name="other")
        Queue(other, "q").put_many("xy")
        source = Queue(other, "q") if kind == "queue" else Progress(other, "p", items="xy")
        first, run = source.take(), Flow(group, "r", work, source)
        fail(run) if how == "retry" else crash(run, "end")
        second = source.take() if how == "taken" else None
        other.put_back(first.ticket)
        if second is None:
            Flow(group, "r", work, source).result()
        else:
            with pytest.raises(rayraft.FlowStopped, match="no longer holds its job"):
                run.result()
        assert log == (["y", "end"] if second is None else ["y"])
        with source.take() as left:
            assert (left.value if kind == "queue" else left.key, left.attempt) == ("x", 1)


# --- a replay that stays in a critical section beyond its recorded end ------------------------------------------------


def grant_of(kind: str, group: Handle) -> Any:
    return Lock(group, "a").acquire if kind == "lock" else Queue(group, "q").take


@rayraft.step
def outlast_the_release(kind: str) -> None:
    group = log.group
    until(lambda: "failing" in log and (not holders(group) if kind == "lock" else Queue(group, "q").qsize()))


async def interrupted_by_a_sibling(kind: str, failure: str) -> None:
    async def work() -> None:
        async with await grant_of(kind, own()).remote():
            do("begun")
            in_flight = outlast_the_release.remote(kind)
            entered.set()
            await in_flight
            do("guarded")

    async def sibling() -> None:
        await entered.wait()
        do("failing")
        if failure == "step":
            fragile("fixed")
        elif log.crash:
            raise ValueError("broken")

    entered = asyncio.Event()
    await asyncio.gather(work(), sibling())


@pytest.mark.parametrize("failure", ["step", "raise"])
def test_task_that_a_sibling_interrupted_reacquires_its_lock(
    coord: Handle, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "group", coord, raising=False)
    run, lock = fail_on_worker(coord, interrupted_by_a_sibling, "lock", failure), Lock(coord, "a")
    with lock:
        run.retry()
        serving = Thread(lambda: drain(coord))
        until(lambda: lock.waiting() or not serving.is_alive())
        assert (log.take(), lock.waiting()) == (["begun", "failing"], ["run r"])
    until(lambda: not serving.is_alive())
    drain(coord)
    assert (log.count("guarded"), run.status()["state"]) == (1, "done")


@pytest.mark.parametrize("is_taken", [False, True])
@pytest.mark.parametrize("failure", ["step", "raise"])
def test_task_that_a_sibling_interrupted_continues_only_with_its_job(
    coord: Handle, failure: str, is_taken: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "group", coord, raising=False)
    (jobs := Queue(coord, "q")).put("x")
    run = fail_on_worker(coord, interrupted_by_a_sibling, "job", failure)
    if is_taken:
        jobs.get()
    run.retry()
    drain(coord)
    assert (log.count("guarded"), jobs.qsize()) == (not is_taken, 0)
    assert "no longer holds its job" in run.status()["error"] if is_taken else run.status()["state"] == "done"


def test_retry_does_not_retake_the_job_of_a_task_that_was_cancelled_on_purpose(coord: Handle) -> None:
    async def race() -> None:
        async def loser() -> None:
            async with await Queue(own(), "q").take.remote():
                do("begun")
                entered.set()
                await asyncio.Event().wait()

        entered, task = asyncio.Event(), asyncio.create_task(loser())
        await entered.wait()
        task.cancel()
        await asyncio.wait([task])
        fragile("end")

    Queue(coord, "q").put("x")
    run = fail_on_worker(coord, race)
    assert Queue(coord, "q").get() == "x"
    run.retry()
    drain(coord)
    assert (log, run.status()["state"]) == (["begun", "end"], "done")


@pytest.mark.parametrize("how", ["sync", "async", "remote", "thread"])
@pytest.mark.parametrize("kind", ["lock", "job"])
def test_edit_that_postpones_a_recorded_release_stops_the_run(coord: Handle, kind: str, how: str) -> None:
    async def work(is_edited: bool) -> None:
        async with await grant_of(kind, own()).remote() as held:
            if not is_edited:
                held.release() if kind == "lock" else held.requeue()
            do("recorded")
            await call(how if is_edited else "sync", "guarded")

    Queue(coord, "q").put("x")
    crash(Flow(coord, "r", work, False), "guarded")
    run = Flow(coord, "r", work, True)
    with pytest.raises(rayraft.FlowStopped, match="has already released"):
        run.result()
    assert log.take() == ["recorded"]
    run.retry()
    run.result()
    assert (log, Queue(coord, "q").qsize()) == (["guarded"], kind == "lock")


@pytest.mark.parametrize("how", ["sync", "async", "remote", "thread"])
@pytest.mark.parametrize("kind", ["lock", "job"])
def test_edit_that_extends_a_subtask_of_a_finished_critical_section_stops_the_run(
    coord: Handle, kind: str, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(is_edited: bool) -> None:
        async def subtask() -> None:
            await do_async("recorded")
            if is_edited:
                await call(how, "guarded")

        async with await grant_of(kind, own()).remote() as held:
            await asyncio.gather(subtask())
            held.release() if kind == "lock" else held.requeue()
        do("end")

    Queue(coord, "q").put("x")
    crash(Flow(coord, "r", work, False), "end")
    run = Flow(coord, "r", work, True)
    with monkeypatch.context() as patch:
        if how == "thread":  # its stall is not certain
            patch.setattr(replay_gate, "STALL_SECONDS", 0.0)
            patch.setattr(replay_gate, "MISMATCH_SECONDS", 0.2)
        with pytest.raises(rayraft.FlowStopped, match="has already released"):
            run.result()
    assert log.take() == ["recorded"]
    run.retry()
    run.result()
    assert log == ["guarded", "end"]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_subtask_may_have_a_call_in_flight_at_the_release(coord: Handle, is_cancelled: bool) -> None:
    @rayraft.step
    async def slow() -> None:
        if log.crash or is_cancelled:
            await asyncio.Event().wait()
        log.append("slow")

    async def work() -> None:
        async def subtask() -> None:
            await slow()

        async with Lock(own(), "a"):
            task = asyncio.create_task(subtask())
            await do_async("recorded")
            current_branch().run.holdings.releases.check_invariants()
            if is_cancelled:
                task.cancel()
                await asyncio.wait([task])
        current_branch().run.holdings.releases.check_invariants()
        do("end")
        await asyncio.wait([task])

    crash(run := Flow(coord, "r", work), "end")
    run.result()
    assert log == ["recorded", "end", *([] if is_cancelled else ["slow"])]


def test_retry_resumes_if_a_synchronous_step_blocks_the_task_that_reacquires_a_lock(coord: Handle) -> None:
    async def work() -> None:
        async def holder() -> None:
            async with Lock(own(), "a"):
                do("begun")
                await recovered.wait()
                do("guarded")

        @rayraft.step
        async def outlast_begun() -> None:
            await asyncio.to_thread(until, lambda: "begun" in log)

        async def sibling() -> None:
            await outlast_begun()
            log.append("blocking")
            fragile("fixed")
            recovered.set()

        recovered = asyncio.Event()
        await asyncio.gather(holder(), sibling())

    run = fail_on_worker(coord, work)
    with Lock(coord, "a"):
        run.retry()
        serving = Thread(lambda: drain(coord))
        until(lambda: log.count("blocking") == 2)
        assert "guarded" not in log
    until(lambda: not serving.is_alive())
    drain(coord)
    assert ([each for each in log if each != "blocking"], run.result()) == (["begun", "fixed", "guarded"], None)


@pytest.mark.parametrize("method", ["done", "requeue"])
def test_job_that_a_step_has_ended_stays_ended_on_replay(coord: Handle, method: str) -> None:
    @rayraft.step
    def end(job: Any) -> None:
        getattr(job, method)()

    def work() -> bool:
        with Queue(own(), "q").take() as job:
            end(job)
            do("after")
            return job.done()

    Queue(coord, "q").put("x")
    crash(run := Flow(coord, "r", work), "after")
    assert run.result() is False
