"""Runs of functions in real processes, which are killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.ray.flows import AT_ONCE, SUSPECT
from rayraft.ray.names import NAMESPACE, actor_names, is_worker_of
from tests.ray.support import wait_until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
PATIENCE = 120.0


def workflow_actors() -> list[str]:
    return [name for name in actor_names() if is_worker_of("coord", name)]


@rayraft.step
def where(number: int) -> tuple[int, int, int]:
    return number, os.getpid(), rayraft.this_step().attempt


@rayraft.step
def die_once() -> int:
    attempt = rayraft.this_step().attempt
    if attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return attempt


def test_workers_take_over_and_come_back_with_the_group(start_group: Start) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)

    def main() -> Any:
        first = where(1)
        attempt = die_once()  # and the worker with it
        beside = rayraft.wait([where.remote(number) for number in range(2, 5)])
        return first, attempt, where(5), beside, rayraft.receive()

    run = rayraft.Flow(coord, "survive", main).start()
    wait_until(lambda: run.status()["state"] == "resting", timeout_s=PATIENCE, what="a run that waits for a message")
    coord.cluster.shutdown()
    assert not workflow_actors()

    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    run = rayraft.Flow(coord, "survive")
    run.send("hello")
    wait_until(lambda: run.status()["state"] == "done", timeout_s=PATIENCE, what="the end, without anybody who asks")
    first, attempt, last, beside, message = run.result()
    assert (first[0], first[2], attempt, message) == (1, 1, 2, "hello")
    assert first[1] != last[1], "another process has gone on"
    assert [number for number, *_ in beside] == [2, 3, 4]
    assert len({last[1], *(process for _, process, _ in beside)}) > 1, "Ray tasks have run beside it"


@rayraft.step
def wait_for(path: Path) -> int:
    wait_until(path.exists, timeout_s=PATIENCE, what="the file")
    return rayraft.this_step().attempt


@rayraft.step
def die_until(attempt: int) -> None:
    if rayraft.this_step().attempt < attempt:
        os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.long
def test_no_run_keeps_others_from_their_end(start_group: Start, tmp_path: Path) -> None:
    coord = start_group(rayraft.Coordinator, "coord", supervise=True)
    others = [rayraft.Flow(coord, f"other {number}", wait_for, tmp_path / "go").start() for number in range(2)]
    rayraft.Flow(coord, "deadly", die_until, SUSPECT + 3).start().result(PATIENCE)
    (tmp_path / "go").touch()
    assert max(run.result(PATIENCE) for run in others) <= SUSPECT

    def parent() -> Any:
        return rayraft.Flow(coord, "child").result()

    child = rayraft.Flow(coord, "child", lambda: rayraft.receive()).start()
    parents = [rayraft.Flow(coord, f"parent {number}", parent).start() for number in range(2 * AT_ONCE + 1)]
    wait_until(lambda: parents[-1].status()["state"] == "working", timeout_s=PATIENCE, what="more runs than slots")
    for name in workflow_actors():
        ray.kill(ray.get_actor(name, namespace=NAMESPACE))  # for good: the supervisor makes new ones
    child.send("hello")
    assert {run.result(PATIENCE) for run in parents} == {"hello"}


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


def test_a_program_goes_on_when_it_is_started_again(start_group: Start, tmp_path: Path) -> None:
    start_group(rayraft.Coordinator, "coord", nodes=1)
    program, notes = tmp_path / "program.py", tmp_path / "notes"
    program.write_text(textwrap.dedent(PROGRAM))
    environment = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, str(program), str(notes), *arguments]
        return subprocess.run(words, env=environment, stdout=subprocess.PIPE, text=True)

    assert run("die").returncode == -signal.SIGKILL
    assert run().stdout.splitlines()[-1] == "abc"
    assert notes.read_text() == "abc"
