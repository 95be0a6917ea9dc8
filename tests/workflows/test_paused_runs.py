"""A copy of a coordinator executes none of the runs that it inherits until they are resumed."""

import pickle
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Flows
from rayraft.cli.flows import RunRow, recent_runs
from rayraft.client.handle import Method
from rayraft.client.waiting import Timeouts
from rayraft.coordination import mailbox
from rayraft.machine.code import classes
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.paused_runs import COUNT_PAUSED_RUNS, PAUSE_RUNS, RESUME_RUNS, describe_pause
from rayraft.testing import Sandbox
from rayraft.workflows import flow
from tests.coordination.support import WAIT_TIMEOUT
from tests.machine.support import ask, run
from tests.releases.support import StoredGroup, samples
from tests.support import until

DAY = 86400


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as found:
        yield found


@pytest.fixture
def coord(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.Coordinator)


@pytest.fixture
def kv(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.KeyValue)


def pause(coord: Any) -> None:
    """Do what ends the log of a copy, and start a new worker, because the old one counts as the original's."""
    Method(coord, PAUSE_RUNS, is_command=True)()
    coord._group.run_host._dispatcher_thread = None
    coord._group.run_host.ensure_workers(coord)


def paused(coord: Any) -> list[str]:
    return [name for name, status in Flows(coord).list() if "paused" in status]


def suspended(started: Flow) -> Flow:
    until(lambda: started.status()["state"] == "resting")
    return started


@rayraft.step
def charge(kv: Any) -> int:
    return kv.increment("charges")


def order(kv: Any) -> int:
    try:
        rayraft.sleep(days=1)
    finally:
        charges = charge(kv)
    return charges


def approval(kv: Any) -> Any:
    return rayraft.receive(), charge(kv)


def parent(coord: Any, kv: Any) -> Any:
    Flow(coord, "child", order, kv).start()
    return rayraft.receive()


def report(tick: Any, kv: Any) -> int:
    return charge(kv)


@pytest.mark.long
def test_paused_run_is_not_resumed_by_timers_messages_or_resubmission(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    timed = suspended(Flow(coord, "timed", order, kv).options(timeout=2 * DAY).start())
    waiting = suspended(Flow(coord, "waiting", approval, kv).start())
    pause(coord)
    waiting.send("yes")
    Flow(coord, "timed", order, kv).start()
    sandbox.advance(3 * DAY)
    assert Flow(coord, "new", sum, [1, 2]).start().result(WAIT_TIMEOUT) == 3
    assert (paused(coord), kv.get("charges")) == (["timed", "waiting"], None)

    assert waiting.retry()
    assert waiting.result(WAIT_TIMEOUT) == ("yes", 1)
    assert paused(coord) == ["timed"]
    assert (Flows(coord).resume(), Flows(coord).resume()) == (1, 0)
    assert timed.result(WAIT_TIMEOUT) == 2


def test_paused_run_reports_the_reason_in_its_error_and_status(
    coord: Any, kv: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flow, "PAUSE_CHECK_SECONDS", 0.01)
    suspended(Flow(coord, "order", order, kv).start())
    pause(coord)
    with pytest.raises(rayraft.FlowStopped, match=r"paused, because it was copied from a backup.* retry\(\)"):
        Flow(coord, "order", order, kv).result()
    row = RunRow.from_summary("order", recent_runs(coord, "", 10)["order"])
    assert (row.state, row.who) == ("paused", Flow(coord, "order").status()["paused"])


def test_waiting_for_a_run_result_keeps_the_reply_timeout_configured_on_the_handle(
    coord: Any, kv: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    reply_timeouts = list[float]()

    def recorded(timeout_s: float | None, call_s: float) -> Timeouts:
        reply_timeouts.append((limits := Timeouts(timeout_s, call_s)).reply_timeout_s)
        return limits

    monkeypatch.setattr(mailbox, "Timeouts", recorded)
    assert Flow(coord.options(timeout=25.0), "order", charge, kv).result(3600)
    assert reply_timeouts[0] == 25.0


def test_delayed_run_keeps_its_start_time_across_pause_and_resume(coord: Any, kv: Any) -> None:
    due = (delayed := Flow(coord, "delayed", report, None, kv).start(DAY)).status()["until"]
    pause(coord)
    assert delayed.retry()
    assert (delayed.status()["until"], paused(coord)) == (due, [])


@pytest.mark.long
def test_children_resume_with_their_parent(coord: Any, kv: Any) -> None:
    started = suspended(Flow(coord, "parent", parent, coord, kv).start())
    suspended(Flow(coord, "parent 2", order, kv).start())
    pause(coord)
    assert paused(coord) == ["child", "parent", "parent 2"]
    assert started.retry()
    assert paused(coord) == ["parent 2"]


def test_a_paused_run_can_be_terminated(coord: Any, kv: Any) -> None:
    started = suspended(Flow(coord, "order", order, kv).start())
    pause(coord)
    assert started.terminate()
    assert (paused(coord), Flows(coord).resume(), kv.get("charges")) == ([], 0, None)


def test_a_schedule_stays_paused_when_it_is_started_again(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    pytest.importorskip("cronsim")
    schedule = rayraft.Schedule(coord, "report", "@daily", report, kv).start()
    suspended(Flow(coord, "schedule:report"))
    pause(coord)
    sandbox.advance(2 * DAY)
    schedule.start()
    assert (paused(coord), schedule.next_run(), kv.get("charges")) == (["schedule:report"], None, None)
    assert Flows(coord).resume("schedule:") == 1
    sandbox.advance(DAY)
    until(lambda: kv.get("charges"))


def test_pausing_all_runs_revokes_worker_assignments_and_hands_out_no_more_runs() -> None:
    machine = ObjectMachine(rayraft.Coordinator)
    for name in ("taken", "queued"):
        run(machine, "begin_run", name, b"code", 0.0)
    assert run(machine, "join_run", RUNS, "m/1/a#1", "", 0.0)[0] == "taken"
    generation = run(machine, "open_pool", "pool", 0.0)
    assert run(machine, "serve_pool", RUNS, "m/1/a#2", "pool", 0.0, generation) is None
    run(machine, PAUSE_RUNS)
    coordinator: Any = machine._object
    coordinator.check()
    assert ask(machine, "answers", ["m/1/a#1", "m/1/a#2"]) == {"m/1/a#1": None, "m/1/a#2": None}
    assert run(machine, "join_run", RUNS, "m/2/b#1", "", 0.0) is None


def test_resumed_run_wakes_at_the_same_time_on_a_replica_that_has_loaded_a_snapshot() -> None:
    machine = ObjectMachine(rayraft.Coordinator)
    run(machine, "begin_run", "delayed", b"code", 1000.0, 500)
    run(machine, PAUSE_RUNS)
    assert run(machine, RESUME_RUNS, "", False, 1200.0) == 1
    live: Any = machine._object
    loaded = pickle.loads(pickle.dumps(live))
    assert loaded._places[RUNS].next_deadline == live._places[RUNS].next_deadline
    assert loaded.__getstate__() == live.__getstate__()
    live.check()


def test_pause_command_has_no_effect_on_a_non_coordinator_class() -> None:
    machine = ObjectMachine(rayraft.KeyValue)
    before = machine.digest()
    run(machine, PAUSE_RUNS)
    assert machine.digest() == before


@pytest.fixture(params=[each for each in samples() if each.id.endswith(("/runs", "/workflows"))])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ObjectMachine]:
    group = StoredGroup(request.param.unpack(tmp_path), (rayraft.Coordinator, (), {}))
    group.catch_up()
    found: Any = group.elect().machine.machine
    yield found
    group.close()
    uninstall_overlay()
    classes.load_first_working_pickle.cache_clear()


def test_runs_in_coordinator_state_from_every_release_can_be_paused_and_resumed(stored: ObjectMachine) -> None:
    def paused_runs() -> set[str]:
        return {name for name, status in ask(stored, "runs").items() if "paused" in describe_pause(status)}

    coordinator: Any = stored._object
    unfinished = {name for name in ask(stored, "runs") if ask(stored, "run", name)[1] is None}
    run(stored, PAUSE_RUNS)
    coordinator.check()
    assert paused_runs() == unfinished != set()
    assert ask(stored, COUNT_PAUSED_RUNS) == run(stored, RESUME_RUNS, "", False, time.time()) == len(unfinished)
    coordinator.check()
    assert not paused_runs()
