"""A step's backoff and a long ``asyncio.sleep`` are durable timers."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import CancelledError
from typing import Any

import pytest

import rayraft
from rayraft import Flow
from rayraft.testing import Sandbox
from rayraft.workflows.engine import worker
from rayraft.workflows.engine.attempts import StepRetrier
from tests.coordination.support import WAIT_TIMEOUT
from tests.support import until
from tests.workflows.support import Crash, anew, crash, do, do_async, log  # noqa: F401

pytestmark = pytest.mark.long


@rayraft.step(max_attempts=3, interval_seconds=600)
def charge() -> None:
    raise ConnectionError(log.do(rayraft.this_step().attempt))


@rayraft.step(max_attempts=3, interval_seconds=600)
async def charge_async() -> None:
    charge.function()


def order(how: str) -> None:
    future = charge.remote() if how == "remote" else None
    try:
        if future is not None:
            future.result()
        elif how == "async":
            asyncio.run(pay())
        else:
            charge()
    finally:
        do("cleanup")


async def pay() -> None:
    await charge_async()


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


def suspended(sandbox: Sandbox, *call: Any) -> Flow:
    run = Flow(sandbox.start(rayraft.Coordinator), "run", *call).start()
    until(lambda: run.status()["state"] == "resting")
    return run


@pytest.mark.parametrize("how", ["inline", "remote", "async"])
def test_backoff_suspends_the_run_and_only_retry_resets_the_count(sandbox: Sandbox, how: str) -> None:
    run = suspended(sandbox, order, how)
    assert run.status()["waits_for"][0].startswith("attempt 2 of charge")
    sandbox.advance(minutes=15)
    assert log == [1, 2]
    sandbox.advance(hours=1)
    assert (run.status()["state"], log.take()) == ("failed", [1, 2, 3, "cleanup"])
    run.retry()
    sandbox.advance(hours=1)
    assert log == [2, 3, 4]  # only a step that has never started sees attempt 1


@pytest.mark.parametrize("how", ["inline", "remote", "async"])
def test_cancellation_interrupts_a_suspended_backoff(sandbox: Sandbox, how: str) -> None:
    run = suspended(sandbox, order, how)
    run.cancel()
    until(lambda: not run.status()["cleaning_up"])
    assert log == [1, "cleanup"]
    with pytest.raises(CancelledError):
        run.result(WAIT_TIMEOUT)
    run.retry()
    sandbox.advance(hours=1)
    assert log[2:] == [2, 3, 4]  # only a step that has never started sees attempt 1


def test_attempts_are_counted_across_a_crash_during_a_backoff(sandbox: Sandbox) -> None:
    def die(*_: Any) -> None:
        raise Crash

    coord = sandbox.start(rayraft.Coordinator)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StepRetrier, "_back_off", die)
        with pytest.raises(Crash):
            Flow(coord, "run", order, "inline").result()
    Flow(coord, "run", order, "inline").start()
    sandbox.advance(minutes=5)
    assert log == [1]
    sandbox.advance(hours=1)
    assert log == [1, 2, 3, "cleanup"]


def test_retries_share_one_entry_and_never_reuse_the_number_of_a_crashed_attempt(sandbox: Sandbox) -> None:
    def main() -> None:
        charge.options(max_attempts=20, interval_seconds=0)()

    coord = sandbox.start(rayraft.Coordinator)
    crash(Flow(coord, "run", main), before=10)
    assert coord.run("run", 0)[3] == 1
    with pytest.raises(ConnectionError):
        Flow(coord, "run", main).result()
    assert log == [*range(1, 10), *range(11, 22)]


def test_changes_of_failed_attempts_to_the_arguments_are_kept(sandbox: Sandbox) -> None:
    @rayraft.step(retries=2, interval_seconds=600)
    def connect(ports: list[int]) -> float:
        return 1 / ports.pop()

    run = Flow(sandbox.start(rayraft.Coordinator), "run", lambda: connect([1, 0, 0])).start()
    sandbox.advance(hours=1)
    assert run.result(WAIT_TIMEOUT) == 1


def test_run_of_an_earlier_version_stores_no_backoff(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "RECORDING", "+")
    coord = sandbox.start(rayraft.Coordinator)
    run = Flow(coord, "run", order, "async").start()
    sandbox.advance(minutes=15)
    assert (run.status()["state"], coord.run("run", 0)[3], log) == ("working", 0, [1, 2])
    sandbox.advance(hours=1)
    assert log == [1, 2, 3, "cleanup"]


def test_timeout_expires_during_a_suspended_backoff(sandbox: Sandbox) -> None:
    async def main() -> None:
        await asyncio.wait_for(charge_async(), 900)

    run = suspended(sandbox, main)
    sandbox.advance(hours=1)
    assert log == [1, 2]
    assert "TimeoutError" in run.status()["error"]


def test_long_asyncio_sleeps_suspend_and_keep_their_deadlines(sandbox: Sandbox) -> None:
    async def remind(hours: int) -> None:
        await asyncio.sleep(3600 * hours)
        do(hours)

    async def main() -> None:
        await asyncio.gather(remind(3), remind(1))

    run = suspended(sandbox, main)
    sandbox.advance(hours=2)
    assert log == [1]
    sandbox.advance(minutes=61)
    assert (run.status()["state"], log) == ("done", [1, 3])


def test_anyio_scope_that_expired_before_it_was_entered_replays(sandbox: Sandbox) -> None:
    anyio = pytest.importorskip("anyio")

    async def main() -> bool:
        with anyio.move_on_after(1000 if log else 0) as scope:  # a replay arrives with time to spare
            await do_async("late")
        do("fallback")
        await rayraft.sleep.remote(hours=1)
        return bool(scope.cancelled_caught)

    run = suspended(sandbox, main)
    sandbox.advance(hours=2)
    assert (run.result(WAIT_TIMEOUT), log) == (True, ["fallback"])


def test_replay_that_does_not_cancel_a_cancelled_step_names_it(sandbox: Sandbox) -> None:
    anyio = pytest.importorskip("anyio")

    async def main() -> None:
        with anyio.CancelScope() as scope:
            if not log:
                scope.cancel()
            await do_async("late")
        do("fallback")
        await rayraft.sleep.remote(hours=1)

    run = suspended(sandbox, main)
    sandbox.advance(hours=2)
    assert "do_async('late'), but the workflow now does not cancel it" in run.status()["error"]


def test_long_asyncio_sleep_keeps_its_deadline_across_a_crash_before_any_suspension(sandbox: Sandbox) -> None:
    async def work() -> None:
        await do_async("first")
        await do_async("second")

    async def main() -> None:
        await asyncio.gather(asyncio.sleep(3600), work())

    coord = sandbox.start(rayraft.Coordinator)
    crash(Flow(coord, "run", main), before="second")
    sandbox.advance(minutes=40)
    run = Flow(coord, "run", main).start()
    sandbox.advance(minutes=15)
    assert run.status()["state"] != "done"
    sandbox.advance(minutes=10)
    assert (run.status()["state"], log) == ("done", ["first", "second"])


def test_deadline_of_a_pending_sleep_does_not_keep_a_retry_from_reading_again(sandbox: Sandbox) -> None:
    async def main(settings: Any) -> None:
        is_enabled = settings.get("enabled")
        reminder = asyncio.create_task(asyncio.sleep(3600))
        await asyncio.sleep(0)
        reminder.cancel()
        if not is_enabled:
            raise ValueError("disabled")

    coord, settings = sandbox.start(rayraft.Coordinator), sandbox.start(rayraft.KeyValue)
    with pytest.raises(ValueError, match="disabled"):
        Flow(coord, "run", main, settings).result()
    settings.put("enabled", True)
    assert Flow(coord, "run", main, settings).result() is None
