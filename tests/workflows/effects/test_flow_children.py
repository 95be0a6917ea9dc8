"""A parent's history owns its children: cancellation, retention, retries, rewinds and suspension."""

import asyncio
import pickle
import sys
import threading
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Flows, FlowStopped, FlowTimeout, receive, step
from rayraft.client.handle import Handle
from rayraft.errors import BadCall
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.flows import FIRST_INDEX_FIELD
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.coordination.workflows import Submission
from rayraft.workflows.engine import suspension
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.coordination.support import WAIT_TIMEOUT, Solo, Thread
from tests.support import until
from tests.workflows.support import anew, coord, do, drain, flow, kept, log, serve  # noqa: F401

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def checked(group: Solo, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(suspension, "REPLAY_STEPS_PER_SECOND", 1e9)
    yield
    group.do(group.object.check)


def states(coord: Handle) -> dict[str, str]:
    return {name: status["state"] for name, status in Flows(coord).list()}


def pass_time(group: Solo, coord: Handle, seconds: float) -> None:
    group.pass_time(seconds)
    coord.withdraw("tick#0")  # a command, which fires the timers that are due


def approval() -> Any:
    try:
        return receive()
    except asyncio.CancelledError:
        do("child cleanup")
        raise


# --- cancellation -----------------------------------------------------------------------------------------------------


def take(coord: Handle, name: str) -> str:
    """Create a run that a worker holds, and return its ticket."""
    coord.join_run(RUNS, ticket := f"m/1/a#{name}+", name, 0.0, b"code")
    return ticket


@pytest.mark.parametrize(
    ("options", "state"),
    [
        ({"is_cleanup": False}, "cancelled"),
        ({"is_cleanup": None}, "cancelled"),
        ({"is_cleanup": True}, "waiting"),
        ({"is_cleanup": False, "detached": True}, "waiting"),
    ],
)
def test_child_workflow_started_just_after_its_parent_is_cancelled_is_also_cancelled(
    coord: Handle, options: Any, state: str
) -> None:
    ticket = take(coord, "parent")
    coord.cancel_run("parent", True)
    coord.begin_run("child", b"code", 0.0, 0.0, "", [*Submission(submitter=ticket, **options)])
    assert states(coord)["child"] == state


def test_cleanup_of_a_cancelled_run_can_start_a_child(coord: Handle) -> None:
    def main() -> None:
        try:
            receive()
        finally:
            flow("refund", do, "refund").start().result()

    run = Flow(coord, "main", main).start()
    drain(coord)
    run.cancel()
    drain(coord)
    assert (log, states(coord)) == (["refund"], {"main": "cancelled", "refund": "done"})


def test_cancelling_or_retrying_a_run_reaches_its_grandchild_even_if_the_child_is_done(coord: Handle) -> None:
    def main() -> Any:
        flow("child", lambda: flow("grandchild", approval).start() and None).start().result()
        return receive()

    run = Flow(coord, "main", main).start()
    drain(coord)
    run.cancel()
    drain(coord)
    assert states(coord) == {"main": "cancelled", "child": "done", "grandchild": "cancelled"}
    run.retry()
    drain(coord)
    assert states(coord) == {"main": "resting", "child": "done", "grandchild": "resting"}


@pytest.mark.parametrize("is_remote", [False, True])
def test_cancelled_run_ends_as_done_if_its_function_returns(coord: Handle, is_remote: bool) -> None:
    cancelled = threading.Event()
    charge = step(lambda: log.do("charge") and cancelled.wait(WAIT_TIMEOUT))
    booking = Thread(Flow(coord, "main", lambda: (charge.remote() if is_remote else charge()) and "booked").result)
    until(lambda: log)
    assert Flow(coord, "main").cancel()
    cancelled.set()
    assert (booking.result(), states(coord)) == ("booked", {"main": "done"})


@pytest.mark.parametrize("cleanup", [True, False], ids=["cancel", "terminate"])
def test_cancelling_a_parent_is_linear_in_the_number_of_children(group: Solo, coord: Handle, cleanup: bool) -> None:
    def lines_executed(name: str, count: int) -> int:
        parent, lines = take(coord, name), [0]
        with coord.batch() as batch:
            for number in range(count):
                child, submission = f"{name}/{number}", [*Submission(submitter=parent)]
                if number % 2:
                    batch.begin_run(child, b"code", 0.0, 0.0, "", submission)
                else:
                    batch.join_run(RUNS, own := f"m/1/a#{child}+", child, 0.0, b"code", True, False, submission)
                    batch.read_in_run(RUNS, f"m/1/a#read-{child}", own, "~message:0", "message", b"")
                batch.join_run(RUNS, f"m/1/a#wait-{child}+", child, 0.0)

        def trace(*_: Any) -> Any:
            lines[0] += 1
            return trace

        group.do(lambda: sys.settrace(trace))
        coord.cancel_run(name, cleanup)
        group.do(lambda: sys.settrace(None))
        return lines[0]

    assert lines_executed("small", 100) * 11 > lines_executed("large", 1000) > 10_000


# --- waiting ----------------------------------------------------------------------------------------------------------


async def gather_child() -> Any:
    return (await asyncio.gather((await flow("child", approval).start.remote()).result.remote()))[0]


WAITS = {
    "started": lambda: flow("child", approval).start().result(),
    "inline": lambda: flow("child", approval).result(),
    "timeout": lambda: flow("child", approval).start().result(timeout=3600),
    "wait": lambda: rayraft.wait([flow("child", approval).start()])[0],
    "wait inline": lambda: rayraft.wait([flow("child", approval)])[0],
    "wait_first": lambda: rayraft.wait_first([flow("child", approval).start()]).result(),
    "async": gather_child,
}


@pytest.mark.parametrize("how", WAITS)
def test_a_parent_that_waits_for_a_child_is_suspended(coord: Handle, how: str) -> None:
    run = Flow(coord, "main", WAITS[how]).start()
    drain(coord)
    assert states(coord) == {"main": "resting", "child": "resting"}
    assert run.status()["waits_for"] == ["run 'child'"]
    Flow(coord, "child").send("approved")
    drain(coord)
    assert run.result(0) == "approved"


@pytest.mark.parametrize("how", WAITS)
def test_a_suspended_parent_is_cancelled_with_its_child(coord: Handle, how: str) -> None:
    run = Flow(coord, "main", WAITS[how]).start()
    drain(coord)
    run.cancel()
    drain(coord)
    assert (log, states(coord)) == (["child cleanup"], {"main": "cancelled", "child": "cancelled"})
    assert not any(status["cleaning_up"] for _, status in Flows(coord).list())


def test_as_completed_timeout_keeps_its_deadline_when_the_parent_run_is_suspended(
    coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    def main() -> Any:
        with suppress(TimeoutError):
            for each in rayraft.as_completed([flow(name, approval).start() for name in "ab"], timeout=3600):
                do(each.name)
        return "late"

    ahead, backend = [0.0], workflow_runtime.backend
    now = backend.now
    monkeypatch.setattr(backend, "now", lambda: now() + ahead[0])
    run = Flow(coord, "main", main).start()
    drain(coord)
    deadline = run.status()["until"]
    ahead[0] = 3000
    Flow(coord, "a").send(1)
    drain(coord)
    assert run.status()["until"] == pytest.approx(deadline, abs=WAIT_TIMEOUT)
    ahead[0] = 3700
    serve(coord)
    drain(coord)
    assert (run.result(0), log) == ("late", ["a"])


def test_sliding_window_of_children_records_each_result_once(coord: Handle) -> None:

    def main() -> Any:
        running, total = [], 0
        for number in range(20):
            running.append(flow(f"child/{number}", do, number).start())
            if len(running) == 8:
                running.remove(first := rayraft.wait_first(running))
                total += first.result()
        total += sum(rayraft.wait(running))
        receive()
        return total

    run = Flow(coord, "main", main).start()
    drain(coord)
    assert run.status()["steps"] == 40
    run.send(None)
    drain(coord)
    assert (run.result(0), sorted(log)) == (190, [*range(20)])


def test_waiting_on_an_old_flow_handle_does_not_revert_the_run_to_its_old_code(coord: Handle) -> None:
    old = Flow(coord, "main", lambda: receive() * 100).start()
    drain(coord)
    fixed = Flow(coord, "main", lambda: receive()).start()
    for waiter in (old, Flow(coord, "main", lambda: receive() * 7)):
        with pytest.raises(TimeoutError):
            waiter.result(0)
    fixed.send(2)
    drain(coord)
    assert old.result(0) == 2


def test_waiting_for_a_deleted_run_does_not_execute_it_again(coord: Handle) -> None:
    run = Flow(coord, "main", do, "charge").start()
    drain(coord)
    assert Flow(coord, "main").forget()
    with pytest.raises(BadCall, match="has been deleted"):
        run.result()
    assert log == ["charge"]


# --- deletion ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("detached", [False, True])
def test_a_child_is_kept_until_its_parent_is_done(
    group: Solo, coord: Handle, detached: bool, caplog: pytest.LogCaptureFixture
) -> None:
    group.stop_clock()

    def main() -> Any:
        child = flow("child", do, "charge").options(detached=detached).start()
        receive()
        return child.result()

    Flows(coord).set_retention(100)
    run = Flow(coord, "main", main).start()
    drain(coord)
    pass_time(group, coord, 150)
    assert (Flow(coord, "child").forget(), Flows(coord).forget()) == (False, 0)
    assert "'main' may still need its result" in caplog.text
    run.send(None)
    drain(coord)
    assert (run.result(0), log) == ("charge", ["charge"])
    pass_time(group, coord, 150)
    until(lambda: not states(coord))


def test_parent_workflow_can_delete_a_finished_child_and_reuse_its_name(coord: Handle) -> None:
    def main() -> Any:
        return [((child := flow("child", do, each)).result(), child.forget()) for each in (1, 2)]

    assert Flow(coord, "main", main).result() == [(1, True), (2, True)]


def test_bulk_deletion_removes_a_failed_parent_with_its_children(coord: Handle) -> None:
    with pytest.raises(ZeroDivisionError):
        Flow(coord, "main", lambda: flow("child", do, 1).result() / 0).result()
    assert Flows(coord).forget(state=["done", "failed"]) == 2


def add_message(number: int) -> int:
    return number + receive()


def test_edited_parent_raises_if_it_passes_different_arguments_to_a_suspended_child(
    coord: Handle, kept: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)

    def launch(number: int) -> Flow:
        run = Flow(coord, "main", lambda: flow("child", add_message, number).result()).start()
        drain(coord)
        return run

    launch(1)
    run = launch(2)
    Flow(coord, "child").send(10)
    drain(coord)
    with pytest.raises(BadCall, match="'child' already exists with different arguments"):
        run.result()
    assert launch(1).result() == 11


@pytest.mark.parametrize("is_started", [False, True])
def test_reusing_a_child_name_with_different_arguments_raises(coord: Handle, is_started: bool) -> None:
    Flow(coord, "child", do, 1).result()
    with pytest.raises(BadCall, match="'child' already exists with different arguments"):
        Flow(
            coord, "main", lambda: (flow("child", do, 2).start() if is_started else flow("child", do, 2)).result()
        ).result()


def test_editing_the_arguments_of_a_started_child_stops_the_replay(coord: Handle) -> None:
    def version(amount: int) -> Any:
        return lambda: (flow("child", do, amount).start().result(), receive())

    Flow(coord, "main", version(1)).start()
    drain(coord)
    (run := Flow(coord, "main", version(2)).start()).send(None)
    with suppress(FlowStopped):
        serve(coord)
    with pytest.raises(FlowStopped, match="with different arguments"):
        run.result(0)


@pytest.mark.parametrize("detached", [False, True])
def test_rewind_deletes_children_started_after_the_target_step(coord: Handle, detached: bool) -> None:
    read = step(lambda: len(log))

    def tax(amount: int) -> int:
        flow("reminder", approval).options(detached=detached).start()
        return do(amount)

    def main() -> Any:
        flow("earlier", do, "earlier").start().result()
        amount = read()
        assert flow("tax", tax, amount).options(detached=detached).start().result() > 1
        return amount

    run = Flow(coord, "main", main).start()
    drain(coord)
    with pytest.raises(BadCall, match="would skip the cleanup of 'reminder'"):
        run.retry(step=3)
    Flow(coord, "reminder").terminate()
    assert run.retry(step=3)
    assert states(coord).keys() == {"main", "earlier"}
    drain(coord)
    assert (run.result(0), log) == (2, ["earlier", 1, 2])


# --- retries ----------------------------------------------------------------------------------------------------------


def program(divisor: int, *, is_started: bool = True) -> Any:
    def call(name: str, function: Any) -> Any:
        return (flow(name, function).start() if is_started else flow(name, function)).result()

    divide = step(lambda: 6 // log.do(divisor))
    return lambda: call("child", lambda: (do("before"), call("grandchild", lambda: divide()))[1])


@pytest.mark.parametrize("is_started", [False, True], ids=["inline children", "started children"])
@pytest.mark.parametrize("on_worker", [False, True], ids=["inline parent", "started parent"])
def test_rerunning_a_failed_parent_retries_its_descendants_with_the_fixed_code(
    coord: Handle, on_worker: bool, is_started: bool
) -> None:
    def rerun(divisor: int) -> Any:
        run = Flow(coord, "main", program(divisor, is_started=is_started))
        waiting = Thread((run.start() if on_worker else run).result)
        while waiting.is_alive():
            drain(coord)
        return waiting.result()

    with pytest.raises(ZeroDivisionError):
        rerun(0)
    assert (rerun(2), log) == (3, ["before", 0, 2])


def test_replaying_a_parent_does_not_revert_its_child_to_older_code(coord: Handle) -> None:
    run = Flow(coord, "main", lambda: flow("child", lambda: receive() * 100).start().result()).start()
    drain(coord)
    Flow(coord, "child", lambda: receive() / receive()).start().send(6)
    Flow(coord, "child").send(2)
    drain(coord)
    assert run.result(0) == 3


@pytest.mark.parametrize("cause", ["timeout", "operator"])
def test_retrying_a_parent_resumes_its_cancelled_or_timed_out_child(group: Solo, coord: Handle, cause: str) -> None:
    group.stop_clock()
    run = Flow(coord, "main", lambda: flow("child", approval).options(timeout=100).start().result()).start()
    drain(coord)
    pass_time(group, coord, 150) if cause == "timeout" else Flow(coord, "child").cancel()
    drain(coord)
    with pytest.raises(FlowTimeout if cause == "timeout" else CancelledError):
        run.result(0)
    assert run.retry()
    Flow(coord, "child").send(42)
    drain(coord)
    assert run.result(0) == 42


def test_child_indexes_are_rebuilt_when_loading_an_older_snapshot(group: Solo, coord: Handle) -> None:
    parent = take(coord, "parent")
    coord.record_step(parent, ":1", "step()", b"", True, b"data")
    coord.begin_run("child", b"code", 0.0, 0.0, "", [*Submission(submitter=parent)])
    coord.join_run(RUNS, "m/1/a#wait", "child", 0.0)
    coord.read_in_run(RUNS, "m/1/a#read", parent, "~message:0", "message", b"")
    state = pickle.loads(group.do(lambda: pickle.dumps(group.object.__getstate__())))
    runs = next(
        each for each in state["_places"][RUNS] if isinstance(each, dict) and "child" in each and "parent" in each
    )
    runs.update({name: run[:FIRST_INDEX_FIELD] for name, run in runs.items()})
    (loaded := Coordinator.__new__(Coordinator)).__setstate__(state)
    loaded.check()
    assert loaded._places[RUNS].needed_by("child") == "parent"


# --- operators' recoveries --------------------------------------------------------------------------------------------


def booking(label: str) -> Any:
    """Return a version of a workflow whose first step has this label."""
    source = f"def book():\n do({label!r})\n try: return receive()\n finally: do('release')"
    exec(source, namespace := {"__name__": "bookings", "do": do, "receive": receive})
    return namespace["book"]


def deploy_mismatch(coord: Handle) -> Flow:
    run = Flow(coord, "book", booking("book")).start()
    drain(coord)
    assert Flows(coord).upgrade(booking("edited"), "book") == 1
    return run


@pytest.mark.parametrize(("label", "effects"), [("book", ["book"]), ("edited", ["book", "edited"])])
def test_retry_after_a_replay_mismatch_repeats_steps_only_if_the_code_still_mismatches(
    coord: Handle, label: str, effects: list[str]
) -> None:
    run = deploy_mismatch(coord)
    run.send("go")
    drain(coord)
    assert states(coord) == {"book": "failed"}
    Flows(coord).upgrade(booking(label), "book")
    assert run.retry()
    drain(coord)
    assert (run.result(), log) == ("go", [*effects, "release"])


def test_earlier_retry_does_not_suppress_a_later_replay_mismatch(coord: Handle) -> None:
    run = Flow(coord, "book", booking("book")).start()
    drain(coord)
    for label in ("edited", "book", "edited"):
        Flows(coord).upgrade(booking(label), "book")
        if not run.retry():
            run.terminate()  # makes the suspended run replay
            run.retry()
        drain(coord)
    assert (states(coord), log) == ({"book": "failed"}, ["book"])


def test_cancelling_again_reruns_a_cleanup_that_failed_on_a_replay_mismatch(coord: Handle) -> None:
    run = deploy_mismatch(coord)
    assert run.cancel()
    drain(coord)
    with pytest.raises(CancelledError, match="cleanup failed"):
        run.result()
    Flows(coord).upgrade(booking("book"), "book")
    assert run.cancel()
    drain(coord)
    assert (states(coord), log, run.cancel()) == ({"book": "cancelled"}, ["book", "release"], False)


@step
def refund() -> None:
    if "fixed" not in log:
        raise OSError("the bank is down")
    log.append("refund")


def test_cancel_retries_the_failed_step_of_a_cleanup(coord: Handle) -> None:
    def order() -> None:
        try:
            receive()
        except asyncio.CancelledError:
            do("release")
            refund()
            raise
        do("ship")

    run = Flow(coord, "order", order).start()
    drain(coord)
    run.cancel()
    drain(coord)
    with pytest.raises(CancelledError, match="cleanup failed"):
        run.result()
    log.append("fixed")
    assert run.cancel()
    drain(coord)
    assert (log, run.status()["error"], run.cancel()) == (["release", "fixed", "refund"], "", False)


def releasing() -> Any:
    try:
        return receive()
    finally:
        do("release")


def delegating() -> Any:
    return flow("grandchild", approval).start().result()


@pytest.mark.parametrize(("child", "resumes"), [(approval, False), (delegating, False), (releasing, True)])
def test_rerunning_a_parent_resumes_a_timed_out_child_that_ran_no_compensation_steps(
    group: Solo, coord: Handle, child: Any, resumes: bool
) -> None:
    group.stop_clock()

    def parent() -> Any:
        return flow("child", child).options(timeout=60).start().result()

    Flow(coord, "parent", parent).start()
    drain(coord)
    pass_time(group, coord, 61)
    drain(coord)
    run = Flow(coord, "parent", parent).start()
    drain(coord)
    assert states(coord)["child"] == ("resting" if resumes else "cancelled")
    assert run.retry() is not resumes
    drain(coord)
    assert states(coord)["child"] == "resting"
