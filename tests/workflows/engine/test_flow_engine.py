"""What starts inside a run: after a cancellation, during a replay, and when the history is full."""

import asyncio
import contextlib
import threading
from concurrent.futures import CancelledError
from typing import Any

import pytest

import rayraft
from rayraft import Flow, FlowStopped, step
from rayraft.client.handle import Handle
from rayraft.workflows.engine import execution
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.coordination.support import WAIT_TIMEOUT
from tests.support import until
from tests.workflows.support import anew, call, coord, crash, do, do_async, flow, kept, log, serve  # noqa: F401

# ruff: noqa: F811


def executing_run() -> execution.RunExecution:
    (run,) = (each for each in [*workflow_runtime.runs] if each.name == "main" and not each.is_over)
    return run


def cancel_now() -> None:
    """Cancel the executing run, and return once its worker knows."""
    run = executing_run()
    run.coordinator.cancel_run("main", True)
    until(lambda: run.cancellation.reason)
    log.do("cancelled")


cancel = step(cancel_now)


def after_cancellation() -> list[Any]:
    return log[log.index("cancelled") + 1 :]


# --- cancellation -----------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("is_shielded", [False, True], ids=["", "shielded"])
@pytest.mark.parametrize("how", ["async", "sync", "thread", "remote"])
def test_busy_async_tasks_start_only_cleanup_steps_after_cancellation(
    coord: Handle, how: str, is_shielded: bool
) -> None:
    async def lane(number: int) -> None:
        try:
            for turn in range(100):
                if (number, turn) == (0, 2):
                    cancel()
                await call(how, "work")
        finally:
            await do_async(f"lane {number} cleans up")

    async def main() -> None:
        lanes = asyncio.gather(*map(lane, range(4)), return_exceptions=True)
        try:
            await (asyncio.shield(lanes) if is_shielded else lanes)
        except asyncio.CancelledError:
            if is_shielded:
                await lanes
            await do_async("refund")
            raise

    crash(Flow(coord, "main", main), before="refund")
    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    late = after_cancellation()
    assert late.count("work") <= (0 if how == "sync" else 3), "only the steps in flight"
    assert sorted(each for each in late if each != "work") == [*(f"lane {n} cleans up" for n in range(4)), "refund"]


def test_workflow_is_cancelled_even_while_its_tasks_loop_on_short_sleeps(coord: Handle) -> None:
    async def poll() -> None:
        while True:
            await asyncio.sleep(1e-6)

    async def main() -> None:
        pollers = asyncio.gather(*(poll() for _ in range(30)))
        await asyncio.sleep(0.001)
        cancel()
        await pollers

    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()


@pytest.mark.parametrize("how", ["sync", "async", "remote"])
def test_a_step_is_not_retried_after_a_cancellation(coord: Handle, how: str) -> None:
    def fail() -> None:
        log.do("attempt")
        cancel_now()
        raise OSError

    async def fail_async() -> None:
        fail()

    failing = step(fail_async if how == "async" else fail, retries=2)
    with pytest.raises(CancelledError):
        Flow(coord, "main", lambda: failing.remote().result() if how == "remote" else failing()).result()
    until(lambda: "cancelled" in log)  # the run does not wait for a cancelled remote step's thread
    assert log == ["attempt", "cancelled"]


@pytest.mark.parametrize("returns", [False, True])
def test_cancelled_run_starts_a_queued_remote_step_only_if_its_function_returns_normally(
    coord: Handle, returns: bool
) -> None:
    submitted = threading.Event()

    def main() -> None:
        first = step(lambda: cancel_now() if submitted.wait(WAIT_TIMEOUT) else None).remote()
        second = step(lambda _: log.do("second")).remote(first)
        submitted.set()
        run = executing_run()
        until(lambda: first.key in run.history.entries and run.cancellation.reason)
        if not returns:
            second.result()

    with contextlib.nullcontext() if returns else pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    assert after_cancellation() == ["second"] * returns


def test_async_task_in_a_cancelled_run_cannot_send_a_message_to_another_run(coord: Handle) -> None:
    async def task() -> None:
        cancel()
        await flow("sink").send.remote("late")
        log.do("sent")

    async def main() -> None:
        try:
            await asyncio.gather(task(), return_exceptions=True)
        except asyncio.CancelledError:
            do("refund")
            raise

    Flow(coord, "sink", rayraft.receive).start()
    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    assert after_cancellation() == ["refund"]


def test_an_async_finally_block_that_begins_after_a_cancellation_finishes(coord: Handle) -> None:
    async def main() -> None:
        try:
            cancel()
        finally:
            await do_async("unlock")
            await do_async("close")
        await do_async("too late")

    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    assert after_cancellation() == ["unlock", "close"]


def test_step_that_swallows_cancelled_error_does_not_stop_the_cancellation(coord: Handle) -> None:
    @step
    async def charge() -> None:
        cancel_now()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()

    async def main() -> None:
        try:
            await charge()
        except asyncio.CancelledError:
            await do_async("refund")
            raise

    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    assert after_cancellation() == ["refund"]


# --- timers and attempts ----------------------------------------------------------------------------------------------


def test_fast_forwarding_a_workflow_sleep_does_not_time_out_a_running_step(
    coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    expired = threading.Event()

    @step(timeout=WAIT_TIMEOUT)
    async def upload() -> str:
        log.do("uploading")
        while not expired.is_set():
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.001)
        return "uploaded"

    async def reply() -> None:
        await asyncio.sleep(10 * WAIT_TIMEOUT)
        expired.set()

    async def main() -> Any:
        return await asyncio.gather(upload(), reply())

    # The deadline is nearly over, as after a suspension.
    monkeypatch.setattr(execution.RunExecution, "deadline_for", lambda run, *_: run.backend.now() + 0.01)
    assert Flow(coord, "main", main).result() == ["uploaded", None]


def test_attempt_counts_are_recorded_only_for_retried_steps(coord: Handle) -> None:
    def main() -> Any:
        do("plain")
        step(lambda: 1 / (rayraft.this_step().attempt - 1), retries=1)()
        return [each[1:] for each in executing_run().steps.attempts.values()]

    assert Flow(coord, "main", main).result() == [(2, "ZeroDivisionError: division by zero", None)]


# --- the history limit ------------------------------------------------------------------------------------------------


def test_run_over_the_history_size_limit_stops_until_its_code_calls_continue_as_new(
    coord: Handle, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(execution, "HISTORY_WARNING_BYTES", 15_000)
    monkeypatch.setattr(execution, "HISTORY_LIMIT_BYTES", 45_000)
    large = step(lambda number: log.do(number) and bytes(10_000))

    def main(first: int, continues: bool) -> str:
        for number in range(first, 9):
            if continues and number == first + 5:
                rayraft.continue_as_new(number, continues)
            large(number)
        return "done"

    for _ in range(2):
        with pytest.raises(FlowStopped, match=r"grown to .* the limit is .*continue_as_new.*spill_dir"):
            Flow(coord, "main", main, 1, False).result()
        assert log == [1, 2, 3, 4, 5]
    assert caplog.text.count("has grown to") == 1
    assert Flow(coord, "main").retry()
    assert Flow(coord, "main", main, 1, True).result() == "done"
    assert log == [*range(1, 9)]
