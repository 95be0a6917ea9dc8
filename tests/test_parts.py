"""Running the tests in parts, and the choices that CI derives from the commit."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.parts import SHARES, parse_part, select_part, select_share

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


def test_consecutive_ci_subsets_cover_every_test_once() -> None:
    assert sorted(item.nodeid for number in range(1000, 1000 + SHARES) for item in select_share(ITEMS, number)) == IDS


def test_ci_rotates_the_file_order_so_that_every_test_file_eventually_runs_first() -> None:
    first = {select_share(ITEMS, number)[0].nodeid for number in range(0, 50 * SHARES, SHARES)}
    assert first == {item.nodeid for item in select_share(ITEMS, 0)}


def test_share_option_runs_part_of_the_selected_tests_until_its_deadline(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(
        "import pytest, tests.parts\n"
        "def test_unselected(): assert False\n"
        f"@pytest.mark.parametrize('number', range({2 * SHARES}))\n"
        "def test_selected(request, number):\n"
        "    assert number == 1\n"
        "    request.config.stash[tests.parts.DEADLINE] -= tests.parts.SHARE_SECONDS\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", "tests.parts", "-k", "not unselected", "--share", str(SHARES + 1)]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert f"1 passed, 1 skipped, {2 * SHARES - 1} deselected" in done.stdout


def run(directory: Path, *command: str) -> str:
    environment = {"PATH": os.environ["PATH"]}  # without the variables of an outer make
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=True).stdout


def share_and_seed(checkout: Path) -> tuple[int, int]:
    commands = run(checkout, "make", "--dry-run", "test-slow", "test-seeds")
    share, seed = re.findall(r"--(?:share|from) (\d+)", commands)
    assert f"make test-slow SHARE={share}" in commands
    assert f"make test-seeds FROM={seed}" in commands
    return int(share), int(seed)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("rayraft", "tests"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").touch()
    return tmp_path


@needs_tools
def test_each_new_commit_makes_ci_run_the_next_test_subset_with_new_random_seeds(checkout: Path) -> None:
    run(checkout, "git", "init")
    choices = []
    for _ in range(3):
        run(
            checkout, "git", "-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "--allow-empty", "-m", "a"
        )
        choices.append(share_and_seed(checkout))
    assert [share for share, _ in choices] == [1, 2, 3]
    assert len({seed for _, seed in choices}) == 3


@needs_tools
def test_ci_test_subset_and_seeds_are_derived_from_the_source_outside_a_git_repository(checkout: Path) -> None:
    before = share_and_seed(checkout)
    assert share_and_seed(checkout) == before
    (checkout / "rayraft" / "__init__.py").write_text("# changed\n")
    assert set(share_and_seed(checkout)).isdisjoint(before)


def test_no_test_starts_after_the_time_limit_of_the_job(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text("def test_late(): assert False\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.parts", "--until", "1"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "1 skipped" in done.stdout


def test_a_very_slow_test_does_not_start_shortly_before_the_time_limit(tmp_path: Path) -> None:
    sample = "import pytest\n@pytest.mark.very_slow\ndef test_late(): assert False\ndef test_quick(): pass\n"
    (tmp_path / "test_sample.py").write_text(sample)
    command = [sys.executable, "-m", "pytest", "-p", "tests.parts", "--until", str(time.time() + 1000)]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "1 passed, 1 skipped" in done.stdout
