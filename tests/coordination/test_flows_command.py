"""`rayraft flows`: runs of functions, as people see them and deal with them."""

from __future__ import annotations

import json
from contextlib import nullcontext
from typing import Any

import pytest
from typer.testing import CliRunner, Result

import rayraft
from rayraft.cli import app
from rayraft.coordination.replay import worker
from tests.coordination.support import Processes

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
    monkeypatch.setattr("rayraft.cli.flows.ray_session", lambda *_, **__: nullcontext())
    monkeypatch.setattr("rayraft.cli.flows.connect", lambda _: handle)
    failing[:] = [True]
    return handle


def flows(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["flows", *arguments], env={"COLUMNS": "150"})


def test_a_run_that_failed_is_shown_and_goes_on(coord: rayraft.Handle) -> None:
    assert flows("list", "coord").output == "coord has no runs\n"
    run = rayraft.Flow(coord, "nightly/1", nightly, "monday")
    with pytest.raises(OSError, match="red"):
        run.result()
    shown = flows("list", "coord", "night").output
    for part in ("nightly/1", "failed", "at publish('monday')", "OSError: [red] is no colour"):
        assert part in shown
    done = flows("steps", "coord", "nightly/1").output.splitlines()
    assert [line.split("  ")[-1].strip() for line in done] == ["load('monday')", "raised an exception"]

    failing.clear()
    assert flows("retry", "coord", "nightly/1").output == "nightly/1 will resume when a client requests its result\n"
    assert json.loads(flows("list", "coord", "--json").output)["nightly/1"]["state"] == "left"
    assert run.result() == "published monday"
    assert "done" in flows("list", "coord").output
    assert "its history was discarded" in flows("steps", "coord", "nightly/1").output


def test_a_run_goes_back_to_a_step(coord: rayraft.Handle) -> None:
    with pytest.raises(OSError, match="red"):
        rayraft.Flow(coord, "nightly/1", nightly, "monday").result()
    assert flows("retry", "coord", "nightly/1", "--step", "1").exit_code == 0
    assert "no completed steps" in flows("steps", "coord", "nightly/1").output


def test_a_run_gets_a_message_or_is_cancelled(coord: rayraft.Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.coordination.replay.runtime.workflow_runtime.backend.ensure_workers", lambda *_: "")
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
def test_an_unknown_run_is_said(coord: rayraft.Handle, order: str) -> None:
    assert flows(order, "coord", "nobody").exit_code == 2


def test_a_list_says_what_it_leaves_out_and_shows_failures(coord: rayraft.Handle) -> None:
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
