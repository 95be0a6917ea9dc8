"""Deleting history never deletes an input: messages return to the mailbox, and jobs to their queues."""

import asyncio
import pickle
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Flows, Queue, receive
from rayraft.client.handle import Handle
from rayraft.errors import BadCall, CommandTimeout
from rayraft.machine.coordination.runs import RUNS
from rayraft.testing import Sandbox
from rayraft.workflows import foreign_jobs
from rayraft.workflows.effects.holdings import RunHoldings
from tests.support import until
from tests.workflows.support import anew, do, kept, log  # noqa: F401


@pytest.fixture
def sandbox(kept: None) -> Iterator[Sandbox]:  # noqa: F811
    with Sandbox() as made:
        yield made


@pytest.fixture
def coord(sandbox: Sandbox) -> Handle:
    return sandbox.start(rayraft.Coordinator)


@rayraft.step
def fail_once() -> None:
    if "failed" not in log:
        log.append("failed")
        raise ValueError("broken")


def contents(jobs: Queue) -> list[Any]:
    return [jobs.get_nowait() for _ in range(jobs.qsize())]


def reads_two() -> list[Any]:
    messages = [receive(), receive()]
    fail_once()
    return messages


def failed_reader(sandbox: Sandbox, coord: Handle) -> Flow:
    run = Flow(coord, "r", reads_two).start(delay=1)
    for message in "abc":
        run.send(message)
    sandbox.advance(5)
    assert run.status()["state"] == "failed"
    return run


@pytest.mark.parametrize(("step", "discards", "read"), [(1, False, "ab"), (2, False, "ab"), (2, True, "ac")])
def test_rewind_delivers_messages_again_in_order(
    sandbox: Sandbox, coord: Handle, step: int, discards: bool, read: str
) -> None:
    run = failed_reader(sandbox, coord)
    assert run.retry(step=step, discard_messages=discards)
    assert run.result() == [*read]
    assert run.status().get("messages") == (None if discards else ["c"])


@pytest.mark.parametrize("is_bulk", [False, True])
def test_next_run_of_a_name_gets_the_messages_of_a_deleted_one(sandbox: Sandbox, coord: Handle, is_bulk: bool) -> None:
    run = failed_reader(sandbox, coord)
    assert Flows(coord).forget(state="failed") if is_bulk else run.forget()
    assert (run.status()["state"], run.status()["messages"]) == ("not begun", [*"abc"])
    assert not Flows(coord).counts()
    assert Flow(coord, "r", reads_two).result() == [*"ab"]


@pytest.mark.parametrize("how", ["one", "bulk", "afterward"])
def test_messages_are_discarded_on_request(sandbox: Sandbox, coord: Handle, how: str) -> None:
    run = failed_reader(sandbox, coord)
    if how == "afterward":
        assert run.forget()
    if how == "bulk":
        assert Flows(coord).forget(state="failed", discard_messages=True)
    else:
        assert run.forget(discard_messages=True)
    assert run.status() == {"state": "not begun"}


def test_rewind_does_not_duplicate_the_messages_within_a_family(sandbox: Sandbox, coord: Handle) -> None:
    def child() -> None:
        Flow(coord, "parent").send("from child")
        do(sorted([receive(), receive()]))
        fail_once()

    def parent() -> Any:
        started = Flow(coord, "child", child).start()
        started.send("from parent")
        message = receive()
        started.result()
        return message

    run = Flow(coord, "parent", parent).start()
    sandbox.advance(5)
    Flow(coord, "child").send("from outside")
    sandbox.advance(5)
    assert run.retry(step=1)
    assert run.result() == "from child"
    assert log.count(["from outside", "from parent"]) == 2
    assert [status["unread_messages"] for _, status in Flows(coord).list()] == [0, 0]


@pytest.mark.parametrize("step", [1, 2, 3])
def test_rewind_does_not_duplicate_a_message_to_the_run_itself(sandbox: Sandbox, coord: Handle, step: int) -> None:
    def main(is_first: bool) -> Any:
        Flow(coord, "r").send(is_first)
        if is_first:
            rayraft.continue_as_new(False)
        messages = [receive(), receive()]
        fail_once()
        return messages

    run = Flow(coord, "r", main, True).start()
    sandbox.advance(5)
    assert run.retry(step=step)
    assert (run.result(), run.status()["unread_messages"]) == ([True, False], 0)


def test_rewind_keeps_the_message_of_a_sibling_that_does_not_start_over(sandbox: Sandbox, coord: Handle) -> None:
    def sibling() -> None:
        rayraft.sleep(10)
        Flow(coord, "reader").send("once")

    def parent() -> Any:
        Flow(coord, "sibling", sibling).start()
        return Flow(coord, "reader", lambda: (receive(), fail_once())[0]).start().result()

    run = Flow(coord, "parent", parent).start()
    sandbox.advance(60)
    assert run.retry(step=2)
    sandbox.advance(60)
    assert run.status()["state"] == "done"
    assert run.result() == "once"


@pytest.mark.parametrize("sender_first", [False, True])
def test_message_within_a_family_stays_until_its_sender_is_deleted(
    sandbox: Sandbox, coord: Handle, sender_first: bool
) -> None:
    def parent() -> None:
        Flow(coord, "child", rayraft.sleep, 10).start().send("unread")

    sender, receiver = Flow(coord, "parent", parent).start(), Flow(coord, "child")
    sandbox.advance(60)
    first, second = (sender, receiver) if sender_first else (receiver, sender)
    assert first.forget()
    assert receiver.status()["messages"] == ["unread"]
    assert second.forget()
    assert receiver.status() == {"state": "not begun"}


def test_schedule_refuses_messages(coord: Handle) -> None:
    rayraft.Schedule(coord, "report", "@daily", print).start()
    schedule = Flow(coord, "schedule:report")
    for send in (lambda: schedule.send(1), Flow(coord, "r", lambda: schedule.send(1)).result):
        with pytest.raises(BadCall, match="is a schedule"):
            send()
    assert not coord.send_to_run(schedule.name, pickle.dumps(1))


@pytest.mark.parametrize("continues", [False, True])
@pytest.mark.parametrize("check", ["", "await", "result", "done", "wait", "gather", "inside"])
def test_message_of_a_task_that_was_never_checked_stays_unread(
    sandbox: Sandbox, coord: Handle, check: str, continues: bool
) -> None:
    async def listen() -> Any:
        message = await receive.remote()
        if check == "inside":
            do(message)
        return message

    async def main(is_first: bool) -> None:
        if not is_first:
            return
        task = asyncio.create_task(listen())
        if check == "wait":
            await asyncio.wait([task])
        await rayraft.sleep.remote(60)
        if check in ("await", "gather"):
            await (task if check == "await" else asyncio.gather(task))
        elif check in ("result", "done"):
            assert getattr(task, check)()
        task.cancel()
        if continues:
            rayraft.continue_as_new(False)

    run = Flow(coord, "r", main, True).start()
    run.send("hello")
    sandbox.advance(120)
    assert (run.status()["state"], run.status().get("messages")) == ("done", None if check else ["hello"])


@pytest.fixture(params=["own", "other"])
def jobs(request: pytest.FixtureRequest, sandbox: Sandbox, coord: Handle) -> Queue:
    return Queue(coord if request.param == "own" else sandbox.start(rayraft.Coordinator, name="other"), "q")


def consumes(jobs: Queue) -> list[Any]:
    with jobs.take() as job:
        values = [job.value]
    values += [do(jobs.get()), do(jobs.get())]
    receive()
    fail_once()
    return values


def consumer(sandbox: Sandbox, jobs: Queue, coord: Handle) -> Flow:
    """Start a run that gets a, b and c. Each is the only job, so they and the queued d all have the number 1."""
    run = Flow(coord, "r", consumes, jobs).start()
    for value in "abc":
        jobs.put(value)
        until(lambda: not jobs.qsize() and not jobs.taken())
    jobs.put("d")
    sandbox.advance(5)
    return run


@pytest.mark.parametrize("how", ["cancel", "terminate", "forget"])
def test_jobs_from_get_return_to_the_front_once(sandbox: Sandbox, coord: Handle, jobs: Queue, how: str) -> None:
    run = consumer(sandbox, jobs, coord)
    if how == "forget":  # which an executing run refuses
        run.send("go")
        sandbox.advance(5)
    assert getattr(run, how)()
    sandbox.advance(5)
    assert jobs.qsize() == 3
    run.forget()
    assert contents(jobs) == [*"bcd"]


@pytest.mark.parametrize("how", ["retry", "rewind", "cancel", "cancel and rewind"])
def test_resumed_run_has_each_job_once(sandbox: Sandbox, coord: Handle, jobs: Queue, how: str) -> None:
    run = consumer(sandbox, jobs, coord)
    run.send("go")
    sandbox.advance(5)
    if "cancel" in how:
        assert run.cancel()
    assert run.retry(step=1 if "rewind" in how else None)
    assert run.result() == [*"abc"]
    assert log.count("b") == (2 if "rewind" in how else 1)
    assert run.forget()
    assert contents(jobs) == ["d"]


def test_retry_stops_if_another_worker_has_got_the_returned_job(
    sandbox: Sandbox, coord: Handle, jobs: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = consumer(sandbox, jobs, coord)
    run.terminate()
    assert jobs.get() == "b"
    unclosed: list[RunHoldings] = []
    with monkeypatch.context() as patch:  # a worker may clean up long after it has reported the failure
        patch.setattr(RunHoldings, "close", lambda holdings: unclosed.append(holdings))
        run.retry()
        with pytest.raises(rayraft.FlowStopped, match="no longer holds its job"):
            run.result()
        queued = contents(jobs)
    for holdings in unclosed:
        holdings.close()
    assert queued == [*"cd"]


def test_returned_job_keeps_its_id(sandbox: Sandbox, coord: Handle) -> None:
    (jobs := Queue(coord, "q")).put({"order": {1}}, id="first")
    run = Flow(coord, "r", lambda: (jobs.get(), receive())).start()
    sandbox.advance(5)
    run.terminate()
    assert not jobs.put("again", id="first")
    with jobs.take() as job:
        assert (job.id, job.value, job.attempt) == ("first", {"order": {1}}, 2)


def failed_with_a_foreign_job(sandbox: Sandbox, coord: Handle) -> tuple[Flow, Queue]:
    (jobs := Queue(sandbox.start(rayraft.Coordinator, name="other"), "q")).put({"order": {1}}, id="first")
    run = Flow(coord, "r", lambda: (jobs.get().clear(), fail_once()))
    with pytest.raises(ValueError, match="broken"):
        run.result()
    return run, jobs


@pytest.mark.parametrize("is_applied", [False, True])
def test_job_of_another_coordinator_is_kept_until_it_is_requeued(
    sandbox: Sandbox, coord: Handle, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    run, jobs = failed_with_a_foreign_job(sandbox, coord)
    requeue = foreign_jobs._requeue

    def timing_out(*copy: Any) -> Any:
        if is_applied:
            yield from requeue(*copy)
        raise CommandTimeout("no reply", outcome_known=False)

    with monkeypatch.context() as patch:
        patch.setattr(foreign_jobs, "_requeue", timing_out)
        assert run.forget()
    assert (coord.look(RUNS)["outgoing_jobs"], jobs.qsize()) == (1, is_applied)
    assert not Flows(coord).forget()
    assert (coord.look(RUNS), jobs.qsize()) == (None, 1)
    with jobs.take() as job:
        assert (job.id, job.value, job.attempt) == ("first", {"order": {1}}, 2)


def test_job_that_a_coordinator_of_1_3_has_not_kept_is_reported(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("rayraft.workflows.effects.grants.copy_job", lambda *_: ())
    run, _ = failed_with_a_foreign_job(sandbox, sandbox.start(rayraft.Coordinator, name="old"))
    assert run.forget()
    assert "has removed jobs with get('queue/q')" in caplog.text
