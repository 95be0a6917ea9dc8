"""Submitting, cancelling, timing out, listing and expiring workflow runs, and their children."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import CancelledError
from datetime import timedelta
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft import Flow, Flows, receive, step
from rayraft.client.handle import Handle
from rayraft.coordination.mailbox import RELEASE_WORKER_SLOT
from rayraft.errors import BadCall
from tests.coordination.support import WAIT_TIMEOUT, Solo, Thread
from tests.support import until
from tests.workflows.support import anew, coord, do, do_async, drain, flow, kept, log, serve  # noqa: F401

__all__ = ["coord"]  # fixtures


def payment(amount: int) -> Any:
    do("ask")
    return do(amount) if receive() else 1 / 0


# --- submission -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("again", [Flow.start, Flow.result], ids=["start", "result"])
def test_resubmitting_a_started_run_keeps_its_original_arguments(coord: Handle, again: Any) -> None:
    run = Flow(coord, "pay", payment, 10).start()
    serve(coord)
    with pytest.raises(BadCall, match="exists with different arguments"):
        getattr(Flow(coord, "pay", payment, 9000), again.__name__)(0)
    run.send(True)
    drain(coord)  # without a grace period, the run may be suspended again before it has read the message
    assert run.result() == 10


def test_resubmitting_a_failed_run_with_different_arguments_is_rejected(coord: Handle) -> None:
    run = Flow(coord, "pay", payment, 10).start()
    run.send(False)
    drain(coord)
    with pytest.raises(BadCall, match="different arguments"):
        Flow(coord, "pay", payment, 9000).start()
    assert run.status()["state"] == "failed"


def test_resubmitting_a_bound_method_workflow_keeps_the_original_instance(coord: Handle) -> None:
    class Payment:
        def __init__(self, amount: int) -> None:
            self.amount = amount

        def run(self) -> int:
            return self.amount

    run = Flow(coord, "pay", Payment(10).run).start()
    with pytest.raises(BadCall, match="different arguments"):
        Flow(coord, "pay", Payment(9000).run).start()
    serve(coord)
    assert run.result() == 10


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"time_out": 1}, "did you mean timeout="),
        ({"timeout": -1}, "timeout= must be a number"),
        ({"max_attempts": 0}, "integer of at least 1"),
        ({"retries": 1, "max_attempts": 3}, "not both"),
        ({"non_retryable": "ValueError"}, "exception classes"),
        ({"backoff_rate": 0.5}, "from 1"),
    ],
)
def test_invalid_step_option_is_rejected(options: dict[str, Any], message: str) -> None:
    for use in (lambda: step(**options), lambda: do.options(**options)):
        with pytest.raises(BadCall, match=message):
            use()


# --- retries ----------------------------------------------------------------------------------------------------------


def test_failed_run_that_ran_compensation_steps_resumes_only_after_an_explicit_retry(
    coord: Handle, caplog: pytest.LogCaptureFixture
) -> None:
    stock: list[int] = []
    ship = step(lambda: stock.pop())

    def order() -> Any:
        do("charge")
        try:
            return ship()
        except IndexError:
            do("refund")
            raise

    with pytest.raises(IndexError):
        Flow(coord, "order", order).result()
    assert "ran do('refund') after its step failed" in caplog.text
    stock.append(7)
    with pytest.raises(IndexError):
        Flow(coord, "order", order).result()
    assert Flow(coord, "order").retry()
    assert Flow(coord, "order", order).result() == 7
    assert log == ["charge", "refund"]


def test_retried_run_stops_rather_than_repeat_a_compensation_step_with_new_arguments(coord: Handle) -> None:
    reasons = ["second", "first"]

    @step
    def ship() -> None:
        raise LookupError(reasons.pop())

    def order() -> None:
        try:
            ship()
        except LookupError as error:
            do(f"refund: {error}")
            raise

    with pytest.raises(LookupError):
        Flow(coord, "order", order).result()
    Flow(coord, "order").retry()
    with pytest.raises(rayraft.FlowStopped, match="already handled"):
        Flow(coord, "order", order).result()
    assert log == ["refund: first"]


@pytest.mark.parametrize("is_async", [False, True])
def test_rerun_retries_the_timed_out_wait_that_failed_the_run(coord: Handle, is_async: bool) -> None:
    limits, finish = [WAIT_TIMEOUT, 0.001], threading.Event()

    @step
    def slow() -> bool:
        return finish.wait(WAIT_TIMEOUT)

    def main() -> Any:
        try:
            return slow.remote().result(limits[-1])
        finally:
            finish.set()

    async def in_a_loop() -> Any:
        try:
            return await asyncio.wait_for(slow.remote(), limits[-1])
        finally:
            finish.set()

    with pytest.raises((TimeoutError, asyncio.TimeoutError)):
        Flow(coord, "main", in_a_loop if is_async else main).result()
    limits.pop()
    assert Flow(coord, "main", in_a_loop if is_async else main).result() is True


@pytest.mark.parametrize("how", ["in place", "async", "remote"])
def test_step_timeout_applies_to_each_attempt(coord: Handle, how: str) -> None:
    never = threading.Event()

    def hang() -> None:
        never.wait(WAIT_TIMEOUT)

    async def hang_later() -> None:
        await asyncio.sleep(WAIT_TIMEOUT)

    slow = step(timeout=0.01, max_attempts=2, interval_seconds=0.001)(hang_later if how == "async" else hang)
    with pytest.raises(rayraft.StepTimeout, match="attempt 2 of"):
        Flow(coord, "main", lambda: slow.remote().result() if how == "remote" else slow()).result()
    never.set()


def test_a_non_retryable_error_ends_the_retries(coord: Handle) -> None:
    @step(retries=5)
    def refuse() -> None:
        raise rayraft.NonRetryableError(log.do("tried"))

    with pytest.raises(rayraft.NonRetryableError):
        Flow(coord, "main", refuse).result()
    assert log == ["tried"]


# --- cancellation and children ----------------------------------------------------------------------------------------


def member(name: str, children: int) -> Any:
    try:
        runs = [
            flow(f"{name}/{number}", member, f"{name}/{number}", children - 1).start() for number in range(children)
        ]
        do(f"{name} waits")
        return receive(), rayraft.wait(runs)
    finally:
        do(f"{name} cleans up")


def test_cancellation_cascades_and_children_clean_up_first(coord: Handle) -> None:
    run = Flow(coord, "a", member, "a", 2).start()
    drain(coord)
    log.clear()
    assert run.cancel()
    assert (run.status()["state"], run.status()["cleaning_up"]) == ("cancelled", True)
    assert not run.cancel()
    drain(coord)
    with pytest.raises(CancelledError):
        run.result()
    assert Flows(coord).counts() == {"cancelled": 5}
    assert log.index("a/0/0 cleans up") < log.index("a/0 cleans up") < log.index("a cleans up")
    assert len(log.take()) == 5

    assert run.retry()
    for name, _ in Flows(coord).list():
        Flow(coord, name).send(name)
    drain(coord)
    assert run.result()[0] == "a"
    assert not log, "no completed step is repeated"


def test_terminate_skips_the_cleanup_and_spares_detached_children(coord: Handle) -> None:
    def parent() -> None:
        flow("free", member, "free", 0).options(detached=True).start()
        member("a", 1)

    run = Flow(coord, "a", parent).start()
    drain(coord)
    log.clear()
    assert run.terminate()
    drain(coord)
    assert {name: run["state"] for name, run in Flows(coord).list()} == {
        "a": "cancelled",
        "a/0": "cancelled",
        "free": "resting",
    }
    assert not log


def test_cancelled_run_can_be_retried_or_deleted_while_cleanup_is_pending(coord: Handle) -> None:
    retried, forgotten = (Flow(coord, name, member, name, 0).start() for name in "ab")
    drain(coord)
    assert retried.cancel() and retried.retry()  # noqa: PT018
    assert forgotten.cancel() and forgotten.forget()  # noqa: PT018
    retried.send("go")
    drain(coord)
    assert retried.result() == ("go", [])


def test_cancel_runs_the_cleanup_of_a_run_suspended_before_its_first_step(coord: Handle) -> None:
    def main() -> None:
        try:
            receive()
        finally:
            do("clean up")

    run = Flow(coord, "main", main).start()
    serve(coord)
    run.cancel()
    serve(coord)
    assert log == ["clean up"]


def test_listing_runs_from_a_workflow_is_allowed_only_inside_a_step(coord: Handle) -> None:
    with pytest.raises(BadCall, match="inside a step"):
        Flow(coord, "a", lambda: Flows(coord).counts()).result()
    assert Flow(coord, "b", step(lambda: Flows(coord).counts())).result() == {"failed": 1, "working": 1}


def test_cancellation_does_not_interrupt_a_running_finally_block(coord: Handle) -> None:
    cancel = step(lambda: Flow(coord, "main").cancel())

    def main() -> None:
        try:
            cancel()
        finally:
            do("released")
        do("too late")

    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    assert log == ["released"]


def test_a_cancelled_run_frees_its_slot_while_its_step_hangs(coord: Handle) -> None:
    freed = threading.Event()
    hang = step(lambda: log.do("hangs") and freed.wait(WAIT_TIMEOUT))
    works = Thread(
        lambda: (
            RELEASE_WORKER_SLOT.set(freed.set),
            Flow(coord, "other", lambda: None).result(),
            freed.clear(),
            Flow(coord, "main", lambda: (hang(), do("next"))).result(),
        )
    )
    until(lambda: log)
    assert not freed.is_set()
    Flow(coord, "main").cancel()
    with pytest.raises(CancelledError):
        works.result()
    assert freed.is_set()


def test_waiting_for_a_cancelled_run_raises_if_its_cleanup_takes_too_long(
    group: Solo, coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.workflows.flow.CANCEL_CLEANUP_WAIT_SECONDS", 0.01)
    run = Flow(coord, "a", member, "a", 0).start()
    serve(coord)
    waits = Thread(run.result)
    until(lambda: group.do(lambda: group.object._places["flow/runs"].asking))
    run.cancel()
    for result in (waits.result, run.result):
        with pytest.raises(CancelledError, match="has not finished cleaning up"):
            result()


def test_worker_that_has_lost_its_run_cannot_start_a_child(coord: Handle) -> None:
    code = cloudpickle.dumps((len, ("abc",), {}))
    assert coord.begin_run("child", code, time.time(), 0.0, "", [b"", False, 0.0, "m/1/a#1+"]) == "stale"
    assert not Flows(coord).counts()


def test_retrying_a_parent_retries_the_child_that_failed_it(coord: Handle) -> None:
    run = Flow(coord, "parent", lambda: flow("child", payment, 10).start().result()).start()
    serve(coord)
    Flow(coord, "child").send(False)
    drain(coord)
    with pytest.raises(ZeroDivisionError):
        run.result()
    assert run.retry()
    assert Flow(coord, "child").status()["state"] == "waiting"


def test_a_run_times_out_while_it_is_suspended(group: Solo, coord: Handle) -> None:
    group.stop_clock()
    run = Flow(coord, "a", member, "a", 0).options(timeout=timedelta(hours=1)).start()
    serve(coord)
    group.pass_time(3601)
    serve(coord)
    with pytest.raises(rayraft.FlowTimeout):
        run.result()
    assert log == ["a waits", "a cleans up"]


def test_an_asyncio_timeout_expires_while_the_run_is_suspended(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> Any:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(receive.remote(), 3600)
        return await do_async("no answer")

    run = Flow(coord, "main", main).start()
    serve(coord)
    assert run.status()["until"] == pytest.approx(time.time() + 3600, abs=600)
    clock = time.time
    monkeypatch.setattr("time.time", lambda: clock() + 3601)
    serve(coord)
    assert run.result() == "no answer"


def test_continue_as_new_keeps_unread_messages_and_clears_the_history(coord: Handle) -> None:
    def add(total: int) -> int:
        if (number := receive()) is not None:
            rayraft.continue_as_new(total + do(number))
        return total

    run = Flow(coord, "sum", add, 0).start()
    for number in range(5):
        run.send(number)
    drain(coord)
    assert run.status()["steps"] == 0
    Flow(coord, "sum", add, 0).start().send(None)
    drain(coord)
    assert run.result() == 10


# --- listing and retention --------------------------------------------------------------------------------------------


def test_runs_are_listed_in_pages_and_deleted_in_bulk(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.workflows.flows.PAGE_SIZE", 2)
    for number in (4, 0, 3, 1, 2, 5):
        with contextlib.suppress(ZeroDivisionError):
            Flow(coord, f"job/{number}", lambda number: 1 / (do(number) % 3), number).result()
    Flow(coord, "other", payment, 1).start()
    runs = Flows(coord)
    assert [name for name, _ in runs.list("job/", state="done")] == ["job/1", "job/2", "job/4", "job/5"]
    assert [name for name, _ in runs.list(after="job/2", limit=3)] == ["job/3", "job/4", "job/5"]
    assert runs.forget(older_than=timedelta(days=1)) == 0
    assert runs.forget("job/") == 4
    assert runs.forget(state=["failed", "cancelled"]) == 2
    assert runs.counts() == {"waiting": 1}
    with pytest.raises(BadCall, match="done, failed, cancelled"):
        runs.forget(state="waiting")


def test_retention_period_deletes_finished_runs_unless_their_parent_is_still_running(
    group: Solo, coord: Handle
) -> None:
    group.stop_clock()
    runs = Flows(coord)
    Flow(coord, "old", len, "x").result()
    runs.set_retention(timedelta(hours=1))
    parent = Flow(
        coord, "parent", lambda: (child := flow("child", len, "abc").start(), receive(), child.result())[2]
    ).start()
    drain(coord)
    group.pass_time(3601)
    until(lambda: [name for name, _ in runs.list()] == ["child", "parent"])
    parent.send("go")
    drain(coord)
    assert (parent.result(), runs.retention()) == (3, 3600)
    group.pass_time(3601)
    until(lambda: not runs.counts())


def test_wait_reads_finished_runs_in_batches(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = [Flow(coord, f"run/{number}", do, number).start() for number in range(40)]
    for _ in range(39):
        serve(coord)
    awaited, future = [], Flow._future

    def finish(run: Flow) -> Any:
        awaited.append(run.name)
        serve(coord)
        return future(run)

    monkeypatch.setattr(Flow, "_future", finish)
    assert rayraft.wait(runs[::-1]) == [*range(40)][::-1]
    assert awaited == ["run/39"]


def test_waiting_on_several_runs_raises_the_first_runs_error_without_waiting_for_the_rest(coord: Handle) -> None:
    runs = [Flow(coord, "bad", int, "x").start(), Flow(coord, "later", do, 1).start(delay=3600)]
    serve(coord)
    with pytest.raises(ValueError, match="invalid literal"):
        rayraft.wait(runs)


def test_a_rewind_discards_messages_if_asked_to(coord: Handle) -> None:
    def parse() -> int:
        do("ask")
        return int(rayraft.receive())

    run = Flow(coord, "parse", parse).start()
    run.send("one")
    drain(coord)
    assert run.retry(step=1, discard_messages=True)
    run.send("1")
    drain(coord)
    assert run.result() == 1
