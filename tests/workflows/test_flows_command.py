"""`rayraft flows`: runs of functions, as people see them and deal with them."""

import json
import time
from concurrent.futures import CancelledError
from contextlib import nullcontext, suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

import rayraft
from rayraft.cli import app
from rayraft.cli.common import format_time
from rayraft.cli.ui.polling import _fetch_coordinator_state, cancel_run, find_runs, run_steps
from rayraft.cli.ui.server import CancelAction, RunsQuery, StepsQuery
from rayraft.errors import BadConfiguration
from rayraft.workflows.engine import runtime, worker
from rayraft.workflows.engine.execution import current_branch
from tests.coordination.support import Processes, Thread
from tests.support import until

failing = [True]


@rayraft.step
def load(what: str) -> str:
    return what


@rayraft.step
def publish(text: str) -> str:
    if failing:
        raise OSError("[red] is no colour")
    return f"published {text}"


def nightly(day: str) -> Any:
    return publish(load(day))


def approved() -> Any:
    return rayraft.receive()


@pytest.fixture
def coord(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> rayraft.Handle:
    _, handle = processes.new()
    monkeypatch.setattr("rayraft.ray.session.ray_session", lambda *_, **__: nullcontext())
    monkeypatch.setattr("rayraft.cli.connection.connect", lambda *_, **__: handle)
    monkeypatch.setattr(runtime.workflow_runtime.backend, "ensure_workers", lambda *_: "")
    monkeypatch.setattr(runtime, "LONG_STEP_SECONDS", 0.1)
    failing[:] = [True]
    return handle


def flows(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["flows", *arguments], env={"COLUMNS": "150"})


def test_failed_run_is_listed_with_its_error_and_can_be_retried(coord: rayraft.Handle) -> None:
    assert flows("list", "coord").output == "coord has no runs\n"
    run = rayraft.Flow(coord, "nightly/1", nightly, "monday")
    with pytest.raises(OSError, match="red"):
        run.result()
    shown = flows("list", "coord", "night").output
    for part in ("nightly/1", "failed", "at publish('monday')", "OSError: [red] is no colour"):
        assert part in shown
    done = flows("steps", "coord", "nightly/1").output.splitlines()
    assert [line.strip().split("  ")[2:] for line in done[:2]] == [
        ["load('monday')", "returned 'monday'"],
        ["publish('monday')", "raised OSError('[red] is no colour')"],
    ]

    failing.clear()
    assert flows("retry", "coord", "nightly/1").output == "nightly/1 will resume when a client requests its result\n"
    assert json.loads(flows("list", "coord", "--json").output)["nightly/1"]["state"] == "left"
    assert run.result() == "published monday"
    assert "done" in flows("list", "coord").output
    assert "its history was discarded" in flows("steps", "coord", "nightly/1").output


def test_retry_with_the_step_option_rewinds_the_run(coord: rayraft.Handle) -> None:
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "nightly/1", nightly, "monday").result()
    assert flows("retry", "coord", "nightly/1", "--step", "1").exit_code == 0
    assert "no completed steps" in flows("steps", "coord", "nightly/1").output


def test_cli_can_send_a_message_to_a_run_and_cancel_a_run(coord: rayraft.Handle) -> None:
    runs = [rayraft.Flow(coord, name, approved).start() for name in ("a", "b")]
    assert flows("send", "coord", "a", "yes").exit_code == 0
    taken = worker.take_run_from_shared_pool(coord, 30)
    assert taken is not None
    worker.execute_run(taken)
    assert runs[0].result() == "yes"
    assert flows("cancel", "coord", "b").output == "1 cancelled\n"
    assert runs[1].status()["state"] == "cancelled"
    again = flows("cancel", "coord", "a", "b")
    assert (again.exit_code, again.output.splitlines()[0]) == (2, "0 cancelled")


@pytest.mark.parametrize("order", ["steps", "retry", "cancel"])
def test_unknown_run_name_exits_with_status_2(coord: rayraft.Handle, order: str) -> None:
    assert flows(order, "coord", "nobody").exit_code == 2


def test_truncated_list_shows_failed_runs_and_counts_the_omitted_ones(coord: rayraft.Handle) -> None:
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "payroll", nightly, "monday").result()
    for number in range(5):
        rayraft.Flow(coord, f"job {number}", load, "x").result()
    shown = flows("list", "coord", "--limit", "3").output
    assert "payroll" in shown
    assert "3 more runs are not shown (3 done)" in shown
    assert "add --after 'job 1'" in flows("list", "coord", "--state", "done", "--limit", "2").output
    assert [*json.loads(flows("list", "coord", "--after", "job 3", "--json").output)] == ["job 4", "payroll"]
    assert flows("list", "coord", "--state", "broken").exit_code != 0
    assert flows("forget", "coord", "").output == "5 deleted\n"
    assert [*json.loads(flows("list", "coord", "--limit", "0", "--json").output)] == ["payroll"]


@pytest.mark.parametrize(("value", "old_name"), [("left", "abandoned"), ("resting", "suspended")])
def test_run_state_has_one_name_in_all_output_and_a_filter_accepts_its_old_name(
    coord: rayraft.Handle, value: str, old_name: str
) -> None:
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "left", nightly, "monday").result()
    rayraft.Flow(coord, "left").retry()
    rayraft.Flow(coord, "resting", approved).start(3600)
    rayraft.Flow(coord, "newest", load, "x").result()
    rayraft.Latch(coord, "loaded", 3).count_down()

    for name in (value, old_name):
        assert f" {value} " in flows("list", "coord", "--state", name).output
        listing = json.loads(flows("list", "coord", "--state", name, "--json").output)
        assert [status["state"] for status in listing.values()] == [value]
        assert [status["state"] for _, status in rayraft.Flows(coord).list(state=name)] == [value]
    assert f"state: {value}," in flows("steps", "coord", value).output
    assert f"1 {value}" in flows("list", "coord", "--limit", "1").output
    assert value in flows("list", "coord", "--state", "broken").output

    table = CliRunner().invoke(app, ["locks", "coord"], env={"COLUMNS": "150"}).output
    assert f"{value} 1" in table
    assert "left 2" in table, "the latch's count"
    assert json.loads(CliRunner().invoke(app, ["locks", "coord", "--json"]).output)["flow/runs"][value] == 1
    ui = _fetch_coordinator_state(coord)
    assert ui["places"]["flow/runs"][value] == 1
    assert {row["run"]: row["state"] for row in ui["runs"]}[value] == value


# --- why a run is stuck -----------------------------------------------------------------------------------------------

HOSTILE = "\x1b[2J\u202e[bold]:smile:<b>\r\n\\"
unpickled: list[str] = []


class Tripwire:
    """Notes each time that it is unpickled."""

    def __init__(self) -> None:
        self.size = 3

    def __setstate__(self, state: dict[str, Any]) -> None:
        unpickled.append("state")


@rayraft.step(retries=1, interval_seconds=600)
def charge(card: str) -> None:
    raise ConnectionError("the bank is down")


def await_run(name: str) -> Any:
    branch = current_branch()  # these tests' handles cannot be pickled
    assert branch is not None
    return rayraft.Flow(branch.run.coordinator, name).result()


def work_once(coord: rayraft.Handle) -> None:
    taken = worker.take_run_from_shared_pool(coord, 30)
    assert taken is not None
    worker.execute_run(taken)


def steps_of(run: str, *options: str) -> Any:
    return json.loads(flows("steps", "coord", run, "--json", *options).stdout)


def waits_for(run: str) -> list[str]:
    lines = flows("steps", "coord", run).output.splitlines()
    return [line.removeprefix("waits for: ") for line in lines if line.startswith("waits for: ")]


def test_steps_command_shows_step_results_and_errors_without_unpickling_them(
    coord: rayraft.Handle, tmp_path: Path
) -> None:
    @rayraft.step
    def grow(items: list[Any], fails: bool) -> Any:
        items.append(1)
        if fails:
            raise KeyError("key") from OSError("disk")
        return [items, Tripwire()]

    def main() -> None:
        rayraft.receive()
        grow([], False)
        with suppress(KeyError):
            grow([], True)
        load("x" * 100_000)
        load.options(spill_dir=str(tmp_path))("x" * 200_000)
        publish("")

    rayraft.Flow(coord, "run", main).start().send({"approved": Tripwire()})
    work_once(coord)
    unpickled.clear()
    rows = steps_of("run")
    assert [row["result"] or row["error"] for row in rows] == [
        "{'approved': Tripwire(size=3)}",
        "[<argument>, Tripwire(size=3)] (changed its arguments)",
        "KeyError('key') from OSError('disk') (changed its arguments)",
        "'" + "x" * 198 + "…",
        f"<stored in {next(tmp_path.iterdir())}>",
        "OSError('[red] is no colour')",
    ]
    assert [(row["number"], row["attempt"]) for row in rows] == [(n, 1) for n in range(1, 7)]
    assert run_steps(coord, StepsQuery("coord", '"run"'))["completed"] == rows
    assert unpickled == []


def test_the_ui_does_not_unpickle_failed_jobs(coord: rayraft.Handle) -> None:
    queue = rayraft.Queue(coord, "mail", attempts=1)
    queue.put(Tripwire())
    with pytest.raises(OSError, match="no stamp"), queue.take():
        raise OSError("no stamp")
    until(lambda: coord.failed())
    unpickled.clear()
    assert len(_fetch_coordinator_state(coord)["failed"]) == 1
    assert unpickled == []


def test_control_characters_and_markup_are_escaped_in_the_output(coord: rayraft.Handle) -> None:
    @rayraft.step
    def fail() -> None:
        raise ValueError(f"first\n{HOSTILE}last\x07")

    with pytest.raises(ValueError, match="first"):
        rayraft.Flow(coord, HOSTILE, lambda: (load(HOSTILE), fail())).result()
    for arguments in (["list", "coord"], ["steps", "coord", HOSTILE]):
        output = flows(*arguments).output
        assert output.replace("\n", "").isprintable()
        assert "\\x1b[2J" in output
        assert "\N{SMILING FACE WITH OPEN MOUTH AND SMILING EYES}" not in output


def test_a_step_that_backs_off_shows_its_attempt_and_next_retry(coord: rayraft.Handle) -> None:
    run = rayraft.Flow(coord, "run", lambda: charge("visa")).start()
    work_once(coord)
    [row] = steps_of("run", "--in-flight")
    assert (row["step"], row["attempt"], row["error"]) == ("charge('visa')", 1, "ConnectionError: the bank is down")
    assert waits_for("run") == [f"attempt 2 of charge('visa') at {format_time(row['next_retry'])}"]
    assert "backing off" in flows("steps", "coord", "run").output
    assert steps_of("run") == []
    assert cancel_run(coord, CancelAction("coord", '"run"')) == "'run' cancelled"
    work_once(coord)
    assert (run.status()["state"], waits_for("run")) == ("cancelled", [])


def test_steps_command_shows_the_child_or_timer_an_active_run_waits_for(coord: rayraft.Handle) -> None:
    due = datetime.fromtimestamp(int(time.time()) + 3600)
    parent = rayraft.Flow(coord, "parent", lambda: rayraft.Flow(coord, "child", rayraft.sleep, due).result())
    working = Thread(parent.result)
    until(lambda: waits_for("parent") == ["run 'child'"] and waits_for("child"))
    assert waits_for("child")[0].startswith(f"a timer at {due:%Y-%m-%d %H:%M}")
    parent.cancel()
    with pytest.raises(CancelledError):
        working.result()


def test_steps_command_shows_what_a_suspended_run_waits_for(
    coord: rayraft.Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.workflows.engine.suspension.SUSPEND_AFTER_SECONDS", 0.0)
    rayraft.Flow(coord, "message", approved).start()
    assert waits_for("message") == ["a worker"]
    work_once(coord)
    rayraft.Flow(coord, "parent", await_run, "message").start()
    work_once(coord)
    due = rayraft.Flow(coord, "delayed", approved).start(3600).status()["until"]
    expected = {"message": ["a message"], "parent": ["run 'message'"], "delayed": [f"a timer at {format_time(due)}"]}
    assert {name: waits_for(name) for name in expected} == expected
    states = {row["run"]: row["state"] for row in find_runs(coord, RunsQuery("coord", unfinished=True))["runs"]}
    assert states == {"message": "waiting for a message", "parent": "resting", "delayed": "resting"}

    assert cancel_run(coord, CancelAction("coord", '"message"')) == "'message' cancelled"
    assert waits_for("message") == ["its cleanup"]
    assert cancel_run(coord, CancelAction("coord", '"message"', terminate=True)) == "'message' terminated"
    for id in ('"message"', '"nobody"', "message"):
        with pytest.raises(BadConfiguration):
            cancel_run(coord, CancelAction("coord", id))


def test_cli_suggests_continue_as_new_for_a_run_with_a_large_history(
    coord: rayraft.Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "run", nightly, "x" * 5000).result()
    assert "continue_as_new" not in flows("list", "coord").output
    monkeypatch.setattr("rayraft.cli.run_report.HISTORY_WARNING_BYTES", 5000)
    assert "continue_as_new" in flows("list", "coord").stderr
    assert "continue_as_new" in flows("steps", "coord", "run").stderr
    assert "continue_as_new" in _fetch_coordinator_state(coord)["runs"][0]["warning"]


def test_steps_command_reads_a_long_run_history_in_pages(
    coord: rayraft.Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.cli.run_report.STEPS_PER_QUERY", 7)
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "run", lambda: [*map(load, map(str, range(2, 61))), publish("")]).result()
    assert [row["result"] for row in steps_of("run")] == [*(f"'{number}'" for number in range(2, 61)), None]
    for start, numbers in ((None, range(11, 61)), (0, range(1, 51)), (55, range(56, 61))):
        page = run_steps(coord, StepsQuery("coord", '"run"', start))
        assert [row["number"] for row in page["completed"]] == [*numbers]


def test_forget_command_reports_child_runs_that_it_kept_because_a_parent_needs_them(coord: rayraft.Handle) -> None:
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "parent", lambda: publish(rayraft.Flow(coord, "child", load, "x").result())).result()
    assert flows("forget", "coord", "").output.splitlines() == [
        "0 deleted",
        "1 kept for a parent that may still need the result (child): delete the parent first",
    ]
    assert flows("forget", "coord", "", "--state", "done", "--state", "failed").output == "2 deleted\n"
