"""The tests' Ray workers skip Ray's setup script only if it would only set variables, and are forked."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.light_ray import WORKER_SITE


def start_worker(directory: Path, language: str = "PYTHON", **context: Any) -> str:
    """Run stand-ins for Ray's two scripts as a raylet would, and return their output."""
    setup = directory / "ray/_private/workers/setup_worker.py"
    setup.parent.mkdir(parents=True)
    setup.write_text("print('setup')")
    (worker := directory / "worker.py").write_text("import os, sys; print(os.environ['STAGE'], *sys.argv[1:])")
    context = {"command_prefix": [], "env_vars": {"STAGE": "a=b"}, "py_executable": sys.executable} | context
    options = f"--serialized-runtime-env-context={json.dumps(context)}", "--port=1", f"--language={language}"
    environment = os.environ | {"PYTHONPATH": str(WORKER_SITE), "STAGE": "of the raylet"}
    return subprocess.check_output([sys.executable, setup, worker, *options], env=environment, text=True).strip()


def test_worker_gets_its_variables_and_arguments_without_the_setup_script(tmp_path: Path) -> None:
    assert start_worker(tmp_path) == "a=b --port=1"


@pytest.mark.parametrize(
    "other",
    [
        {"command_prefix": ["cd", "/", "&&"]},
        {"env_vars": {"STAGE": "${HOME}"}},
        {"py_executable": "uv run"},
        {"field_of_a_later_ray": True},
        {"language": "JAVA"},
    ],
    ids=lambda other: next(iter(other)),
)
def test_anything_else_is_left_to_ray(other: dict[str, Any], tmp_path: Path) -> None:
    assert start_worker(tmp_path, **other) == "setup"


def is_forked() -> bool:
    """Ask a new worker, because Python only prints an error in `sitecustomize`, and Ray then starts it as usual."""
    import ray

    @ray.remote(num_cpus=0, runtime_env={"env_vars": {"PYTHONHASHSEED": "7"}})
    class Probe:
        def program(self) -> str:
            return sys.orig_argv[1]

    return Path(ray.get(Probe.remote().program.remote())).name == "worker_forks.py"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks the workers")
def test_shared_ray_forks_its_workers_until_a_test_needs_real_ones(
    ray_cluster: None, request: pytest.FixtureRequest
) -> None:
    assert is_forked()
    request.getfixturevalue("real_workers")
    assert not is_forked()
