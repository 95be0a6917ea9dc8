"""Which tests and seeds each command runs."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests import soak
from tests.seeded import run_each

ROOT = Path(__file__).parent.parent
needs_tools = pytest.mark.skipif(not (shutil.which("make") and shutil.which("git")), reason="needs make and git")


def run_pytest(directory: Path, source: str, *options: str) -> subprocess.CompletedProcess[str]:
    (directory / "test_sample.py").write_text(f"import pytest\n{source}\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.markers", "-p", "tests.skips", "-p", "tests.soak", *options]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "fails"),
    [
        ("def test_a(): pytest.skip('needs chromium')", True),
        ("@pytest.mark.skip(reason='needs root')\ndef test_a(): pass", True),
        ("pytest.importorskip('no_such_package')", True),
        ("def test_a(): pytest.skip('Python 3.12 is not installed')", False),
    ],
)
def test_strict_skips_fails_only_unlisted_skips(source: str, fails: bool, tmp_path: Path) -> None:
    done = run_pytest(tmp_path, source, "--strict-skips")
    assert (done.returncode != 0, "ALLOWED_SKIPS" in done.stdout) == (fails, fails)


@pytest.mark.long
def test_tests_on_the_shared_ray_are_cluster_tests_and_run_last(tmp_path: Path) -> None:
    source = (
        "@pytest.fixture\ndef ray_cluster(): pass\n"
        "def test_shared(ray_cluster): pass\n"
        "@pytest.mark.cluster\ndef test_own(): pass\n"
        "def test_fast(): pass"
    )
    output = run_pytest(tmp_path, source, "-m", "cluster", "--verbose").stdout
    assert re.findall(r"::(\w+) PASSED", output) == ["test_own", "test_shared"]


@pytest.mark.long
def test_soak_runs_only_generated_tests_on_other_seeds(tmp_path: Path) -> None:
    source = "def test_generated(seeds): print('got', *seeds(2, soak=3))\ndef test_other(): print('got nothing')"
    assert re.findall("got (.*)", run_pytest(tmp_path, source, "-s").stdout) == ["0 1", "nothing"]
    assert re.findall("got (.*)", run_pytest(tmp_path, source, "-s", "--soak", "70").stdout) == ["70 71 72"]


@pytest.mark.long
def test_soak_stops_at_its_time_limit_without_failing(tmp_path: Path) -> None:
    source = "def test_generated(seeds): assert False"
    late = run_pytest(tmp_path, source, "--soak", "0", "--soak-until", "0")
    assert (late.returncode, "1 skipped" in late.stdout) == (0, True)
    assert run_pytest(tmp_path, source, "--soak", "0", "--soak-until", "inf").returncode == 1


def test_generated_test_stops_between_its_seeds_at_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    ran = []

    def use_up_the_time(seed: int) -> None:
        ran.append(seed)
        monkeypatch.setattr(soak, "_time_limit", 0.0)

    with pytest.raises(pytest.skip.Exception):
        run_each(use_up_the_time, range(3))
    assert ran == [0]


@pytest.mark.long
def test_timings_have_one_line_per_test(tmp_path: Path) -> None:
    source = "def test_a(subtests):\n    with subtests.test('part'): pass\ndef test_b(): assert False"
    run_pytest(tmp_path, source, "-p", "tests.timings", "--timings=timings.tsv")
    lines = (tmp_path / "timings.tsv").read_text().splitlines()
    assert [re.sub(r"^\d+\.\d+\t", "", line) for line in lines] == ["test_sample.py::test_a", "test_sample.py::test_b"]


def run(directory: Path, *command: str) -> str:
    environment = {"PATH": os.environ["PATH"]}  # without the variables of an outer make
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=True).stdout


def first_seed(checkout: Path) -> int:
    commands = run(checkout, "make", "--dry-run", "test-seeds")
    [seed] = re.findall(r"--from (\d+)", commands)
    assert f"make test-seeds FROM={seed}" in commands
    return int(seed)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("rayraft", "tests"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").touch()
    return tmp_path


@pytest.mark.long
@needs_tools
def test_each_commit_gets_fresh_seeds(checkout: Path) -> None:
    run(checkout, "git", "init")
    seeds = set()
    for _ in range(3):
        run(
            checkout, "git", "-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "--allow-empty", "-m", "a"
        )
        seeds.add(first_seed(checkout))
    assert len(seeds) == 3


@pytest.mark.long
@needs_tools
def test_seeds_are_derived_from_the_source_outside_a_git_repository(checkout: Path) -> None:
    before = first_seed(checkout)
    assert first_seed(checkout) == before
    (checkout / "rayraft" / "__init__.py").write_text("# changed\n")
    assert first_seed(checkout) != before


@pytest.mark.long
@needs_tools
def test_range_pins_every_lower_bound_that_a_user_can_meet(checkout: Path) -> None:
    project = pytest.importorskip("tomllib").loads((checkout / "pyproject.toml").read_text())["project"]
    requirements = project["dependencies"]
    for extra, packages in project["optional-dependencies"].items():
        if extra not in ("docs", "applications", "test", "dev"):
            requirements += packages
    bounds = re.findall(r"^([\w-]+)(?:\[.*\])?>=([\d.]+)", "\n".join(requirements), re.MULTILINE)
    pins = re.findall(r"([\w-]+)==([\d.]+)", run(checkout, "make", "--dry-run", "test-range"))
    assert set(pins) == set(bounds)
    assert {"ray", "redis", "ipykernel"} <= dict(pins).keys()


def run_steps(checkout: Path, target: str, failing: str | None) -> list[str]:
    """Make the target with programs that only record their arguments, and fail if these contain ``failing``."""
    (programs := checkout / ".venv/bin").mkdir(parents=True)
    for name in ("python", "rayraft"):
        (programs / name).write_text(f'#!/bin/sh\necho "$*" >>steps\ncase "$*" in *"{failing}"*) exit 1; esac\n')
        (programs / name).chmod(0o755)
    for stamp in (".installed", ".installed-applications"):
        (checkout / ".venv" / stamp).touch()
    with nullcontext() if failing is None else pytest.raises(subprocess.CalledProcessError):
        run(checkout, "make", target)
    return (checkout / "steps").read_text().splitlines()


@pytest.mark.long
@needs_tools
@pytest.mark.parametrize("failing", [None, "-m cluster", "--ignore", "3600", "--seeds"])
def test_slow_tests_run_every_step_once_and_fail_if_any_does(failing: str | None, checkout: Path) -> None:
    steps = run_steps(checkout, "test-slow", failing)
    assert len(steps) == len(set(steps)) == 4


@pytest.mark.long
@needs_tools
@pytest.mark.parametrize("failing", [None, "tests/slurm", "chaos --mixed", "test_own.py", "--machines", "3600", "tlc"])
def test_release_tests_run_every_step_once_and_fail_if_any_does(failing: str | None, checkout: Path) -> None:
    for name in ("test_own.py", "slurm/test_jobs.py"):
        (checkout / "tests" / name).parent.mkdir(exist_ok=True)
        (checkout / "tests" / name).write_text("pytestmark = pytest.mark.release\n")
    steps = run_steps(checkout, "test-release", failing)
    assert len(steps) == len(set(steps)) == 10
    on_ray = [step.partition("release and cluster ")[2] for step in steps if "release and cluster" in step]
    assert [("tests/slurm" in files, "test_own.py" in files) for files in on_ray] == [(True, False), (False, True)]


@pytest.mark.long
@needs_tools
def test_soak_searches_after_a_failed_chaos_run_and_ends_at_its_first_finding(checkout: Path) -> None:
    chaos, search = run_steps(checkout, "soak", " ")
    assert re.findall(r"--seed (\d+)", chaos) == re.findall(r"--soak (\d+)", search) != []
