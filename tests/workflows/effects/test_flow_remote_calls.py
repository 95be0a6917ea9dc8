"""``.remote`` sends at once in a workflow function, and on a run."""

# ruff: noqa: F811
import asyncio
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Queue
from rayraft.errors import BadCall
from rayraft.workflows.engine import history
from rayraft.workflows.engine.rules import HistoryRules
from tests.coordination.support import WAIT_TIMEOUT
from tests.support import until
from tests.workflows.effects.test_flow_object_calls import coord, kv, sandbox  # noqa: F401
from tests.workflows.support import anew, crash, do, log  # noqa: F401


def contents(jobs: Queue) -> list[Any]:
    return [jobs.get() for _ in range(jobs.qsize())]


def test_a_run_executes_although_nobody_awaits_its_result(coord: Any) -> None:
    run = Flow(coord, "run", do, "work")
    run.result.remote()
    until(lambda: run.status()["state"] == "done")
    assert rayraft.get(run.result.remote()) == "work"
    assert log.take() == ["work"]


@pytest.mark.parametrize("maxsize", [0, 100])
def test_calls_that_nobody_awaits_are_sent_once_and_in_order(coord: Any, maxsize: int) -> None:
    def produce() -> None:
        jobs = Queue(coord, "jobs", maxsize)
        for number in range(0, 30, 3):
            jobs.put.remote(number)
            jobs.put.remote(number + 1)
            jobs.put(number + 2)
        do("end")
        jobs.put.remote(30)

    crash(run := Flow(coord, "run", produce), "end")
    run.result(WAIT_TIMEOUT)
    assert contents(Queue(coord, "jobs", maxsize)) == [*range(31)]


def test_a_query_sees_exactly_the_earlier_commands(coord: Any) -> None:
    async def count() -> list[int]:
        jobs, sizes = Queue(coord, "jobs"), []
        for number in range(5):
            jobs.put.remote(number)
            sizes.append(jobs.qsize.remote())
        return await asyncio.gather(*reversed(sizes))

    assert Flow(coord, "run", count).result(WAIT_TIMEOUT) == [5, 4, 3, 2, 1]


def test_a_transaction_and_a_child_run_although_nobody_awaits_them(coord: Any, kv: Any) -> None:
    @rayraft.transaction
    def place(kv: Any) -> None:
        kv["order"] = "placed"

    def parent() -> None:
        place.remote(kv)
        Flow(coord, "child", do, "work").result.remote()

    Flow(coord, "run", parent).result(WAIT_TIMEOUT)
    assert (kv.get("order"), log.take()) == ("placed", ["work"])


def test_a_message_follows_the_start_of_its_run(coord: Any) -> None:
    def parent() -> Any:
        child = Flow(coord, "child", rayraft.receive)
        started = child.start.remote()
        child.send.remote("hello")
        return rayraft.get(started).result()

    assert Flow(coord, "run", parent).result(WAIT_TIMEOUT) == "hello"


def test_an_error_that_nobody_retrieves_fails_the_run(coord: Any) -> None:
    def notify() -> None:
        Flow(coord, "unknown").send.remote("hello")

    with pytest.raises(BadCall, match="cannot deliver"):
        Flow(coord, "run", notify).result(WAIT_TIMEOUT)


def test_what_nobody_has_awaited_is_given_back(coord: Any) -> None:
    def forgetful() -> None:
        Flow(coord, "run").send("message")
        calls = [rayraft.receive.remote(), Queue(coord, "jobs").get.remote()]
        rayraft.wait_ready(calls, num_returns=2)
        rayraft.sleep.remote(days=1)

    Queue(coord, "jobs").put("job")
    (run := Flow(coord, "run", forgetful)).result(WAIT_TIMEOUT)
    assert (run.status()["messages"], contents(Queue(coord, "jobs"))) == (["message"], ["job"])


def test_a_receive_whose_task_never_began_takes_no_message(coord: Any) -> None:
    async def impatient() -> Any:
        asyncio.create_task(rayraft.receive.remote()).cancel()
        await asyncio.sleep(0)
        await Flow(coord, "run").send.remote("message")
        return await rayraft.receive.remote()

    assert Flow(coord, "run", impatient).result(WAIT_TIMEOUT) == "message"


def test_a_run_sleeps_on_with_calls_that_it_awaits_later(sandbox: Any, coord: Any) -> None:
    async def patient() -> Any:
        message, short = rayraft.receive.remote(), rayraft.sleep.remote(0.01)
        await rayraft.sleep.remote(days=3)
        await short
        return await message

    run = Flow(coord, "run", patient).start()
    run.send("first")
    run.send("second")
    until(lambda: (status := run.status())["state"] == "resting" and status["steps"] == 3)
    sandbox.advance(4 * 86400)
    assert run.result(WAIT_TIMEOUT) == "first"


def test_a_history_of_an_earlier_release_sends_calls_as_they_are_awaited(
    coord: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def produce() -> None:
        jobs = Queue(coord, "jobs")
        made_first = jobs.put.remote("awaited last")
        await asyncio.gather(jobs.put.remote("awaited first"))
        await made_first
        do("end")

    with monkeypatch.context() as patch:
        patch.setattr(history, "HistoryRules", lambda generation, is_strict: HistoryRules(generation, is_strict=False))
        crash(run := Flow(coord, "run", produce), "end")
    run.result(WAIT_TIMEOUT)
    assert contents(Queue(coord, "jobs")) == ["awaited first", "awaited last"]
