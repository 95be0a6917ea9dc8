"""Started runs keep the runtime environment of their job, and their workers exit when they are idle."""

import json
import logging
import os
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.machine.coordination.pools import DISPATCHER
from rayraft.ray.discovery.names import NAMESPACE
from rayraft.workflows.on_ray.actors import live_workers
from rayraft.workflows.on_ray.workers import IDLE_VARIABLE
from tests.support import until
from tests.workflows.on_ray.support import WAIT_TIMEOUT, workflow_actors

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
SECRET = "hunter2-do-not-store"

JOB = """
    import importlib.util, json, os, sys
    import ray, rayraft

    name, runtime_env = sys.argv[1], json.loads(sys.argv[2])
    if name == "hooked":
        runtime_env["worker_process_setup_hook"] = lambda: os.environ.update(STAGE="hooked")
    ray.init(runtime_env=runtime_env, log_to_driver=False)
    coord = rayraft.connect("coord")

    @rayraft.step
    def look():
        file = open("stage.txt").read() if os.path.exists("stage.txt") else None
        modules = [each for each in ("first_module", "second_module") if importlib.util.find_spec(each)]
        return os.environ.get("STAGE"), "TOKEN" in os.environ, file, modules

    def main():
        rayraft.receive()
        child = rayraft.Flow(rayraft.connect("coord"), f"child of {name}", lambda: look()).start()
        return [look(), look.remote().result(), child.result()]

    rayraft.Flow(coord, name, main).start()
"""


def run_job(directory: Path, name: str, variables: dict[str, str], *, with_files: bool = False) -> None:
    """Run a job that starts the run ``name``, which waits for a message, and ends."""
    runtime_env: dict[str, Any] = {"env_vars": {IDLE_VARIABLE: "1", **variables}}
    if with_files:
        (files := directory / "uploads" / name).mkdir(parents=True)
        (files / "stage.txt").write_text(name)
        (module := directory / "uploads" / f"{name}_module").mkdir()
        (module / "__init__.py").write_text(f"NAME = {name!r}")
        runtime_env |= {"working_dir": str(files), "py_modules": [str(module)]}
    (program := directory / "job.py").write_text(textwrap.dedent(JOB))
    address = ray.get_runtime_context().gcs_address
    # Without Ray's own grace period, packages are deleted as soon as nothing refers to them.
    env = {**os.environ, "RAY_ADDRESS": address, "RAY_RUNTIME_ENV_TEMPORARY_REFERENCE_EXPIRATION_S": "0"}
    subprocess.run([sys.executable, program, name, json.dumps(runtime_env)], env=env, cwd=directory, check=True)


def finish(coord: rayraft.Handle, name: str) -> Any:
    """Wake a run of `JOB`, and return what its step in place, its remote step and its child have all seen."""
    run = rayraft.Flow(coord, name)
    run.send("go")
    in_place, remote, child = run.result(WAIT_TIMEOUT)
    assert in_place == remote == child
    return in_place


def check_idle_workers_exit_unless_their_environment_cannot_be_recreated(coord: rayraft.Handle) -> None:
    """The job of the run "second" came last, so its workers have been idle for the shortest time."""
    pool = rayraft.Flow(coord, "hooked").status()["environment"]
    until(lambda: all(pool in name for name in live_workers("coord")), "the exit of other workers")
    assert live_workers("coord")


def kill_the_dispatcher() -> None:
    [dispatcher] = [name for name in workflow_actors() if f":worker-{DISPATCHER}-" in name]
    ray.kill(ray.get_actor(dispatcher, namespace=NAMESPACE))
    until(lambda: dispatcher not in workflow_actors(), what="the end of the dispatcher")


def test_each_workflow_resumes_in_the_runtime_env_of_its_job(
    start_group: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    run_job(tmp_path, "first", {"STAGE": "first", "TOKEN": SECRET}, with_files=True)
    run_job(tmp_path, "hooked", {})
    until(lambda: rayraft.Flow(coord, "hooked").status()["state"] == "resting", "a suspended run")
    run_job(tmp_path, "second", {"STAGE": "second"}, with_files=True)
    check_idle_workers_exit_unless_their_environment_cannot_be_recreated(coord)

    # The dispatcher has the environment of the first job, and passes none of it on.
    assert finish(coord, "second") == ("second", False, "second", ["second_module"])

    # A setup hook ends with its job, so the shutdown loses that environment.
    coord.cluster.shutdown()
    with caplog.at_level(logging.WARNING, "rayraft"):
        coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    assert "1 unfinished workflow run(s) of 'coord' were started in a runtime environment" in caplog.text
    hooked = rayraft.Flow(coord, "hooked")
    assert not hooked.status()["environment_replaced"]
    assert "runtime environment" in hooked.status()["paused"]
    assert hooked.forget()

    kill_the_dispatcher()  # sending a message creates a new one
    assert finish(coord, "first") == ("first", True, "first", ["first_module"])

    assert not any(run["environment"] for run in coord.runs().values()), "finished runs hold no pool"
    stored = [path for path in (tmp_path / "coord").rglob("*") if path.is_file()]
    assert not any(SECRET.encode() in path.read_bytes() for path in stored)
