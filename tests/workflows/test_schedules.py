"""Schedules: the coordinator's timers, and the `Scheduler` run that drives them on an earlier coordinator."""

import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

import rayraft
from rayraft import Flow, Flows, Schedule
from rayraft.client.handle import Handle, Method
from rayraft.errors import BadCall
from rayraft.machine.coordination.cron import tick_name
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.coordination.schedules import CATCH_UP_PAUSE, CATCH_UP_TICKS, HOLD, MAX_HOLD, _pickled_call
from rayraft.machine.paused_runs import PAUSE_RUNS
from rayraft.testing import Sandbox
from rayraft.workflows.cron import compile_cron
from rayraft.workflows.engine import execution, suspension, worker
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo
from tests.support import until

pytest.importorskip("cronsim")
START = 1_800_000_060  # 2027-01-15T08:01:00Z
HOUR, DAY = 3600, 86400


def report(tick: datetime, topic: str = "sales") -> str:
    return f"{topic} {tick:%H:%M%z}"


def counter(tick: datetime, left: int) -> int:
    return rayraft.continue_as_new(tick, left - 1) if left else tick.hour


class World:
    """A coordinator that has workers only while `work` runs. Its log time and the wall clock move separately."""

    def __init__(self, group: Solo, coord: Handle) -> None:
        self.group, self.coord = group, coord
        self.wall_time = START
        group.stop_clock()

    def now(self) -> float:
        return self.wall_time

    def advance(self, seconds: float, step: float = HOUR) -> None:
        """Move both clocks. Each ``step`` must cover at most one tick, or it looks like downtime."""
        for _ in range(round(seconds / min(step, seconds))):
            self.wall_time += min(step, seconds)
            self.group.pass_time(min(step, seconds))
            self.settle()

    def go_down(self, seconds: float) -> None:
        self.wall_time += seconds
        self.coord.report_clock(self.now())
        self.settle()

    def settle(self) -> None:
        """Wait until no schedule has a tick that is due."""

        def is_settled() -> bool:
            flows = self.group.object._places.get(RUNS)
            waiting = [flows.runs[name].until for name in flows.schedules if name in flows.resting]
            return all(tick is None or tick > self.now() for tick in waiting)

        def catch_up() -> bool:
            if self.group.do(is_settled):
                return True
            self.wall_time += CATCH_UP_PAUSE
            self.group.pass_time(CATCH_UP_PAUSE)
            return False

        until(catch_up)

    def work(self) -> None:
        while (run := worker.take_run_from_shared_pool(self.coord, 0.02)) or Flows(self.coord).counts().get("waiting"):
            if run:
                worker.execute_run(run)

    def ticks(self, name: str = "report") -> list[str]:
        return [run[-9:-4] for run, _ in Flows(self.coord).list(f"{name}/")]

    def results(self) -> list[Any]:
        self.work()
        return [Flow(self.coord, name).result(WAIT_TIMEOUT) for name, _ in Flows(self.coord).list("report/")]

    def start(self, cron: str = "0 * * * *", topic: str = "sales", **options: Any) -> Schedule:
        return Schedule(self.coord, "report", cron, report, topic).start(**options)

    @contextmanager
    def without_timers(self) -> Iterator[None]:
        """Create schedules as the first releases did: as a run that executes a `Scheduler`."""

        def start_scheduler(schedule: Schedule, scheduler: Any, status: dict[str, Any]) -> Iterator[Any]:
            is_update = status["state"] != "not begun"
            if is_update:
                stored = yield from schedule._stored_scheduler(scheduler)
                scheduler = replace(scheduler, created=stored.created)
            run = Flow(self.coord, schedule._run.name, scheduler).start()
            if is_update:
                assert self.coord.send_to_run(run.name, pickle.dumps(self.now()))

        with patch.object(Schedule, "_set_timer", start_scheduler):
            yield


@pytest.fixture
def world(group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch) -> World:
    world = World(group, processes.new()[1])
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(workflow_runtime.backend, "ensure_workers", lambda *_: "")
    monkeypatch.setattr(workflow_runtime.backend, "restore_workers", lambda _: None)
    monkeypatch.setattr(workflow_runtime.backend, "now", world.now)
    return world


# --- ticks ------------------------------------------------------------------------------------------------------------


def test_schedule_creates_a_run_per_tick_even_without_workers(world: World) -> None:
    schedule = world.start(timezone="Asia/Tokyo")
    assert schedule.next_run() == datetime(2027, 1, 15, 9, tzinfo=UTC)
    world.advance(3 * HOUR)
    assert Flows(world.coord).counts() == {"resting": 1, "waiting": 3}
    assert world.ticks() == ["09:00", "10:00", "11:00"]
    assert world.results() == ["sales 18:00+0900", "sales 19:00+0900", "sales 20:00+0900"]
    assert schedule.delete()
    world.advance(HOUR)
    assert (schedule.next_run(), schedule.delete(), len(world.ticks())) == (None, False, 3)


def test_scheduled_run_supports_continue_as_new_and_resubmission(world: World) -> None:
    Schedule(world.coord, "report", "0 * * * *", counter, 2).start()
    world.advance(2 * HOUR)
    tick = datetime(2027, 1, 15, 10, tzinfo=ZoneInfo("UTC"))
    Flow(world.coord, tick_name("report", int(tick.timestamp())), lambda *_: "fixed", tick, 2).start()
    assert world.results() == [9, "fixed"]


@pytest.mark.parametrize(
    ("missed", "down", "expected"),
    [
        ("all", 3 * HOUR, ["09:00", "10:00", "11:00"]),
        ("latest", 3 * HOUR, ["11:00"]),
        ("skip", 3 * HOUR + 60, []),
        ("skip", 3 * HOUR - 50, ["11:00"]),
    ],
)
def test_missed_tick_policy_applies_to_downtime_before_the_first_tick(
    world: World, missed: str, down: int, expected: list[str]
) -> None:
    world.start(missed=missed)
    world.group.restart()
    world.go_down(down)
    assert world.ticks() == expected


def test_missed_ticks_are_started_in_bounded_batches(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.start("* * * * *", missed="all")
    sizes, wake = [0], type(world.group.object._places[RUNS]).wake

    def counting_wake(flows: Any, coord: Any) -> None:
        before = len(flows.runs)
        wake(flows, coord)
        sizes.append(len(flows.runs) - before)

    monkeypatch.setattr(type(world.group.object._places[RUNS]), "wake", counting_wake)
    world.go_down(250 * 60)
    assert max(sizes) == CATCH_UP_TICKS
    assert world.ticks()[:250] == [f"{minute // 60:02}:{minute % 60:02}" for minute in range(482, 732)]


def test_schedule_skips_overlapping_ticks_and_times_out_its_runs(world: World) -> None:
    world.start(overlap="skip", timeout=1.5 * HOUR)
    world.advance(4 * HOUR, step=HOUR / 4)
    assert world.ticks() == ["09:00", "11:00"]
    assert next(Flows(world.coord).list("report/"))[1]["cancelled_by"] == "timeout"


def test_scheduled_runs_use_the_worker_pool_and_modules_of_their_schedule(world: World) -> None:
    coord, cron = world.coord, compile_cron("0 * * * *", "UTC", START)
    definition = [[*cron], b"head", b"tail", "latest", "allow", [b"", False, 0.0, "", True, "digest"]]
    arguments = "schedule:report", b"options", world.now(), "pool", definition, b"sources", []
    assert coord.set_schedule(*arguments) == "closed"
    generation = coord.open_pool("pool", world.now())
    assert coord.set_schedule(*arguments) is True
    assert not coord.close_pool("pool", generation, 0.0, True)
    assert coord.close_pool("pool", generation)
    world.advance(HOUR)
    assert coord.worker_pools()["pool"] == {"generation": 0, "runs": 2, "waiting": 1, "working": 0, "idle": 0}
    assert Schedule(coord, "report").delete()
    Flow(coord, "other", len, "").start()
    assert coord.run_modules("digest") == b"sources"


def test_schedule_keeps_firing_after_a_restart_from_a_snapshot() -> None:
    with Sandbox() as sandbox:
        coord = sandbox.start(rayraft.Coordinator)
        coord._group.should_verify_replay = True
        sandbox.advance(DAY * 1.5 - sandbox.now() % DAY)  # to noon
        Schedule(coord, "report", "@daily", report).start()
        sandbox.advance(days=1)
        sandbox.restart()
        sandbox.advance(days=1)
        assert Flows(coord).counts() == {"resting": 1, "done": 2}


# --- clocks -----------------------------------------------------------------------------------------------------------


def test_no_tick_repeats_when_the_clock_goes_back(world: World) -> None:
    world.start(missed="all")
    world.advance(2 * HOUR)
    assert (len(world.results()), Flows(world.coord).forget("report/")) == (2, 2)
    world.go_down(-2 * HOUR)
    world.start(missed="all")
    world.work()
    world.advance(3 * HOUR)
    assert world.ticks() == ["11:00"]


def test_client_with_a_fast_clock_does_not_make_schedules_fire_early(world: World) -> None:
    world.start(missed="all")
    world.coord.begin_run("other", b"code", world.now() + DAY)
    world.advance(HOUR)
    assert world.ticks() == ["09:00"]


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_schedule_delays_ticks_after_suspected_downtime_until_a_worker_reports_the_time(
    world: World, is_confirmed: bool
) -> None:
    def schedule() -> Any:
        return world.group.do(lambda: world.group.object._places[RUNS].schedules["schedule:report"])

    world.start("*/5 * * * * *")
    world.coord.open_pool("dispatcher", world.now() + HOUR)  # as `rayraft.start` does
    world.group.pass_time(5)
    until(lambda: schedule().held_since)
    assert not Flows(world.coord).counts("report/")
    if is_confirmed:
        world.go_down(HOUR + 5)
        assert world.ticks()[0].startswith("09:")
        return
    while not Flows(world.coord).counts("report/"):
        world.group.pass_time(HOLD)
    assert len(world.ticks()) >= MAX_HOLD // 5


def test_stale_clock_report_does_not_set_the_schedule_clock_back(world: World) -> None:
    world.start()
    world.coord.report_clock(world.now() - DAY)
    world.advance(HOUR)
    assert world.ticks() == ["09:00"]


def test_worker_clock_reports_correct_the_skewed_clock_of_a_schedule_creator(world: World) -> None:
    world.wall_time += DAY
    world.start()
    world.go_down(-DAY)
    world.go_down(0)
    world.advance(HOUR)
    assert world.ticks() == ["09:00"]


# --- updates ----------------------------------------------------------------------------------------------------------


def test_schedule_update_affects_only_later_ticks(world: World) -> None:
    world.start()
    world.advance(HOUR)
    world.advance(40 * 60)
    schedule = world.start("30 * * * *", "costs", missed="all")
    assert f"{schedule.next_run():%H:%M}" == "10:30"
    world.advance(HOUR)
    assert world.results() == ["sales 09:00+0000", "costs 10:30+0000"]


@pytest.mark.parametrize("cron", ["0 * * * *", "30 * * * *"])
def test_updating_a_schedule_right_after_an_outage_does_not_lose_the_missed_ticks(world: World, cron: str) -> None:
    world.start(missed="all")
    world.wall_time += 2 * HOUR
    world.start(cron, missed="all")
    world.go_down(HOUR)
    assert world.ticks() == ["09:00", "10:00", "11:00" if cron[0] == "0" else "10:30"]


@pytest.mark.parametrize("resume", ["retry", "start"])
def test_cancelled_schedule_starts_no_runs_until_it_is_retried_or_restarted(
    world: World, resume: str, caplog: pytest.LogCaptureFixture
) -> None:
    schedule, run = world.start(), Flow(world.coord, "schedule:report")
    assert run.cancel()
    world.advance(2 * HOUR)
    assert (run.status()["state"], schedule.next_run(), world.ticks()) == ("cancelled", None, [])
    assert run.retry() if resume == "retry" else schedule.start()
    world.advance(HOUR)
    assert world.ticks() == ["11:00"]
    assert ("resumes the stopped schedule" in caplog.text) == (resume == "start")


def test_cancelled_schedule_is_not_deleted_when_the_retention_period_ends(world: World) -> None:
    schedule, run = world.start(), Flow(world.coord, "schedule:report")
    Flows(world.coord).set_retention(60)
    assert Flow(world.coord, "other", len, "").result() == 0
    assert run.cancel()
    world.advance(HOUR)
    until(lambda: Flow(world.coord, "other").status()["state"] == "not begun")
    assert run.retry()
    assert schedule.next_run() is not None


@pytest.mark.parametrize("has_timers", [True, False])
def test_a_paused_schedule_stays_paused_until_resumed(world: World, has_timers: bool) -> None:
    if has_timers:
        world.start(missed="all")
    else:
        with world.without_timers():
            world.start(missed="all")
    Method(world.coord, PAUSE_RUNS, is_command=True)()
    world.go_down(HOUR)
    world.start(missed="all")
    world.advance(HOUR)
    assert (world.ticks(), "paused" in Flow(world.coord, "schedule:report").status()) == ([], True)
    assert Flows(world.coord).resume("schedule:") == 1
    assert world.ticks() == ["09:00", "10:00"]


def test_a_workflow_can_start_a_schedule(world: World) -> None:
    def deploy() -> None:
        coord = execution.current_branch().run.coordinator
        Schedule(coord, "report", "0 * * * *", report).start()
        rayraft.sleep(60)

    Flow(world.coord, "deploy", deploy).start()
    world.work()
    world.advance(HOUR)
    assert world.results() == ["sales 09:00+0000"]
    assert Flow(world.coord, "deploy").status()["state"] == "done"


@pytest.mark.parametrize(
    ("cron", "options", "message"),
    [
        ("61 * * * *", {}, "not a cron"),
        ("0 0 */31 2 MON#5", {}, "never matches"),
        ("* * * * *", {"timezone": "Mars"}, "IANA"),
        ("* * * * *", {"missed": "x"}, "skip"),
    ],
)
def test_an_invalid_schedule_is_rejected(world: World, cron: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(BadCall, match=message):
        world.start(cron, **options)
    assert not Flows(world.coord).counts()


# --- schedules of earlier releases ------------------------------------------------------------------------------------


def test_legacy_scheduler_starts_runs_and_accepts_updates(world: World) -> None:
    with world.without_timers():
        world.start(timezone="Asia/Tokyo", missed="all")
        world.go_down(HOUR)
        world.start(timezone="Asia/Tokyo", missed="all")  # before its first execution
        world.go_down(HOUR)
        assert world.results() == ["sales 18:00+0900", "sales 19:00+0900"]
        world.start("30 * * * *", "costs")
        world.work()
        world.go_down(3 * HOUR)
        assert world.results()[2:] == ["costs 12:30+0000"]


def test_legacy_scheduler_tolerates_an_existing_run_with_other_arguments(world: World) -> None:
    with world.without_timers():
        world.start(missed="all")
        Flow(world.coord, tick_name("report", START + HOUR - 60), str, "manual").start()
        world.go_down(2 * HOUR)
        assert world.results() == ["manual", "sales 10:00+0000"]


@pytest.mark.parametrize("is_behind", [False, True])
def test_converting_a_legacy_scheduler_neither_loses_nor_repeats_a_tick(world: World, is_behind: bool) -> None:
    with world.without_timers():
        world.start(missed="all")
        world.work()
        world.go_down(2 * HOUR)
        assert len(world.results()) == 2
    for name, _ in Flows(world.coord).list("report/"):  # an earlier coordinator deletes the children of a live parent
        assert world.coord.forget_run(name)
    world.wall_time += is_behind * HOUR
    world.start("30 * * * *", missed="all")
    assert Flow(world.coord, "schedule:report").status()["schedule"]
    world.go_down(HOUR)
    assert world.ticks() == (["11:00", "11:30"] if is_behind else ["10:30"])


def test_converted_legacy_scheduler_still_skips_overlapping_ticks(world: World) -> None:
    with world.without_timers():
        world.start(overlap="skip")
        world.go_down(HOUR)
        worker.execute_run(worker.take_run_from_shared_pool(world.coord, WAIT_TIMEOUT))
    world.start(overlap="skip")
    world.advance(HOUR)
    assert world.ticks() == ["09:00"]


def test_update_by_an_older_client_reverts_to_the_legacy_scheduler(world: World) -> None:
    world.start(missed="all")
    world.advance(HOUR)
    world.advance(40 * 60)
    assert (len(world.results()), Flows(world.coord).forget("report/")) == (1, 1)
    with world.without_timers():
        world.start("30 * * * *", "costs", missed="all")
    world.work()
    world.go_down(HOUR)
    assert world.results() == ["costs 10:30+0000"]
    assert "schedule" not in Flow(world.coord, "schedule:report").status()


def test_legacy_scheduler_arguments_are_a_valid_pickle() -> None:
    assert pickle.loads(_pickled_call(1.5, "résumé/1")) == ((1.5, "résumé/1"), {})
