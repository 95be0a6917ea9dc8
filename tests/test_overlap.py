"""The schedule of `make test`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.overlap import overlapped

CONFTEST = """
import os, pytest
pytest_plugins = ["tests.overlap"]
running = []

@pytest.fixture(scope="session")
def ray_cluster():
    running.append(True)
    with open("starts", "a") as log:
        print(os.environ["PYTEST_XDIST_WORKER"], file=log)
    yield
    running.clear()
"""
TESTS = """
import conftest, pytest

@pytest.mark.parametrize("number", range(10))
def test_without_ray(number):
    assert not conftest.running

@pytest.mark.cluster
def test_with_ray(ray_cluster):
    pass
"""


@pytest.mark.parametrize("workers", [1, 2, 3, 9])
@pytest.mark.parametrize(("cluster", "others"), [(0, 0), (0, 7), (7, 0), (7, 2), (5, 100)])
def test_every_test_is_scheduled_once(workers: int, cluster: int, others: int) -> None:
    marks = [{"cluster": True}] * cluster + [{}] * others
    items = [SimpleNamespace(path=path, get_closest_marker=mark.get) for path, mark in enumerate(marks)]
    assert Counter(item.path for item in overlapped(items, workers)) == Counter(range(cluster + others))


def test_only_two_xdist_workers_start_ray_and_each_stops_it_before_its_non_ray_tests(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for name in "abcd":
        (tmp_path / f"test_{name}.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "3", "--dist", "worksteal", "--overlap"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "44 passed" in done.stdout
    workers = (tmp_path / "starts").read_text().split()
    assert len(workers) == len(set(workers)) == 2
