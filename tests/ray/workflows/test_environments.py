"""Started runs keep the runtime environment of their job, and their workers exit when they are idle."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import rayraft
from rayraft.ray.flows import IDLE_VARIABLE, ISOLATE_RUN_FROM_ATTEMPT, idle_timeout
from rayraft.ray.names import NAMESPACE
from rayraft.ray.placement import MACHINE_LABEL
from rayraft.ray.workflows import environment
from rayraft.ray.workflows.actors import live_workers
from rayraft.ray.workflows.environment import (
    Environment,
    discard_environment,
    pools_with_saved_environment,
    preserve_environment,
)
from tests.ray.machines import alone, machines
from tests.ray.workflows.support import WAIT_TIMEOUT, die_until, workflow_actors
from tests.support import until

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


def wait_until_idle() -> None:
    until(lambda: not live_workers("coord"), what="the exit of idle workers")


@pytest.mark.long
def test_each_workflow_resumes_in_the_runtime_env_of_its_job(start_group: Start, tmp_path: Path) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    run_job(tmp_path, "first", {"STAGE": "first", "TOKEN": SECRET}, with_files=True)
    run_job(tmp_path, "second", {"STAGE": "second"}, with_files=True)
    run_job(tmp_path, "bare", {})
    wait_until_idle()
    assert len(workflow_actors()) == 1, "the dispatcher"

    assert finish(coord, "second") == ("second", False, "second", ["second_module"])
    assert finish(coord, "bare") == (None, False, None, [])
    assert finish(coord, "first") == ("first", True, "first", ["first_module"])
    assert not any(run["environment"] for run in coord.runs().values()), "finished runs hold no pool"
    until(lambda: not workflow_actors(), what="the exit of the dispatcher")
    assert not pools_with_saved_environment("coord")
    stored = [path for path in (tmp_path / "coord").rglob("*") if path.is_file()]
    assert not any(SECRET.encode() in path.read_bytes() for path in stored)


@pytest.mark.long
def test_workflow_whose_runtime_env_is_lost_resumes_in_the_current_one_with_a_warning(
    start_group: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    run_job(tmp_path, "kept", {"STAGE": "kept"})
    run_job(tmp_path, "lost", {"STAGE": "lost", "TOKEN": SECRET})
    lost = rayraft.Flow(coord, "lost").status()["environment"]
    coord.cluster.shutdown()
    discard_environment("coord", lost)  # as in a new Ray cluster

    with caplog.at_level(logging.WARNING, "rayraft"):
        coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    assert "1 unfinished workflow run(s) of 'coord' continue in the runtime environment of this program" in caplog.text
    assert rayraft.Flow(coord, "lost").status()["environment_replaced"]
    assert finish(coord, "lost")[:2] == (None, False)
    assert finish(coord, "kept")[0] == "kept"


@pytest.mark.long
def test_sending_a_message_to_a_workflow_recreates_its_killed_dispatcher_actor(
    start_group: Start, tmp_path: Path
) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    run_job(tmp_path, "first", {"STAGE": "first"}, with_files=True)
    wait_until_idle()
    [dispatcher] = workflow_actors()
    ray.kill(ray.get_actor(dispatcher, namespace=NAMESPACE))
    until(lambda: not workflow_actors(), what="the end of the dispatcher")
    assert finish(coord, "first") == ("first", False, "first", ["first_module"])


@pytest.mark.long
def test_workers_stay_alive_if_their_runtime_env_cannot_be_recreated(start_group: Start, tmp_path: Path) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    run_job(tmp_path, "other", {})
    run_job(tmp_path, "hooked", {})
    until(lambda: rayraft.Flow(coord, "hooked").status()["state"] == "resting", "a suspended run")
    run_job(tmp_path, "later", {})
    pool = rayraft.Flow(coord, "hooked").status()["environment"]
    until(lambda: all(pool in name for name in live_workers("coord")), "the exit of other workers")
    assert live_workers("coord")
    assert finish(coord, "hooked")[0] == "hooked"


@pytest.mark.long
def test_workflow_fails_if_ray_cannot_set_up_its_runtime_env(start_group: Start, tmp_path: Path) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    runtime_env = {"working_dir": f"file://{tmp_path}/missing.zip", "env_vars": {"TOKEN": SECRET}}
    assert preserve_environment("coord", "broken", Environment(runtime_env, [], None))
    coord.open_pool("broken", time.time())
    coord.begin_run("run", b"code", time.time(), 0.0, "broken")
    start_group(rayraft.Coordinator, "coord", nodes=1)
    with pytest.raises(rayraft.FlowStopped, match="Ray cannot set it up") as caught:
        rayraft.Flow(coord, "run").result(WAIT_TIMEOUT)
    assert SECRET not in str(caught.value)
    assert rayraft.Flow(coord, "run", len, "four").start().result(WAIT_TIMEOUT) == 4


@pytest.mark.long
def test_workers_leave_the_placement_group_of_their_creator(start_group: Start) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)

    def main() -> Any:
        return ray.get_runtime_context().get_placement_group_id()

    @ray.remote(num_cpus=1)
    def trial() -> None:
        rayraft.Flow(coord, "run", main).start()

    bundles = ray.util.placement_group([{"CPU": 1}])
    strategy = PlacementGroupSchedulingStrategy(bundles, placement_group_capture_child_tasks=True)
    ray.get(trial.options(scheduling_strategy=strategy).remote(), timeout=WAIT_TIMEOUT)
    assert rayraft.Flow(coord, "run").result(WAIT_TIMEOUT) is None
    ray.util.remove_placement_group(bundles)


def stay_within_the_placement(path: Path) -> None:
    def machine(_: object = None) -> str:
        here = ray.get_runtime_context().get_node_id()
        return next(str(node["Labels"][MACHINE_LABEL]) for node in ray.nodes() if node["NodeID"] == here)

    def machines_of_actors() -> dict[str, str]:
        with contextlib.suppress(ValueError, RayError):  # one exits or restarts
            actors = {name: ray.get_actor(name, namespace=NAMESPACE) for name in workflow_actors()}
            return {name: ray.get(actor.__ray_call__.remote(machine), timeout=5) for name, actor in actors.items()}
        return {}

    def suspect() -> str:
        die_until(ISOLATE_RUN_FROM_ATTEMPT)
        return machine()

    with machines(4) as cluster:
        allowed = {"m1", "m2", "m3"}
        coord = rayraft.start(rayraft.Coordinator, name="coord", data_dir=path, placement=[*allowed], supervise=False)
        waiting = rayraft.Flow(coord, "waiting", lambda: rayraft.receive()).start()
        found = until(machines_of_actors)
        assert {*found.values()} <= allowed

        lost = next(where for name, where in found.items() if "dispatcher" in name)
        cluster.lose(lost)

        def are_back() -> bool:
            found = machines_of_actors()
            return any("dispatcher" in name for name in found) and {*found.values()} <= allowed - {lost}

        until(are_back, "actors on the remaining machines of the placement")
        waiting.send("hello")
        assert waiting.result(WAIT_TIMEOUT) == "hello"
        assert rayraft.Flow(coord, "suspect", suspect).start().result(WAIT_TIMEOUT) in allowed


@pytest.mark.slow
def test_workflow_actors_run_only_on_machines_allowed_by_the_placement_option(tmp_path: Path) -> None:
    alone(stay_within_the_placement, tmp_path)


def test_runtime_env_key_does_not_depend_on_the_ray_session() -> None:
    def key(session: str, stage: str) -> str:
        path = f"/tmp/ray/{session}/runtime_resources/working_dir_files/package"
        return Environment({"env_vars": {"STAGE": stage}}, [path], None).key("coord")

    assert key("session_1", "live") == key("session_2", "live") != key("session_1", "test")


def test_runtime_env_is_not_saved_if_ray_lacks_the_internal_kv_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.experimental.internal_kv", object)
    assert not preserve_environment("coord", "a", Environment({}, [], None))
    assert environment.find_environment("coord", "a") is None
    assert not pools_with_saved_environment("coord")


@pytest.mark.parametrize("setting", ["0", "-1", "soon", "nan", "inf"])
def test_invalid_worker_idle_timeout_setting_is_rejected(setting: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=f"{IDLE_VARIABLE} is '{setting}'"):
        idle_timeout(setting)
