"""Runs of functions in real processes, which are killed."""

import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy
import pytest
import ray

import rayraft
from rayraft.workflows.on_ray.workers import ISOLATE_RUN_FROM_ATTEMPT, MAX_CONCURRENT_RUNS
from tests.support import until
from tests.workflows.on_ray.support import WAIT_TIMEOUT, die_until, workflow_actors

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


@pytest.fixture(scope="module")
def shared_group(start_shared: Start) -> None:
    start_shared(rayraft.Coordinator, "coord", nodes=1)


@pytest.fixture
def coord(shared_group: None) -> rayraft.Handle:
    """One group and its workers serve all tests. One test restarts it, so each gets a new handle."""
    return rayraft.connect("coord")


@rayraft.step
def where(number: int) -> tuple[int, int, int]:
    return number, os.getpid(), rayraft.this_step().attempt


@rayraft.step
def die_once() -> int:
    attempt = rayraft.this_step().attempt
    if attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return attempt


def test_workflow_survives_a_worker_crash_and_a_group_restart(coord: rayraft.Handle, start_shared: Start) -> None:
    """A schedule also lives through the restart, and runs each of its occurrences exactly once."""

    def timestamp(tick: datetime) -> float:
        return tick.timestamp()

    def main() -> Any:
        first = where(1)
        attempt = die_once()  # and the worker with it
        beside = rayraft.wait([where.remote(number) for number in range(2, 5)])
        return first, attempt, where(5), beside, rayraft.receive()

    run = rayraft.Flow(coord, "survive", main).start()
    until(lambda: run.status()["state"] == "resting", what="a run that waits for a message")
    rayraft.Schedule(coord, "tick", "* * * * * *", timestamp).start(missed="all")
    coord.cluster.shutdown()
    assert not workflow_actors()

    coord = start_shared(rayraft.Coordinator, "coord", nodes=1)
    run = rayraft.Flow(coord, "survive")
    run.send("hello")
    until(lambda: run.status()["state"] == "done", what="the end, without anybody who asks")
    first, attempt, last, beside, message = run.result()
    assert (first[0], first[2], attempt, message) == (1, 1, 2, "hello")
    assert first[1] != last[1], "another process has gone on"
    assert [number for number, *_ in beside] == [2, 3, 4]
    assert len({last[1], *(process for _, process, _ in beside)}) > 1, "Ray tasks have run beside it"
    check_no_tick_is_missed(coord)


def check_no_tick_is_missed(coord: rayraft.Handle) -> None:
    schedule = rayraft.Schedule(coord, "tick")
    upcoming = f"tick/{schedule.next_run():%Y-%m-%dT%H:%M:%SZ}"
    until(lambda: rayraft.Flow(coord, upcoming).status()["state"] != "not begun", what="the next tick")
    assert schedule.delete()
    ticks = [rayraft.Flow(coord, name).result(WAIT_TIMEOUT) for name, _ in rayraft.Flows(coord).list("tick/")]
    assert ticks == [ticks[0] + second for second in range(len(ticks))]


@rayraft.step
def wait_for(path: Path) -> int:
    until(path.exists, what="the file")
    return rayraft.this_step().attempt


def test_crashing_workflow_is_isolated_from_the_others(coord: rayraft.Handle, tmp_path: Path) -> None:
    others = [rayraft.Flow(coord, f"other {number}", wait_for, tmp_path / "go").start() for number in range(2)]
    rayraft.Flow(coord, "deadly", die_until, ISOLATE_RUN_FROM_ATTEMPT + 2).start().result(WAIT_TIMEOUT)
    (tmp_path / "go").touch()
    assert max(run.result(WAIT_TIMEOUT) for run in others) <= ISOLATE_RUN_FROM_ATTEMPT


PROGRAM = """
    import os, signal, sys
    import rayraft

    @rayraft.step
    def note(what):
        with open(sys.argv[1], "a") as file:
            file.write(what)
        return what

    def main():
        found = note("a") + note("b")
        if len(sys.argv) > 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return found + note("c")

    coord = rayraft.connect("coord")
    print(rayraft.Flow(coord, "script", main).result())
"""


@pytest.mark.usefixtures("coord")
def test_killed_program_resumes_its_workflow_without_repeating_steps(tmp_path: Path) -> None:
    program, notes = tmp_path / "program.py", tmp_path / "notes"
    program.write_text(textwrap.dedent(PROGRAM))
    environment = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, str(program), str(notes), *arguments]
        return subprocess.run(words, env=environment, stdout=subprocess.PIPE, text=True)

    assert run("die").returncode == -signal.SIGKILL
    assert run().stdout.splitlines()[-1] == "abc"
    assert notes.read_text() == "abc"


@rayraft.step
def add_up(numbers: Any, more: int = 0) -> int:
    return int(sum(ray.get(each) if isinstance(each, ray.ObjectRef) else each for each in numbers)) + more


@rayraft.step
def nest(number: int) -> int:
    return sum(rayraft.wait([add_up.remote([number]), add_up.remote([1])]))


@rayraft.step
async def nest_later(number: int) -> Any:
    return await add_up.remote([number])


def test_remote_steps_behave_as_ray_tasks(coord: rayraft.Handle) -> None:
    cpus = int(ray.cluster_resources()["CPU"])

    @rayraft.step(retries=2)
    def leave() -> None:
        sys.exit(rayraft.this_step().attempt)

    @rayraft.step(timeout=0.2, retries=1)
    def hang() -> None:
        threading.Event().wait(WAIT_TIMEOUT)

    def main() -> Any:
        batch = numpy.ones(50_000)
        captured = add_up.remote(batch)
        batch[:] = 2
        found = [captured.result(), add_up.remote([captured, ray.put(1)], more=ray.put(2)).result()]
        found += [each.options(num_cpus=cpus).remote(5).result() for each in (nest, nest_later)]  # each has all CPUs
        for failing in (leave, hang):
            try:
                failing.remote().result()
            except (SystemExit, rayraft.StepTimeout) as error:
                found.append(str(error)[:9])
        return found

    assert rayraft.Flow(coord, "main", main).result(WAIT_TIMEOUT) == [50_000, 50_003, 6, 5, "1", "attempt 2"]


@pytest.mark.parametrize("interruption", ["timeout", "cancellation"])
def test_worker_process_exits_when_its_remote_step_times_out_or_is_cancelled(
    coord: rayraft.Handle, tmp_path: Path, interruption: str
) -> None:
    started = tmp_path / "started"

    @rayraft.step(timeout=0.2 if interruption == "timeout" else None)
    def spin() -> None:
        started.symlink_to(str(os.getpid()))
        while True:
            threading.Event().wait(0.01)

    def main() -> None:
        spin.remote().result()

    run = rayraft.Flow(coord, interruption, main)
    run.start()
    until(started.is_symlink, what="the step")
    if interruption == "timeout":
        with pytest.raises(rayraft.StepTimeout):
            run.result(WAIT_TIMEOUT)
    else:
        run.cancel()
    worker = int(os.readlink(started))
    until(lambda: not os.path.exists(f"/proc/{worker}"), what="the exit of the worker")


def test_waiting_runs_starve_no_other_run(coord: rayraft.Handle) -> None:

    def poll() -> None:
        while True:
            rayraft.sleep(1)

    def meet() -> int:
        return rayraft.Barrier(coord, "all", 2 * MAX_CONCURRENT_RUNS + 2).wait()

    pollers = [rayraft.Flow(coord, f"poll {number}", poll).start() for number in range(2 * MAX_CONCURRENT_RUNS + 2)]
    parties = [rayraft.Flow(coord, f"meet {number}", meet).start() for number in range(2 * MAX_CONCURRENT_RUNS + 2)]
    assert sorted(run.result(WAIT_TIMEOUT) for run in parties) == [*range(2 * MAX_CONCURRENT_RUNS + 2)]
    assert all(run.terminate() for run in pollers)
