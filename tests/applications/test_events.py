"""After every event of its life, a user's class answers as a plain instance that never restarted.

Each application and event is a subtest, which ``-v`` lists.
"""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.applications.environments import OLD, create_environment
from tests.light_ray import WORKER_SITE

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]

ROOT = Path(__file__).parents[2]
# The modules in `classes`, each with the package that it needs.
APPLICATIONS = {
    "trainer": "torch",
    "embedding_table": "torch",
    "classifier": "sklearn",
    "parameter_server": "numpy",
    "replay_buffer": "numpy",
    "bandit": "numpy",
    "sales_table": "pandas",
    "model_registry": "pydantic",
    "trial_scheduler": "random",
    "metrics_tracker": "numpy",
}
HOSTED = """
import rayraft
from tests.applications.classes.base import Tenants
{imports}

class Application(Tenants):
    classes = dict({classes})

class Upgraded(Application):
    @rayraft.query(merge=all)
    def is_upgraded(self):
        return True

class Migrated(Application):
    @classmethod
    def __rayraft_migrate__(cls, old):
        new = cls.__new__(cls)
        vars(new).update(vars(old), migrations=old.migrations + 1)
        return new
"""


class Program:
    """Runs the stages of `tests.applications.program` for one group of applications, and compares the answers."""

    def __init__(self, names: list[str], directory: Path, subtests: pytest.Subtests) -> None:
        for name in names:
            if find_spec(APPLICATIONS[name]) is None:  # importing it would slow down this process
                pytest.skip(f"{name} needs the `applications` extra")
        self._directory, self._subtests = directory, subtests
        # rayraft follows import statements to find the source and the packages of a class.
        classes = {name: name.title().replace("_", "") for name in names}
        source = HOSTED.format(
            imports="\n".join(f"from tests.applications.classes.{name} import {cls}" for name, cls in classes.items()),
            classes=", ".join(f"{name}={cls}" for name, cls in classes.items()),
        )
        (directory / "hosted.py").write_text(source)

    def run(self, stage: str, python: str | Path = sys.executable) -> None:
        results = self._directory / "results.jsonl"
        results.write_text("")
        done = subprocess.run(
            [python, "-m", "tests.applications.program", stage, self._directory],
            cwd=self._directory,
            env=os.environ | {"PYTHONPATH": f"{WORKER_SITE}{os.pathsep}{ROOT}", "OMP_NUM_THREADS": "1"},
            check=False,
        )
        for event, name, actual, expected in map(json.loads, results.read_text().splitlines()):
            with self._subtests.test(f"{name}: {event}"):
                assert isinstance(actual, dict), actual
                assert actual == expected
        assert done.returncode == 0, f"the stage {stage} did not finish; see its output"
        assert results.stat().st_size


@pytest.mark.release
def test_answers_survive_every_event(tmp_path: Path, subtests: pytest.Subtests) -> None:
    Program([*APPLICATIONS], tmp_path, subtests).run("lifecycle")


@pytest.mark.release
def test_a_package_upgrade_keeps_the_answers_after_a_shutdown_and_is_refused_after_a_kill(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, subtests: pytest.Subtests
) -> None:
    """The upgrade leads from old releases of NumPy and pandas to the installed ones."""
    names = [name for name, package in APPLICATIONS.items() if package in ("numpy", "pandas")]
    program = Program(names, tmp_path, subtests)
    program.run("old_packages", create_environment(tmp_path_factory.mktemp("venv"), OLD))
    program.run("new_packages")
