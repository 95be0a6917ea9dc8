"""The runner tells a run that is stuck from one on a slow machine, and names its seed."""

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.workflows.engine import worker
from tests.workflows.differential import runner
from tests.workflows.differential.runner import MODES, harness
from tests.workflows.differential.world import WAIT_TIMEOUT

SEED = 7  # a cancelled parent that takes many executions


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Give the runner a clock that only the test advances."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(runner, "time", clock)
    return clock


def validate() -> None:
    with harness() as workflows:
        workflows.validate(SEED, MODES[:1])


def test_slow_run_passes_while_it_makes_progress(clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    execute = worker.execute_run

    def slowly(*args: Any, **kwargs: Any) -> Any:
        clock.now += WAIT_TIMEOUT / 4
        return execute(*args, **kwargs)

    monkeypatch.setattr(worker, "execute_run", slowly)
    validate()
    assert clock.now > WAIT_TIMEOUT


def test_run_that_no_worker_gets_fails(clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "take_run_from_shared_pool", lambda *_: setattr(clock, "now", WAIT_TIMEOUT))
    with pytest.raises(pytest.fail.Exception, match=f"is stuck.*'waiting'.*seed {SEED}, every point"):
        validate()


def test_execution_that_hangs_fails(clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()

    def hang(run: Any) -> None:
        clock.now = WAIT_TIMEOUT
        released.wait()
        raise SystemExit

    monkeypatch.setattr(worker, "execute_run", hang)
    try:
        with pytest.raises(pytest.fail.Exception, match=f"is stuck.*'working'.*seed {SEED}, every point"):
            validate()
    finally:
        released.set()


def test_run_that_is_executed_forever_fails(clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "MAX_EXECUTIONS", 5)
    monkeypatch.setattr(worker, "execute_run", lambda run: run.abandon())
    with pytest.raises(pytest.fail.Exception, match=f"is stuck after 6 executions.*seed {SEED}, every point"):
        validate()
