"""Workflows that a client starts and awaits from another Python version."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft import Flow, Flows, Schedule
from rayraft.errors import BadCall, RayraftError
from rayraft.machine.pickling.portable import find_code
from rayraft.workflows import flow
from rayraft.workflows.engine import worker
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.client.other_python import BOTH_VERSIONS, no_code_is_built, outside

# These stay in their test module: its tests match its name in errors, and pickle its classes by value.
from tests.client.test_other_python import Color, Order, local_instance
from tests.coordination.support import WAIT_TIMEOUT, Solo

WORKER_THREAD = "cluster worker"


@rayraft.step
def fill(order: Order) -> Order:
    return Order(order.color, threading.current_thread().name)


def process(order: Order) -> Any:
    return fill(order)


def relay(*_: Any) -> Any:
    return rayraft.receive()


def return_code() -> Any:
    return local_instance()


class Rejected(Exception):
    def __init__(self, what: str, code: int) -> None:  # pickle cannot recreate it from its args
        super().__init__(f"{what} {code}")


def fail() -> None:
    class Declined(Exception):
        def reason(self) -> Any:
            return self.args[0]

    raise Rejected("order", 7) from Declined("no funds")


@pytest.fixture
def coord(group: Solo, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The handle of a client on another Python. A thread serves as the cluster's worker."""
    monkeypatch.setattr(workflow_runtime.backend, "ensure_workers", lambda *_: "")
    inside = group.connect()

    def serve() -> None:
        with suppress(RayraftError):
            while run := worker.take_run_from_shared_pool(inside, None):
                worker.execute_run(run)

    thread = threading.Thread(target=serve, name=WORKER_THREAD, daemon=True)
    thread.start()
    yield outside(group)
    inside.close()
    thread.join(WAIT_TIMEOUT)


@pytest.mark.parametrize("function", [process, fill])
@pytest.mark.parametrize("is_started", [True, False])
def test_importable_workflow_from_another_python_version_runs_on_the_workers(
    coord: Any, function: Callable[..., Any], is_started: bool
) -> None:
    run = Flow(coord, "order", function, Order(Color.RED))
    with no_code_is_built():
        assert (run.start() if is_started else run).result(WAIT_TIMEOUT) == Order(Color.RED, WORKER_THREAD)


def test_workflow_from_another_python_version_is_stored_as_source_not_bytecode(coord: Any, group: Solo) -> None:
    run = Flow(coord, "relay", relay).start()
    assert not find_code(coord.run("relay", sys.maxsize)[0])
    assert __name__ in run._code[0].modules.overlay().sources  # type: ignore[index]
    with pytest.raises(BadCall, match=f"the message was not sent.*{BOTH_VERSIONS}"):
        run.send(local_instance())
    run.send(Order(Color.RED))
    assert run.result(WAIT_TIMEOUT) == Order(Color.RED)


@pytest.mark.parametrize("call", [(lambda: 1,), (process, local_instance())])
def test_workflow_pickled_by_value_is_rejected_and_creates_no_run(coord: Any, call: tuple[Any, ...]) -> None:
    run = Flow(coord, "run", *call)
    for submit in (run.start, run.result):
        with pytest.raises(BadCall, match=f"the workflow .* was not sent.*{BOTH_VERSIONS}"):
            submit()
    assert not Flows(coord).counts()


def test_schedules_need_an_importable_workflow(coord: Any) -> None:
    pytest.importorskip("cronsim")
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        Schedule(coord, "yearly", "0 0 1 1 *", lambda tick: 1).start()
    assert not Flows(coord).counts()
    assert f"{Schedule(coord, 'yearly', '0 0 1 1 *', relay).start().next_run():%m-%d}" == "01-01"


def test_client_on_another_python_version_does_not_take_over_an_abandoned_run(
    group: Solo, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    inside = Flow(group.connect(), "left", interrupted)
    with pytest.raises(KeyboardInterrupt):
        inside.result()
    assert inside.status()["state"] == "left"
    monkeypatch.setattr(Flow, "_execute_here", lambda *_: pytest.fail("the client took the run"))
    run = Flow(outside(group), "left")
    with pytest.raises(TimeoutError, match="state: left"):
        run.result(0.05)
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        Flows(run._coordinator).upgrade(process)


def test_client_reads_results_and_errors(coord: Any, group: Solo) -> None:
    for function, *args in ((process, Order(Color.RED)), (return_code,), (fail,)):
        Flow(group.connect(), function.__name__, function, *args).start()
    assert Flow(coord, "process").result(WAIT_TIMEOUT) == Order(Color.RED, WORKER_THREAD)
    assert Flow(coord, "return_code").result(WAIT_TIMEOUT).norm() == 0
    with pytest.raises(Rejected, match="order 7") as raised:
        Flow(coord, "fail").result(WAIT_TIMEOUT)
    assert raised.value.__cause__.reason() == "no funds"


@pytest.mark.parametrize("starts_outside", [True, False])
def test_repeated_start_compares_arguments_by_value_across_python_versions(
    coord: Any, group: Solo, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, starts_outside: bool
) -> None:
    first, second = (coord, group.connect()) if starts_outside else (group.connect(), coord)
    with monkeypatch.context() as patch:
        patch.setattr(flow, "hash_run_arguments", lambda _: b"the hash in another version")
        Flow(first, "run", relay, Order(Color.RED, Path("/a", "b"))).start(delay=3600)
    with pytest.raises(rayraft.BadCall, match="already exists with different arguments"):
        Flow(second, "run", relay, Order(Color.RED, "other")).start(delay=3600)
    Flow(second, "run", relay, Order(Color.RED, Path("/a/b"))).start(delay=3600)
    assert not caplog.text
