"""Workflows in a sandbox: its threads execute started runs, and its clock ends their waits."""

import asyncio
import threading
from datetime import UTC, datetime
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Flows
from rayraft.testing import Sandbox
from rayraft.testing import sandbox as sandbox_module
from rayraft.workflows.engine import suspension
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.coordination.support import WAIT_TIMEOUT, Thread
from tests.support import until

DAY = 86400


@pytest.fixture
def coord(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.Coordinator)


@pytest.fixture
def kv(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.KeyValue)


@rayraft.step
def count(kv: Any) -> int:
    return kv.increment("count")


def daily(kv: Any, days: int = 3) -> int:
    for _ in range(days):
        rayraft.sleep(days=1)
        last = count(kv)
    return last


async def daily_async(kv: Any) -> int:
    await rayraft.sleep.remote(days=1)
    await count.remote(kv)
    await asyncio.sleep(DAY)
    await count.remote(kv)
    await rayraft.sleep.remote(days=1)
    return await count.remote(kv)


def started_child(coord: Any, kv: Any) -> int:
    Flow(coord, "child", daily, kv, 2).start().result()
    return daily(kv, 1)


def inline_child(coord: Any, kv: Any) -> int:
    Flow(coord, "child", daily, kv, 2).result()
    return daily(kv, 1)


@pytest.mark.long
@pytest.mark.parametrize("is_started", [True, False], ids=["started", "in a thread"])
@pytest.mark.parametrize("function", [daily, daily_async, started_child, inline_child])
def test_advancing_the_sandbox_clock_completes_consecutive_sleeps(
    sandbox: Sandbox, coord: Any, kv: Any, function: Any, is_started: bool
) -> None:
    run = Flow(coord, "run", function, *([coord] if "child" in function.__name__ else []), kv)
    waiter = Thread((run.start() if is_started else run).result)
    until(lambda: run.status()["state"] != "not begun")
    sandbox.advance(days=2, hours=12)
    assert kv.get("count") == 2
    sandbox.restart()
    sandbox.advance(hours=12)
    assert run.status()["state"] == "done"
    assert (waiter.result(), kv.get("count")) == (3, 3)


def approval(kv: Any) -> str:
    try:
        answer = rayraft.receive(timeout=7 * DAY)
    except TimeoutError:
        return "expired"
    daily(kv, 1)
    return answer


@pytest.mark.parametrize("suspend_after", [0.0, 1e9], ids=["suspended", "in its thread"])
def test_receive_gets_a_message_or_times_out_by_the_sandbox_clock(
    sandbox: Sandbox, coord: Any, kv: Any, suspend_after: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", suspend_after)
    answered, ignored = (Flow(coord, name, approval, kv).start() for name in "ab")
    sandbox.advance(days=6)
    answered.send("yes")
    sandbox.advance(days=1)
    assert Flows(coord).counts() == {"done": 2}
    assert (answered.result(), ignored.result()) == ("yes", "expired")


@rayraft.step(retries=2, interval_seconds=3600, backoff_rate=1)
def flaky(kv: Any) -> int:
    if (attempt := kv.increment("count")) < 3:
        raise ConnectionError
    return attempt


@pytest.mark.parametrize("function", [lambda kv: flaky(kv), lambda kv: flaky.remote(kv).result()], ids=["", "remote"])
def test_advancing_the_sandbox_clock_ends_a_step_retry_backoff(
    sandbox: Sandbox, coord: Any, kv: Any, function: Any
) -> None:
    run = Flow(coord, "run", function, kv).start()
    sandbox.advance(hours=1)
    assert kv.get("count") == 2
    sandbox.advance(hours=1)
    assert run.result(WAIT_TIMEOUT) == 3


def test_run_delays_and_timeouts_follow_the_sandbox_clock(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    sandbox.advance(days=100)
    late = Flow(coord, "late", daily, kv, 1).start(datetime.fromtimestamp(sandbox.now() + DAY, UTC))
    slow = Flow(coord, "slow", rayraft.receive).options(timeout=DAY).start()
    sandbox.advance(days=2)
    assert late.result(WAIT_TIMEOUT) == 1
    with pytest.raises(rayraft.FlowTimeout):
        slow.result(WAIT_TIMEOUT)
    assert Flows(coord).forget(state="cancelled", older_than=3600) == 1


def test_a_schedule_starts_a_run_at_each_tick(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    pytest.importorskip("cronsim")
    sandbox.advance(DAY * 1.5 - sandbox.now() % DAY)  # to noon
    rayraft.Schedule(coord, "nightly", "@daily", lambda tick, kv: count(kv), kv).start()
    sandbox.advance(days=3)
    assert kv.get("count") == 3


def test_sandbox_clock_can_advance_while_a_workflow_step_is_blocked(
    sandbox: Sandbox, coord: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox_module, "RUNNING_STEP_WAIT_SECONDS", 0.05)
    entered, released = threading.Event(), threading.Event()
    block = rayraft.step(lambda: (entered.set(), released.wait(WAIT_TIMEOUT))[1])
    waiter = Thread(Flow(coord, "run", lambda: block()).result)
    assert entered.wait(WAIT_TIMEOUT)
    sandbox.advance(days=1)
    released.set()
    assert waiter.result()


def test_sandbox_runs_remote_steps_in_process_even_when_a_ray_cluster_is_available(
    coord: Any, kv: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workflow_runtime.backend, "has_cluster", lambda: True)
    monkeypatch.setattr(workflow_runtime.backend, "launch_step", None)
    assert Flow(coord, "run", lambda: count.remote(kv).result()).result() == 1


def test_closing_the_sandbox_stops_its_active_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 1e9)
    before = {*workflow_runtime.runs}
    with Sandbox() as sandbox:
        coord, kv = sandbox.start(rayraft.Coordinator), sandbox.start(rayraft.KeyValue)
        for function in (daily, daily_async, approval):
            Flow(coord, function.__name__, function, kv).start()
        sandbox.advance()
        assert len(workflow_runtime.runs - before) == 3
    until(lambda: workflow_runtime.runs <= before)
