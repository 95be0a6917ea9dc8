"""After every event of its life, a user's class answers as a plain instance that never restarted.

Each application and event is a subtest, which ``-v`` lists. Separate tests would repeat the run in each ``--part``.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.applications.environments import NEW, OLD, PYTHON_VERSIONS, create_environment
from tests.conftest import LIGHT_RAY, WORKER_SITE

pytestmark = [pytest.mark.cluster, pytest.mark.long]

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
LIGHT = [name for name, package in APPLICATIONS.items() if package not in ("torch", "sklearn")]
GROUPS = [
    pytest.param(list(APPLICATIONS), id="together"),
    *(pytest.param([name], id=f"alone-{name}", marks=pytest.mark.slow) for name in APPLICATIONS),
]
HOSTED = """
import rayraft
from tests.applications.classes.base import Bundle, Tenants
{imports}

CLASSES = dict({classes})

class Application({base}):
    classes = CLASSES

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

    def __init__(self, names: list[str], directory: Path, subtests: pytest.Subtests, base: str = "") -> None:
        for name in names:
            if find_spec(APPLICATIONS[name]) is None:  # importing it would slow down this process
                pytest.skip(f"{name} needs the `applications` extra")
        self._directory, self._subtests = directory, subtests
        # rayraft follows import statements to find the source and the packages of a class.
        classes = {name: name.title().replace("_", "") for name in names}
        source = HOSTED.format(
            imports="\n".join(f"from tests.applications.classes.{name} import {cls}" for name, cls in classes.items()),
            classes=", ".join(f"{name}={cls}" for name, cls in classes.items()),
            base=base or ("Bundle" if len(names) > 1 else classes[names[0]]),
        )
        (directory / "hosted.py").write_text(source)

    def run(self, stage: str, python: str | Path = sys.executable) -> None:
        results = self._directory / "results.jsonl"
        results.write_text("")
        done = subprocess.run(
            [python, "-m", "tests.applications.program", stage, self._directory],
            cwd=self._directory,
            env=os.environ | LIGHT_RAY | {"PYTHONPATH": f"{WORKER_SITE}{os.pathsep}{ROOT}", "OMP_NUM_THREADS": "1"},
            check=False,
        )
        for event, name, actual, expected in map(json.loads, results.read_text().splitlines()):
            with self._subtests.test(f"{name}: {event}"):
                assert isinstance(actual, dict), actual
                assert actual == expected
        assert done.returncode == 0, f"the stage {stage} did not finish; see its output"
        assert results.stat().st_size


@pytest.mark.parametrize("names", [pytest.param(LIGHT, id="light", marks=pytest.mark.ci), *GROUPS])
def test_answers_survive_every_event(names: list[str], tmp_path: Path, subtests: pytest.Subtests) -> None:
    Program(names, tmp_path, subtests).run("lifecycle")


@pytest.mark.parametrize("names", [pytest.param(LIGHT, id="light", marks=pytest.mark.slow), GROUPS[0]])
def test_answers_survive_sharding(names: list[str], tmp_path: Path, subtests: pytest.Subtests) -> None:
    Program(names, tmp_path, subtests, base="Tenants").run("sharding")


@pytest.mark.skipif(sys.version_info[:2] not in PYTHON_VERSIONS, reason="needs wheels of NumPy 1.26 and pandas 3")
@pytest.mark.parametrize("names", GROUPS)
def test_a_package_upgrade_keeps_the_answers_or_is_refused(
    names: list[str], tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, subtests: pytest.Subtests
) -> None:
    """Only a group that was killed may refuse, and the old packages must then bring everything back."""
    program = Program(names, tmp_path, subtests)
    old, new = (create_environment(tmp_path_factory.mktemp("venv"), packages) for packages in (OLD, NEW))
    program.run("old_packages", old)
    program.run("new_packages", new)
    if (refusal := tmp_path / "refusal.txt").exists():
        program.run("resume_killed", old)
        assert any(package in refusal.read_text() for package in ("numpy", "pandas")), refusal.read_text()
