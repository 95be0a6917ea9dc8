"""Which tests and seeds each command runs."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.suites import GUARANTEE_TESTS, parse_part, select_part, suite_of

ROOT = Path(__file__).parent.parent
IDS = [f"test_{file:02}.py::test_{number}" for file in range(40) for number in range(3)]
ITEMS = [SimpleNamespace(nodeid=id) for id in IDS]
needs_tools = pytest.mark.skipif(not (shutil.which("make") and shutil.which("git")), reason="needs make and git")


@pytest.mark.parametrize("parts", [1, 7, 200])
def test_splitting_the_suite_puts_every_test_in_exactly_one_part(parts: int) -> None:
    assert sorted(item.nodeid for part in range(1, parts + 1) for item in select_part(ITEMS, part, parts)) == IDS


@pytest.mark.parametrize("text", ["0/4", "5/4", "4", "a/b", "-1/4"])
def test_invalid_part_argument_is_rejected(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="K from 1 to N"):
        parse_part(text)


@pytest.mark.parametrize(
    ("markers", "suite"),
    [
        ("", "fast"),
        ("long", "long"),
        ("slow", "extended"),
        ("cluster", "cluster"),
        ("cluster long", "extended"),
        ("cluster long ci", "cluster"),
        ("cluster long smoke", "smoke"),
    ],
)
def test_markers_select_the_suite(markers: str, suite: str) -> None:
    assert suite_of("tests/test_any.py::test_any", markers.split()) == suite


def test_ci_runs_every_cited_test_even_if_it_is_slow() -> None:
    assert {suite_of(f"{test}[case]", ["slow"]) for test in GUARANTEE_TESTS} == {"long"}
    assert {suite_of(test, ["slow", "cluster"]) for test in GUARANTEE_TESTS} == {"cluster"}


def run_pytest(directory: Path, source: str, *options: str) -> subprocess.CompletedProcess[str]:
    (directory / "test_sample.py").write_text(f"import pytest\n{source}\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.suites", *options]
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
    output = run_pytest(tmp_path, source, "--suite", "cluster", "--verbose").stdout
    assert re.findall(r"::(\w+) PASSED", output) == ["test_own", "test_shared"]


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
