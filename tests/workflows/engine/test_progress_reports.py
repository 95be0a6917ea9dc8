"""The attempts of retried steps reach the coordinator before their run is released."""

import pytest

import rayraft
from rayraft.machine.coordination.runs import RUNS
from rayraft.workflows.engine import runtime, suspension, worker
from tests.coordination.support import Processes, Solo


@rayraft.step(retries=2)
def succeed_on(attempt: int) -> None:
    if rayraft.this_step().attempt < attempt:
        raise OSError("too early")


@pytest.mark.parametrize(("last", "state", "attempts"), [(9, "failed", [2, 3]), (1, "resting", [2])])
def test_step_attempts_are_reported_before_a_run_fails_or_is_suspended(
    processes: Processes, group: Solo, monkeypatch: pytest.MonkeyPatch, last: int, state: str, attempts: list[int]
) -> None:
    monkeypatch.setattr(runtime.workflow_runtime.backend, "ensure_workers", lambda *_: "")
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
    _, coord = processes.new()
    run = rayraft.Flow(coord, "run", lambda: (succeed_on(2), succeed_on(last), rayraft.receive())).start()
    taken = worker.take_run_from_shared_pool(coord, 30)
    assert taken is not None
    worker.execute_run(taken)
    assert run.status()["state"] == state
    reported = group.do(lambda: group.object._places[RUNS].runs["run"].attempts)
    assert [each[1] for each in reported.values()] == attempts
