"""What a run leaves behind is finished or reported: messages, children and their cleanup."""

from contextlib import suppress
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Flows, receive
from rayraft.cli.run_report import run_warning
from rayraft.client.handle import Handle
from rayraft.errors import BadCall
from rayraft.machine.coordination.runs import NO_STORED_CODE, RUNS
from rayraft.machine.coordination.workflows import Submission
from rayraft.testing import Sandbox
from tests.workflows.effects.test_flow_children import checked, refund, releasing, states, take  # noqa: F401
from tests.workflows.support import anew, coord, do, drain, flow, kept, log  # noqa: F401

# ruff: noqa: F811


@pytest.mark.parametrize("end", ["done", "failed", "cancel", "terminate", "forget"])
def test_unread_messages_are_reported_however_a_run_ends(
    coord: Handle, end: str, caplog: pytest.LogCaptureFixture
) -> None:
    def main() -> None:
        assert receive() != "failed"
        if end != "done":
            rayraft.sleep(hours=1)

    run = Flow(coord, "main", main).start()
    for message in (end, 1, 2):
        run.send(message)
    drain(coord)
    if end not in ("done", "failed"):
        assert getattr(run, end)()
        drain(coord)
    assert end == "forget" or run_warning(run.status()) == "it ended with 2 unread message(s)"
    assert run.status()["messages"] == (["forget", 1, 2] if end == "forget" else [1, 2])
    assert end == "terminate" or "2 unread message(s)" in caplog.text
    assert ("without its cleanup" in caplog.text) == (end == "forget")


def test_a_message_that_was_fetched_but_not_received_is_unread(coord: Handle) -> None:
    ticket = take(coord, "main")
    for number in range(2):
        coord.send_to_run("main", b"message")
        coord.read_in_run(RUNS, f"m/1/a#{number}", ticket, f"~message:{number}", "message", b"")
    coord.record_step(ticket, ":1", "receive()", b"", True, b"~message:0")
    coord.end_run(ticket, True, b"")
    assert Flow(coord, "main").status()["unread_messages"] == 1


def execute_inline(coord: Handle, parent: str, name: str, code: bytes = b"code") -> str:
    coord.join_run(RUNS, ticket := f"m/1/a#{name}+", name, 0.0, code, True, False, [*Submission(submitter=parent)])
    return ticket


@pytest.mark.parametrize("depth", [0, 1], ids=["child", "grandchild"])
@pytest.mark.parametrize("end", ["done", "failed", "suspended", "continued", "deleted"])
def test_workers_take_over_a_child_that_its_parent_no_longer_awaits(coord: Handle, end: str, depth: int) -> None:
    generation = coord.open_pool("pool", 0.0)
    coord.begin_run("main", b"code", 0.0, 0.0, "pool")
    coord.serve_pool(RUNS, parent := "m/1/a#main+", "pool", 0.0, generation)
    parent = execute_inline(coord, parent, "middle") if depth else parent
    coord.pause_run(execute_inline(coord, parent, "child"), None, True, 0.0)
    execute_inline(coord, parent, "unpicklable", NO_STORED_CODE)
    if end == "continued":
        coord.continue_run(parent, b"", [])
    elif end == "suspended":
        coord.pause_run(parent, None, True, 0.0)
    elif end == "deleted":
        coord.pause_run(parent, None, False, 0.0, False, ["child"])
        assert not Flow(coord, "child").status()["kept"]
        assert coord.forget_run("middle" if depth else "main")
    else:
        coord.end_run(parent, end == "done", b"")
    coord.send_to_run("child", b"")
    runs = coord.runs()
    assert (runs["child"]["state"], runs["child"]["environment"]) == ("waiting", "pool")
    assert not runs["unpicklable"]["kept"]


def test_a_parent_without_workers_names_the_child_that_it_abandons(
    coord: Handle, caplog: pytest.LogCaptureFixture
) -> None:
    def main() -> None:
        child = flow("child", releasing)
        while child.status()["state"] == "not begun":
            with suppress(TimeoutError):
                child.result(0.01)

    Flow(coord, "main", main).result()
    assert "ended before its child 'child'" in caplog.text


@pytest.mark.parametrize("recovery", ["cancel", "terminate"])
def test_rewind_is_refused_until_a_child_has_cleaned_up(coord: Handle, recovery: str) -> None:
    def order() -> None:
        try:
            receive()
        finally:
            refund()

    run, child = Flow(coord, "main", lambda: flow("child", order).start() and 1 / 0).start(), Flow(coord, "child")
    for advance in (lambda: drain(coord), child.cancel, lambda: drain(coord)):
        advance()
        with pytest.raises(BadCall, match="would skip the cleanup of 'child'"):
            run.retry(step=1)
    log.append("fixed")
    assert getattr(child, recovery)()
    drain(coord)
    assert run.retry(step=1)
    assert ("refund" in log) == (recovery == "cancel")


def test_a_child_cannot_be_deleted_before_its_cleanup(coord: Handle) -> None:
    run = Flow(coord, "main", lambda: flow("child", releasing).result()).start()
    drain(coord)
    run.cancel()
    assert (run.forget(), Flow(coord, "child").forget()) == (True, False)
    drain(coord)
    assert (log, Flow(coord, "child").forget()) == (["release"], True)


@pytest.mark.parametrize("how", ["retry", "rerun", "with a child"])
def test_one_retry_covers_every_child_whose_failure_the_parent_has_not_seen(coord: Handle, how: str) -> None:
    def main() -> Any:
        handled, polled, *rest = [flow(name, refund).start() for name in ("handled", "polled", *"abc")]
        flow("cancelled", releasing).start(3600).cancel()
        receive()
        with suppress(OSError):
            handled.result()
        do(polled.status()["state"])
        return [child.result() for child in rest]

    run = Flow(coord, "main", main).start()
    drain(coord)
    run.send(None)
    drain(coord)
    log.append("fixed")
    if how == "rerun":
        Flow(coord, "main", main).start()
    else:
        assert run.retry() if how == "retry" else coord.retry(RUNS, ["main", "c"])
    drain(coord)
    assert [name for name, _ in Flows(coord).list(state="done")] == [*"abc", "main"]
    assert log == ["failed", "fixed", *["refund"] * 3]


@pytest.mark.parametrize("how", ["retention", "forget"])
def test_bulk_deletion_reports_unread_messages(how: str, caplog: pytest.LogCaptureFixture) -> None:
    with Sandbox() as sandbox:
        runs = Flows(group := sandbox.start(rayraft.Coordinator))
        quiet, mailed = (Flow(group, name, int).start(delay=3600) for name in ("quiet", "mailed"))
        mailed.send("hello")
        quiet.cancel()
        mailed.cancel()
        if how == "forget":
            assert runs.forget(state="cancelled") == 2
        else:
            runs.set_retention(60)
            sandbox.advance(120)
        assert not runs.counts()
    (warning,) = (each for each in caplog.messages if "unread" in each)
    assert "'mailed'" in warning
    assert "1 unread message(s)" in warning


def test_a_run_without_messages_creates_no_inbox(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("rayraft.workflows.engine.execution.Inbox")
    assert Flow(coord, "main", lambda: do("work")).result() == "work"
