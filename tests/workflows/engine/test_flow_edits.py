"""Edited code and retried runs: no new call starts while completed steps remain unreplayed."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from typing import Any

import pytest

from rayraft import Flow, FlowStopped, continue_as_new, patched, step
from rayraft.client.handle import Handle
from rayraft.errors import BadCall
from rayraft.workflows.engine import replay_gate
from tests.coordination.support import WAIT_TIMEOUT, Thread
from tests.workflows.support import (  # noqa: F401
    anew,
    call,
    coord,
    crash,
    do,
    do_async,
    drain,
    flow,
    kept,
    log,
    pay,
    serve,
)

# ruff: noqa: F811

HOW = pytest.mark.parametrize("how", ["async", "sync", "thread", "remote"])


async def adds_a_step(how: str) -> None:
    await call(how, "check")
    await pay(how)


async def polls(how: str) -> None:
    task = asyncio.create_task(wraps(how))
    while not task.done():
        await asyncio.sleep(0.001)


async def adds_a_timeout(how: str) -> None:
    await asyncio.wait([asyncio.create_task(pay(how))], timeout=1000)


async def wraps(how: str) -> None:
    await asyncio.create_task(pay(how))


async def unwraps(how: str) -> None:
    await call(how, "visa")
    await call(how, "gift")


async def reorders(how: str) -> None:
    await pay(how, ("gift", "visa"))


async def removes(how: str) -> None:
    await pay(how, ("visa",))
    await call(how, "ship")


def then_end(function: Callable[..., Any], how: str) -> Callable[[], Any]:
    async def main() -> None:
        await function(how)
        do("end")

    return main


@HOW
@pytest.mark.parametrize("edit", [adds_a_step, polls, adds_a_timeout, wraps, unwraps, reorders, removes])
def test_an_edit_stops_the_run_before_any_side_effect(coord: Handle, how: str, edit: Any) -> None:
    crash(Flow(coord, "main", then_end(pay, how)), before="end")
    log.clear()
    with pytest.raises(FlowStopped, match="but the workflow now"):
        Flow(coord, "main", then_end(edit, how)).result()
    assert not log
    Flow(coord, "main", then_end(pay, how)).result()
    assert log == ["end"]


def test_replay_continues_with_later_steps_after_a_busy_asyncio_loop_finishes(coord: Handle) -> None:
    async def ping_pong() -> None:
        queue = asyncio.Queue[int](1)

        async def produce() -> None:
            for number in range(1000):
                await queue.put(number)

        watchdog, producer = asyncio.create_task(asyncio.sleep(1000)), asyncio.create_task(produce())
        while await queue.get() < 999:
            continue
        await asyncio.gather(producer, pay("thread"))
        watchdog.cancel()

    def main() -> None:
        asyncio.run(ping_pong())
        do("after"), do("end")

    crash(Flow(coord, "main", main), before="end")
    Flow(coord, "main", main).result()
    assert sorted(log) == ["after", "end", "gift", "visa"]


def in_thread(function: Callable[[], Any]) -> Thread:
    context = contextvars.copy_context()
    return Thread(lambda: context.run(function))


def test_moving_a_completed_step_out_of_its_thread_stops_the_run_instead_of_repeating_it(
    coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_gate, "STALL_SECONDS", 0.0)
    monkeypatch.setattr(replay_gate, "MISMATCH_SECONDS", 0.01)
    crash(Flow(coord, "main", lambda: (in_thread(lambda: do("visa")).result(), do("end"))), before="end")
    with pytest.raises(FlowStopped, match="without reaching it"):
        Flow(coord, "main", lambda: do("visa")).result()
    assert log == ["visa"]


def test_remote_step_interrupted_by_a_crash_restarts_only_after_the_replay_succeeds(coord: Handle) -> None:
    crashed = threading.Event()
    started = threading.Event()

    @step
    def slow() -> Any:
        if started.is_set():
            return log.do("slow")
        started.set()
        return crashed.wait(WAIT_TIMEOUT)

    def main(last: str) -> Any:
        future = slow.remote()
        started.wait(WAIT_TIMEOUT)
        do("first"), do(last), do("end")
        return future.result()

    crash(Flow(coord, "main", main, "second"), before="end")
    crashed.set()
    with pytest.raises(FlowStopped):
        Flow(coord, "main", main, "edited").result()
    assert log == ["first", "second"]
    assert Flow(coord, "main", main, "second").result() == "slow"


@pytest.mark.long
@HOW
def test_rerun_repeats_a_failed_step_that_holds_an_asyncio_lock_other_tasks_need(coord: Handle, how: str) -> None:
    async def job(lock: asyncio.Lock, name: str) -> None:
        async with lock:
            await call(how, name)
            await asyncio.sleep(0.001)
            await call(how, "same")

    async def main() -> None:
        lock = asyncio.Lock()
        for outcome in await asyncio.gather(job(lock, "flaky"), job(lock, "b"), return_exceptions=True):
            if outcome is not None:
                raise outcome
        do("end")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(log, "do", lambda what: 1 / 0 if what == "flaky" else log.append(what))
        with pytest.raises(ZeroDivisionError):
            Flow(coord, "main", main).result()
    assert log.take() == ["b", "same"]
    crash(Flow(coord, "main", main), before="end")
    Flow(coord, "main", main).result()
    assert log == ["flaky", "same", "end"]


# --- patched ----------------------------------------------------------------------------------------------------------


def test_patch_check_returns_false_only_at_points_an_old_run_has_already_passed(coord: Handle) -> None:
    def new() -> Any:
        answers = [patched("early") and do("early"), do("a"), patched("late") and do("late"), patched("early")]
        return [*answers, do("b")]

    crash(Flow(coord, "old", lambda: (do("a"), do("b"))), before="b")
    crash(Flow(coord, "old", new), before="b")
    assert Flow(coord, "old", new).result() == [False, "a", "late", False, "b"]
    assert Flow(coord, "new", new).result() == ["early", "a", "late", True, "b"]


def test_removing_a_patch_check_from_the_workflow_code_does_not_break_replay(coord: Handle) -> None:
    async def main(is_removed: bool) -> None:
        if is_removed or patched("pay"):
            await pay("async")
        do("end")

    crash(Flow(coord, "main", main, False), before="end")
    Flow(coord, "main", main, True).result()
    assert sorted(log) == ["end", "gift", "visa"]


def test_patch_check_that_was_false_becomes_true_after_continue_as_new(coord: Handle) -> None:
    def new(*answers: bool) -> Any:
        answers += (patched("change"),)
        do("a")
        return answers if len(answers) == 2 else continue_as_new(*answers)

    crash(Flow(coord, "main", lambda: (do("a"), do("b"))), before="b")
    assert Flow(coord, "main", new).result() == (False, True)


def test_patch_check_is_true_outside_a_workflow_and_raises_in_a_step_or_without_a_name(coord: Handle) -> None:
    assert patched("change")
    with pytest.raises(BadCall, match="not in a step"):
        Flow(coord, "main", lambda: step(lambda: patched("change"))()).result()
    with pytest.raises(BadCall, match="non-empty string"):
        patched("")
