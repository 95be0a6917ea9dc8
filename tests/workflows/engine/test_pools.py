"""Worker pools: a run stays with its runtime environment, and a pool closes only when it is idle."""

import time
from typing import Any

import pytest

import rayraft
from rayraft.client.handle import Handle
from rayraft.machine.coordination.pools import CLOSED, DISPATCHER, SHARED_POOL
from rayraft.machine.coordination.runs import RUNS
from rayraft.workflows.engine import worker
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.outcomes import pack_error
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo


@pytest.fixture
def coord(processes: Processes) -> Handle:
    return processes.new()[1]


def submit(coord: Handle, run: str, pool: str, delay: float = 0.0, code: bytes = b"code") -> int:
    generation: int = coord.open_pool(pool, time.time())
    coord.begin_run(run, code, time.time(), delay, pool)
    return generation


def take(coord: Handle, ticket: str, pool: str, generation: int) -> Any:
    answer = coord.serve_pool(RUNS, ticket, pool, time.time(), generation)
    return answer and answer[0]


def pool_of(coord: Handle, run: str) -> tuple[str, bool]:
    status = rayraft.Flow(coord, run).status()
    return status["environment"], status["environment_replaced"]


def test_a_worker_gets_only_runs_of_its_pool(coord: Handle) -> None:
    live, test = submit(coord, "live", "a"), submit(coord, "test", "b")
    assert coord.join_run(RUNS, "m/1/old#1", "", time.time()) is None
    assert take(coord, "m/2/b#1", "b", test) == "test"
    assert take(coord, "m/2/b#2", "b", test) is None
    assert take(coord, "m/3/a#1", "a", live) == "live"


def test_run_from_an_older_client_goes_to_the_shared_pool_even_if_other_pools_are_open(coord: Handle) -> None:
    generation = submit(coord, "new", "a")
    take(coord, "m/1/a#1", "a", generation)
    take(coord, "m/1/a#2", "a", generation)
    assert coord.begin_run("old", b"code", time.time(), 0.0) is False
    assert coord.join_run(RUNS, "m/2/old#1", "", time.time())[0] == "old"


def test_a_pool_closes_only_when_idle(group: Solo, coord: Handle) -> None:
    group.stop_clock()
    generation = submit(coord, "run", "a")
    assert not coord.close_pool("a", generation), "a run waits"
    take(coord, "m/1/a#1", "a", generation)
    assert not coord.close_pool("a", generation), "a run is under way"
    coord.pause_run("m/1/a#1", None, True, time.time())
    assert not coord.close_pool("a", generation, 1000.0), "it was active just now"
    assert not coord.close_pool("a", generation, 0.0, True), "it has a run"
    submit(coord, "soon", "a", delay=150.0)
    group.pass_time(101)
    assert not coord.close_pool("a", generation, 100.0), "a run is due within the idle timeout"
    assert coord.close_pool("a", generation, 10.0)
    assert take(coord, "m/1/a#2", "a", generation) is False
    assert coord.begin_run("late", b"code", time.time(), 0.0, "a") == CLOSED
    assert coord.run("late") is None
    assert coord.open_pool("a", time.time()) != generation


def test_dispatcher_pool_cannot_close_until_a_cancelled_run_is_deleted(coord: Handle) -> None:
    generation, dispatcher = submit(coord, "run", "a"), coord.open_pool(DISPATCHER, time.time())
    rayraft.Flow(coord, "run").cancel()
    assert coord.close_pool("a", generation)
    assert not coord.close_pool(DISPATCHER, dispatcher, 0.0, True)
    rayraft.Flow(coord, "run").forget()
    assert coord.close_pool(DISPATCHER, dispatcher, 0.0, True)
    assert coord.look(RUNS) is None


def test_resubmitting_a_run_with_code_moves_it_to_the_new_pool_unless_it_is_executing(coord: Handle) -> None:
    submit(coord, "run", "a")
    submit(coord, "run", "b", code=b"")
    assert pool_of(coord, "run") == ("a", False)
    generation = submit(coord, "run", "b")
    assert take(coord, "m/1/b#1", "b", generation) == "run"
    submit(coord, "run", "a")
    assert pool_of(coord, "run") == ("b", False), "a worker has it"


def test_run_moved_to_a_replacement_pool_returns_when_its_original_pool_reopens(coord: Handle) -> None:
    submit(coord, "run", "a")
    coord.begin_run("old", b"code", time.time())
    coord.open_pool("b", time.time(), ["a", SHARED_POOL])
    coord.open_pool("c", time.time(), ["b"])
    assert pool_of(coord, "run") == pool_of(coord, "old") == ("c", True)
    assert coord.displaced_runs("a") == 1
    assert take(coord, "m/1/a#1", "a", coord.open_pool("a", time.time())) == "run"
    assert pool_of(coord, "run") == ("a", False)


def test_runs_that_fail_for_lack_of_workers_can_be_retried(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    restored: list[Handle] = []
    monkeypatch.setattr(workflow_runtime.backend, "restore_workers", restored.append)
    generation = submit(coord, "run", "a")
    assert coord.fail_pool("a", pack_error(rayraft.FlowStopped("no worker")), "no worker") == 1
    with pytest.raises(rayraft.FlowStopped, match="no worker"):
        rayraft.Flow(coord, "run").result()
    assert rayraft.Flow(coord, "run").retry()
    assert restored == [coord]
    assert take(coord, "m/1/a#1", "a", generation) == "run"


def test_runs_of_a_lost_environment_are_paused_until_they_are_moved_or_it_is_back(
    coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    def paused() -> list[str]:
        return [name for name, status in rayraft.Flows(coord).list() if "paused" in status]

    monkeypatch.setattr(workflow_runtime.backend, "restore_workers", lambda _: None)
    monkeypatch.setattr(workflow_runtime.backend, "ensure_workers", lambda _, modules: f"here+{modules}")
    for name in ("due", "due too", "x/1", "x/2"):
        submit(coord, name, "lost+modules", delay=0.0 if "due" in name else 1e6)
    coord.pause_pool("lost+modules")
    assert paused() == ["due", "due too", "x/1", "x/2"]

    assert rayraft.Flow(coord, "due").retry()
    assert take(coord, "m/1/a#1", "here+modules", coord.open_pool("here+modules", time.time())) == "due"
    assert rayraft.Flows(coord).resume("x/") == 2
    assert (pool_of(coord, "x/1"), rayraft.Flow(coord, "x/1").status()["state"]) == (("here+modules", False), "resting")
    assert paused() == ["due too"]

    generation = coord.open_pool("lost+modules", time.time())
    assert not paused()
    assert take(coord, "m/2/b#1", "lost+modules", generation) == "due too"


def test_a_caller_that_has_waited_for_long_learns_of_a_pause(coord: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    def acquire_run(*args: Any, max_queued_s: float | None) -> Any:
        on_queued = (lambda: None) if max_queued_s else (lambda: coord.pause_pool.remote("lost"))
        return worker.acquire_run(*args, max_queued_s=max_queued_s, on_queued=on_queued)

    monkeypatch.setattr("rayraft.workflows.flow.PAUSE_CHECK_SECONDS", 0.01)
    monkeypatch.setattr("rayraft.workflows.flow.acquire_run", acquire_run)
    submit(coord, "run", "lost")
    with pytest.raises(rayraft.FlowStopped, match="is paused"):
        rayraft.Flow(coord, "run").result(WAIT_TIMEOUT)


def test_starting_a_run_reopens_its_worker_pool_if_the_pool_has_just_closed(
    coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    generations: list[int] = []

    def ensure_workers(coordinator: Handle, modules: str) -> str:
        generations.append(coordinator.open_pool("a", time.time()))
        if len(generations) == 1:
            assert coordinator.close_pool("a", generations[0])
        return "a"

    monkeypatch.setattr(workflow_runtime.backend, "ensure_workers", ensure_workers)
    run = rayraft.Flow(coord, "run", len, "four").start()
    taken = worker.take_run_from_pool(coord, WAIT_TIMEOUT, "a", generations[-1])
    assert taken is not None
    worker.execute_run(taken)
    assert run.result() == 4
