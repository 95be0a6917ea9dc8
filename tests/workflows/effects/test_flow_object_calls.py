"""A workflow's calls to handles and primitives are recorded."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import CancelledError
from datetime import datetime
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Latch, Queue
from rayraft.testing import Sandbox
from rayraft.workflows.engine import worker
from rayraft.workflows.engine.recording import Recorder
from tests.sharding.test_handle import kv as sharded  # noqa: F401
from tests.sharding.test_handle import stores  # noqa: F401
from tests.workflows.support import Crash, anew, crash, do, log  # noqa: F401


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as made:
        yield made


@pytest.fixture
def coord(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.Coordinator)


@pytest.fixture
def kv(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.KeyValue)


def then_end(body: Any, *args: Any) -> Any:
    value = body(*args)
    value = asyncio.run(value) if asyncio.iscoroutine(value) else value
    do("end")
    return value


def crashed_after(coord: Any, body: Any, *args: Any) -> Flow:
    crash(run := Flow(coord, "run", then_end, body, *args), "end")
    return run


@rayraft.transaction
def bump(kv: Any) -> Any:
    return kv.increment("n")


def batched(kv: Any) -> Any:
    with pytest.raises(TypeError), kv.batch() as batch:  # noqa: PT012
        result = batch.increment("n")
        batch.put("at", 1.8e9)
        failed = batch.increment("n", "text")
    with pytest.raises(TypeError):
        failed.result()
    return rayraft.get(result, timeout=30)


async def awaited(kv: Any) -> Any:
    return await kv.increment.remote("n")


INCREMENTS = {
    "blocking": lambda kv: kv.increment("n"),
    "remote": lambda kv: kv.increment.remote("n").result(),
    "dropped": lambda kv: kv.increment.remote("n") and kv.get("n"),
    "get": lambda kv: rayraft.get([kv.increment.remote("n")], timeout=30)[0],
    "await": awaited,
    "thread": lambda kv: asyncio.to_thread(kv.increment, "n"),
    "traced": lambda kv: kv.options(trace=lambda _: None).increment("n"),
    "batch": batched,
    "transaction": lambda kv: bump(kv),
    "remote transaction": lambda kv: bump.remote(kv),
}


def increment(how: str, kv: Any) -> Any:
    return INCREMENTS[how](kv)


@pytest.mark.parametrize("how", INCREMENTS)
def test_a_replay_does_not_repeat_a_command(coord: Any, kv: Any, how: str) -> None:
    assert (crashed_after(coord, increment, how, kv).result(), kv.get("n")) == (1, 1)


@pytest.mark.parametrize("how", ["blocking", "remote", "await", "batch", "transaction"])
def test_a_replay_does_not_repeat_a_sharded_command(coord: Any, sharded: Any, how: str) -> None:  # noqa: F811
    kv = sharded.options(chunked=True)
    assert (crashed_after(coord, increment, how, kv).result(), kv.get("n")) == (1, 1)


def require_approval(kv: Any) -> Any:
    count = kv.increment("n", kv.get("by", 1))
    if not kv.get("approved"):
        raise ValueError("not approved")
    return count


def test_a_retry_repeats_only_the_final_queries(coord: Any, kv: Any) -> None:
    run = Flow(coord, "run", require_approval, kv)
    with pytest.raises(ValueError, match="not approved"):
        run.result()
    kv.put_many({"approved": True, "by": 5})
    assert Flow(coord, "run", require_approval, kv).result() == 1


def next_tick(coord: Any) -> Any:
    return rayraft.Schedule(coord, "daily").next_run()


def test_the_next_tick_of_a_schedule_is_recorded(coord: Any) -> None:
    run = crashed_after(coord, next_tick, coord)
    rayraft.Schedule(coord, "daily", "0 0 * * *", print).start()
    assert run.result() is None


def read(kv: Any) -> Any:
    with pytest.raises(TypeError):
        kv.increment("a")
    return kv.get("a"), [*rayraft.iterate(kv, page_size=1)]


def test_a_replay_sees_the_same_results_and_errors(coord: Any, kv: Any) -> None:
    kv.put("a", "text")
    run = crashed_after(coord, read, kv)
    kv.put_many({"a": 1, "b": 2})
    assert run.result() == ("text", [("a", "text")])


def follow(kv: Any) -> Any:
    with rayraft.watch(kv) as changes:
        first = changes.next()
        do("end")
        return [each.value for each in (first, changes.next(30), changes.next(30))]


def test_a_watch_resumes_after_its_recorded_changes(coord: Any, kv: Any) -> None:
    kv.put_many({"a": 1, "b": 2})
    crash(run := Flow(coord, "run", follow, kv), "end")
    kv.put("a", 3)
    assert run.result() == [1, 2, 3]


def report(coord: Any) -> None:
    log.append("report")
    execution = log.count("report")
    Queue(coord, "reports").put({"at": 1.8e9 + execution, "seen": [datetime(2027, 1, 1, microsecond=execution)]})


def test_a_new_timestamp_in_arguments_stops_the_replay(coord: Any) -> None:
    with pytest.raises(rayraft.FlowStopped, match="now calls"):
        crashed_after(coord, report, coord).result()
    reports = Queue(coord, "reports")
    assert (log.count("report"), reports.qsize(), reports.get()["at"]) == (2, 1, 1.8e9 + 1)


def use_primitives(coord: Any) -> Any:
    mails, latch, permits = Queue(coord, "mails", 9), Latch(coord, "latch", 3), rayraft.Semaphore(coord, "permits")
    was_empty = mails.empty()
    mails.put_nowait(1)
    mails.put_many(do(each) for each in (2, 3))
    rayraft.get(mails.put.remote(4))
    permits.resize(2)
    counts = rayraft.Progress(coord, "work", [1]).counts()
    rank = rayraft.Barrier(coord, "barrier", 1).wait()
    return was_empty, latch.count_down(), latch.wait(0), permits._size, counts["todo"], rank


def test_primitives_are_recorded(coord: Any) -> None:
    run = crashed_after(coord, use_primitives, coord)
    Latch(coord, "latch", 3).count_down(2)
    assert run.result() == (True, 2, False, 2, 1, 0)
    assert (Queue(coord, "mails").qsize(), log) == (4, [2, 3, "end"])


def send_mail(coord: Any) -> Any:
    return Queue(coord, "mails").put({"to": {"ann"}})


def test_a_crash_before_the_record_does_not_repeat_a_put(coord: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def die(*_: Any) -> None:
        raise Crash

    run, mails = Flow(coord, "run", send_mail, coord), Queue(coord, "mails")
    with monkeypatch.context() as patch:
        patch.setattr(Recorder, "write", die)
        with pytest.raises(Crash):
            run.result()
    assert mails.qsize() == 1
    assert (run.result(), mails.qsize(), mails.get()) == (True, 1, {"to": {"ann"}})


def wait_forever(coord: Any) -> None:
    try:
        Latch(coord, "begun", 1).count_down()
        Latch(coord, "never", 1).wait()
    finally:
        send_mail(coord)


def test_a_cancelled_run_stops_waiting_for_a_latch(coord: Any) -> None:
    run = Flow(coord, "run", wait_forever, coord).start()
    Latch(coord, "begun", 1).wait(30)
    run.cancel()
    Queue(coord, "mails").get(timeout=30)
    with pytest.raises(CancelledError):
        run.result(30)


async def give_up(coord: Any) -> Any:
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(Queue(coord, "full", 1).put.remote(2), 0.05)
    return await Queue(coord, "full").qsize.remote()


def test_a_replay_does_not_resume_an_abandoned_put(coord: Any) -> None:
    (full := Queue(coord, "full", 1)).put(1)
    run = crashed_after(coord, give_up, coord)
    full.get()
    assert (run.result(), full.qsize()) == (1, 0)


def test_a_run_of_an_earlier_version_records_no_calls(coord: Any, kv: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def body(kv: Any) -> Any:
        return do("begin") and kv.increment("n")

    with monkeypatch.context() as patch:
        patch.setattr(worker, "RECORDING", "+")
        run = crashed_after(coord, body, kv)
    assert run.result() == 2
