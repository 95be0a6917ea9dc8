"""Every task cleans up, even if a replay delivers the run's cancellation to the tasks in another order."""

import asyncio
import contextvars
from concurrent.futures import CancelledError

import pytest

import rayraft
from rayraft.workflows.engine.cancellation import Cancellation
from rayraft.workflows.engine.execution import current_branch
from tests.coordination.support import Processes
from tests.lab.simulation.support import edit_method
from tests.support import until
from tests.workflows.support import anew, crash, do, do_async, flow, kept, log  # noqa: F401

pytestmark = pytest.mark.usefixtures("kept")


def cancel_this_run() -> None:
    """Let a cancellation arrive between two calls. This is not a step, so it leaves no entry to replay."""
    run = current_branch().run
    contextvars.Context().run(run.coordinator.cancel_run, run.name, True)
    until(lambda: run.cancellation.reason)


async def sell() -> None:
    try:
        await do_async("reserve")  # the replay is cancelled here, so "release" takes the position of "charge"
        cancel_this_run()
        do("charge")  # the first execution is cancelled here
    except asyncio.CancelledError:
        do("release")
        raise


async def listen() -> None:
    try:
        await flow("courier").result.remote()  # it has no entry, so the replay cancels this task first
    except asyncio.CancelledError:
        do("hang up")
        raise


async def order() -> None:
    await asyncio.gather(sell(), listen(), return_exceptions=True)


def effects_after_a_crash(processes: Processes) -> list[str]:
    _, coord = processes.new()
    rayraft.Flow(coord, "courier", int).start()  # no worker takes it
    run = rayraft.Flow(coord, "order", order)
    crash(run, before="release")
    assert log.take() == ["reserve"]
    with pytest.raises(CancelledError):
        run.result()
    return log.take()


def test_recorded_cancellation_does_not_interrupt_the_cleanup_at_its_position(processes: Processes) -> None:
    assert effects_after_a_crash(processes) == ["hang up", "release"]


def test_cleanup_is_skipped_with_the_bug_planted(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    edit_method(monkeypatch, Cancellation, "occurs_at", "entry.seq < self._latest_seq", "False")
    assert effects_after_a_crash(processes) == ["hang up"]
