"""`Sandbox.advance` waits for events that are in transit between threads, however slow those threads are."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import rayraft
from rayraft import Flow
from rayraft.testing import Sandbox
from rayraft.testing import sandbox as sandbox_module
from rayraft.testing.workers import LocalWorkers
from rayraft.workflows import flow, waits
from rayraft.workflows.effects.inbox import Inbox
from rayraft.workflows.engine import suspension, worker
from rayraft.workflows.engine.cancellation import Cancellation
from rayraft.workflows.engine.event_loop import ReplayLoop
from tests.coordination.support import WAIT_TIMEOUT, Thread
from tests.support import until

STALL_POLLS = 2 * sandbox_module.IDLE_POLLS + 2  # enough to be taken for idleness


class IdleCheckStalls:
    """Holds up threads for a number of the sandbox's idle checks."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._patch, self._polls, self.is_enabled = patch, 0, True
        self.before(LocalWorkers, "poll", self._count_poll)

    def _count_poll(self) -> None:
        self._polls += 1

    def before(self, owner: object, name: str, action: Callable[[], object]) -> None:
        original = getattr(owner, name)
        self._patch.setattr(owner, name, lambda *args, **kwargs: (action(), original(*args, **kwargs))[1])

    def stall(self) -> None:
        last_poll = self._polls + STALL_POLLS
        until(lambda: self._polls >= last_poll or not self.is_enabled)


@pytest.fixture
def stalls(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> Iterator[IdleCheckStalls]:
    """Depends on the sandbox, so that stalled threads are released before it closes."""
    monkeypatch.setattr(sandbox_module, "RUNNING_STEP_WAIT_SECONDS", WAIT_TIMEOUT)
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 1e9)
    yield (made := IdleCheckStalls(monkeypatch))
    made.is_enabled = False


@pytest.fixture
def coord(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.Coordinator)


def wait_a_day() -> None:
    rayraft.sleep(days=1)


@pytest.mark.parametrize("timeout", [None, 7 * 86400])
def test_clock_waits_for_a_message_in_transit(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls, timeout: Any
) -> None:
    run = Flow(coord, "run", lambda: (rayraft.receive(timeout), wait_a_day())).start()
    sandbox.advance()
    stalls.before(Inbox, "_assign_message", stalls.stall)
    run.send("yes")
    sandbox.advance(days=1)
    assert run.status()["state"] == "done"


def test_clock_waits_for_a_cancellation_in_transit(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cleans_up() -> None:
        try:
            rayraft.receive()
        finally:
            wait_a_day()

    run, request = Flow(coord, "run", cleans_up).start(), Cancellation.request
    sandbox.advance()
    monkeypatch.setattr(Cancellation, "request", lambda *args: Thread(lambda: (stalls.stall(), request(*args))))
    run.cancel()
    sandbox.advance(days=1)
    assert (run.status()["state"], run.status()["cleaning_up"]) == ("cancelled", False)


def test_clock_waits_for_a_parent_to_resume_its_suspended_child(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
    run = Flow(coord, "run", lambda: Flow(coord, "child", lambda: (wait_a_day(), wait_a_day())).result()).start()
    until(lambda: run.status()["state"] == "resting")
    stalls.before(flow, "acquire_run", stalls.stall)
    sandbox.advance(days=2)
    assert run.status()["state"] == "done"


def test_clock_waits_for_an_event_loop_that_also_has_a_timer(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls
) -> None:
    async def with_deadline() -> None:
        await asyncio.wait_for(rayraft.step(len).remote("abc"), 3600)
        await rayraft.sleep.remote(days=1)

    stalls.before(ReplayLoop, "_deliver_next_entry", stalls.stall)
    run = Flow(coord, "run", with_deadline).start()
    sandbox.advance(days=1)
    assert run.status()["state"] == "done"


def test_clock_waits_for_a_function_in_an_executor_thread(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls
) -> None:
    async def with_deadline() -> float:
        return await asyncio.wait_for(asyncio.to_thread(lambda: (stalls.stall(), sandbox.now())[1]), 3600)

    run, deadline = Flow(coord, "run", with_deadline), sandbox.now() + 3600
    waiter = Thread(run.result)  # a started run would get a copy of ``stalls``
    until(lambda: run.status()["state"] != "not begun")
    sandbox.advance(days=1)
    assert waiter.result() < deadline


def test_blocked_step_does_not_make_the_clock_overtake_other_runs(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    entered, released = threading.Event(), threading.Event()
    block = rayraft.step(lambda: (entered.set(), released.wait(2 * WAIT_TIMEOUT))[1])
    run = Flow(coord, "run", lambda: (wait_a_day(), wait_a_day())).start()
    sandbox.advance()
    blocked = Thread(Flow(coord, "blocked", lambda: block()).result)
    assert entered.wait(WAIT_TIMEOUT)
    monkeypatch.setattr(sandbox_module, "RUNNING_STEP_WAIT_SECONDS", 0.0)
    stalls.before(LocalWorkers, "poll", lambda: setattr(sandbox_module, "RUNNING_STEP_WAIT_SECONDS", WAIT_TIMEOUT))
    stalls.before(waits, "_recorded_deadline", stalls.stall)
    sandbox.advance(days=2)
    assert run.status()["state"] == "done"
    released.set()
    assert blocked.result()


def test_request_in_transit_during_a_jump_does_not_delay_suspended_runs(
    sandbox: Sandbox, coord: Any, stalls: IdleCheckStalls
) -> None:
    run = Flow(coord, "run", len, "abc").start(2 * 86400)
    sandbox.advance()
    is_sending, has_jumped = threading.Event(), threading.Event()
    stalls.before(worker, "request", lambda: (is_sending.set(), has_jumped.wait(WAIT_TIMEOUT)))
    waiter = Thread(run.result)
    assert is_sending.wait(WAIT_TIMEOUT)
    sandbox.advance(days=1)
    has_jumped.set()
    until(lambda: coord._group.node.workflows().asking)
    sandbox.advance(days=1)
    assert run.status()["state"] == "done"
    assert waiter.result() == 3


def test_advance_waits_for_a_cleanup_that_needs_the_lock_of_its_parent() -> None:
    def child(coord: rayraft.Handle) -> None:
        try:
            rayraft.receive()
        finally:
            with rayraft.Lock(coord, "lock"):
                rayraft.Queue(coord, "cleaned").put("child")

    def parent(coord: rayraft.Handle) -> None:
        with rayraft.Lock(coord, "lock"):
            rayraft.Flow(coord, "child", child, coord).start().result()

    with Sandbox() as sandbox:
        coord = sandbox.start(rayraft.Coordinator)
        run = rayraft.Flow(coord, "parent", parent, coord).start()
        sandbox.advance(hours=1)
        run.cancel()
        sandbox.advance(hours=1)
        assert rayraft.Queue(coord, "cleaned").qsize() == 1
