"""How the locks of a parent order the retries and cleanups of its children."""

# ruff: noqa: F811
from concurrent.futures import CancelledError

import pytest

import rayraft
from rayraft import Flow, Flows, Lock, Queue, Semaphore
from rayraft.client.handle import Handle
from rayraft.workflows.engine.execution import current_branch
from tests.support import until
from tests.workflows.effects.test_flow_holdings import fragile, own
from tests.workflows.support import Thread, anew, coord, crash, do, drain, flow, kept, log  # noqa: F401


def locked(*call: object) -> None:
    with Lock(own(), "a"), Lock(own(), "b"):
        flow("child", *call).start().result()


def failing() -> None:
    fragile("child")


def listening() -> None:
    rayraft.receive()
    do("child")


def delegating() -> None:
    flow("grandchild", listening).start().result()


@pytest.mark.parametrize("contended", ["a", "b"])
def test_failed_child_resumes_only_once_its_parent_has_its_locks_again(coord: Handle, contended: str) -> None:
    log.crash = "fragile"
    run = Flow(coord, "r", locked, failing).start()
    drain(coord)
    log.crash = None
    with Lock(coord, contended):
        run.retry()
        drain(coord)
        assert (log, Flow(coord, "child").status()["waits_for"]) == ([], ["the retry of its parent 'r'"])
    drain(coord)
    assert (log, run.status()["state"]) == (["child"], "done")


@pytest.mark.parametrize("is_nested", [False, True])
def test_cancelled_child_resumes_only_once_its_parent_has_its_locks_again(coord: Handle, is_nested: bool) -> None:
    run = Flow(coord, "r", locked, delegating if is_nested else listening).start()
    drain(coord)
    run.cancel()
    drain(coord)
    with Lock(coord, "a"):
        run.retry()
        Flow(coord, "grandchild" if is_nested else "child").send(None)
        drain(coord)
        assert log == []
    drain(coord)
    assert (log, run.status()["state"]) == (["child"], "done")


def cleans_up_under(name: str, permits: int = 1) -> None:
    try:
        rayraft.receive()
    finally:
        with Semaphore(own(), name, permits):
            do(f"cleanup under {name}")


def holds_while_cleaning_up() -> None:
    with Semaphore(own(), "b", 1):
        cleans_up_under("a")


def starts(*calls: tuple[object, ...]) -> None:
    for number, call in enumerate(calls):
        flow(f"{current_branch().run.name}/{number}", *call).start()
    rayraft.receive()


def holds(*calls: tuple[object, ...], permits: int = 1) -> None:
    with Semaphore(own(), "a", permits):
        try:
            starts(*calls)
        finally:
            do("parent")


def cancel_and_finish(coord: Handle, run: Flow) -> None:
    run.cancel()
    Thread(lambda: drain(coord))
    until(lambda: not any(status["cleaning_up"] for _, status in Flows(coord).list()))
    assert not any(status["error"] for _, status in Flows(coord).list())


@pytest.mark.parametrize(
    ("calls", "cleanups"),
    [
        ([(cleans_up_under, "a")], "a"),
        ([(starts, (cleans_up_under, "a"))], "a"),
        ([(holds_while_cleaning_up,), (cleans_up_under, "b")], "ab"),
    ],
    ids=["child", "grandchild", "through a sibling"],
)
def test_cleanup_that_needs_an_ancestors_lock_follows_the_ancestors(coord: Handle, calls: list, cleanups: str) -> None:
    run = Flow(coord, "r", holds, *calls).start()
    drain(coord)
    cancel_and_finish(coord, run)
    assert log == ["parent", *(f"cleanup under {each}" for each in cleanups)]


def test_parent_waits_for_a_cleanup_that_another_holder_delays(coord: Handle) -> None:
    run = Flow(coord, "r", holds, (cleans_up_under, "a", 2), permits=2).start()
    drain(coord)
    with (semaphore := Semaphore(coord, "a", 2)):
        run.cancel()
        serving = Thread(lambda: drain(coord))
        until(semaphore.waiting)
        assert coord.cancelled_children("r") == ["r/0"]
    until(lambda: not serving.is_alive())
    assert log == ["cleanup under a", "parent"]


def test_parent_releases_its_lock_to_a_cleanup_that_it_executes_itself(coord: Handle) -> None:
    def child() -> None:
        try:
            do("begun")
            do("crash")
        finally:
            with Lock(own(), "a"):
                do("cleanup")

    def parent() -> None:
        with Lock(own(), "a"):
            flow("child", child).result()

    def resume() -> None:
        with pytest.raises(CancelledError):
            run.result()

    crash(run := Flow(coord, "r", parent), "crash")
    run.cancel()
    Thread(resume)
    until(lambda: not any(status["cleaning_up"] for _, status in Flows(coord).list()))
    assert log == ["begun", "cleanup"]


def removes_job() -> None:
    Queue(own(), "q").get()
    fragile("x")


def test_retention_returns_removed_jobs(coord: Handle) -> None:
    Queue(coord, "q").put(1)
    log.crash = "fragile"
    Flow(coord, "r", removes_job).start()
    drain(coord)
    Flows(coord).set_retention(1)
    until(lambda: not [*Flows(coord).list()])
    assert Queue(coord, "q").get_nowait() == 1
