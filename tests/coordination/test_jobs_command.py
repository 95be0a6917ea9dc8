"""`rayraft jobs`: what has failed, as people see it and deal with it."""

import json
from contextlib import nullcontext
from typing import Any

import pytest
from typer.testing import CliRunner, Result

import rayraft
from rayraft.cli import app
from rayraft.client.client import wait_for_pending_commands
from tests.coordination.support import Processes, Solo


@pytest.fixture
def queue(group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch) -> rayraft.Queue:
    _, handle = processes.new()
    monkeypatch.setattr("rayraft.ray.session.ray_session", lambda *_, **__: nullcontext())
    monkeypatch.setattr("rayraft.cli.connection.connect", lambda *_, **__: handle)
    return rayraft.Queue(handle, "mail", attempts=1)


def jobs(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["jobs", *arguments], env={"COLUMNS": "150"})


def fail(tasks: Any) -> None:
    with pytest.raises(OSError, match=r"\[red\]"), tasks.take():
        raise OSError("[red] is no colour")
    wait_for_pending_commands("the test")  # the failure is sent in the background, and a query could overtake it


def test_failed_jobs_can_be_listed_retried_and_cancelled(queue: rayraft.Queue) -> None:
    assert "coord has no failed jobs" in jobs("failed", "coord").output
    queue.put("first", id="order 17")
    queue.put("second")
    fail(queue)
    fail(queue)
    shown = jobs("failed", "coord").output
    for part in ("queue/mail", "order 17", "never", "OSError: [red] is no colour"):
        assert part in shown
    [told, _] = json.loads(jobs("failed", "coord", "queue/mail", "--json").output)["queue/mail"]
    assert (told["id"], told["value"], told["failures"], told["rests"]) == ("order 17", "first", 1, None)
    assert jobs("failed", "coord", "queue/other").output.startswith("queue/other has no failed jobs")

    assert jobs("retry", "coord", "queue/mail", "order 17").output == "queue/mail: 1 requeued\n"
    assert jobs("cancel", "coord", "queue/mail", "order 17", "2").output == "queue/mail: 2 dropped\n"
    assert queue.failed() == []
    assert queue.empty()


def test_retry_accepts_progress_item_keys_in_their_displayed_form(queue: rayraft.Queue) -> None:
    parts = rayraft.Progress(queue._coordinator, "embed", items=[("a", 1), 2], attempts=1)
    fail(parts)
    fail(parts)
    assert jobs("retry", "coord", "progress/embed", "('a', 1)", "2").exit_code == 0
    assert parts.counts() == {"todo": 2, "doing": 0, "done": 0}
    fail(parts)
    assert jobs("retry", "coord", "progress/embed").output == "progress/embed: 1 requeued\n"


@pytest.mark.parametrize("wrong", [("retry", "coord", "mail"), ("cancel", "coord", "queue/mail", "7", "nobody")])
def test_unknown_queue_or_job_exits_with_status_2(queue: rayraft.Queue, wrong: tuple[str, ...]) -> None:
    found = jobs(*wrong)
    assert found.exit_code == 2
    assert found.output == "" or "queue/" in found.output
