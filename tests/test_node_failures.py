"""The plugin for failures on a node's threads, with planted failures."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PLANTED = """
import contextlib, threading, pytest, ray
from rayraft.errors import DiskFailed
from rayraft.replica.memory.forked import fork
from tests.ray.loops import Loops

@pytest.fixture
def loops(tmp_path):
    with contextlib.closing(Loops(tmp_path)) as loops:
        yield loops

@pytest.fixture
def failing_at_the_end(loops):
    yield
    loops.leader().fail(DiskFailed("planted in a fixture"))

def test_unnoticed(loops):
    loop = loops.leader()
    loop.fail(DiskFailed("planted in the test"))
    loop.stopped.wait()

def test_teardown(failing_at_the_end): pass

def test_expected(loops):
    loops.leader().fail(DiskFailed("expected"))
    assert str(loops.wait_for_exit()) == "expected"

def test_hub(loops):
    loop = loops.leader()
    close = loop._hub.close
    loop._hub.close = lambda: (close(), loop._closed.set(), int("planted after the loop"))
    loop.stop()
    loop._thread.join()

def test_late_thread():
    def look_up():
        with contextlib.suppress(Exception):
            ray.get_actor("node")
    thread = threading.Thread(target=look_up, name="late")
    thread.start()
    thread.join()
    assert not ray.is_initialized()

def test_forked_child(loops):
    child = fork(lambda: b"answer", background=False)
    while not child.has_ended():
        pass
    assert child.wait(60) == b"answer"
"""


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    directory = tmp_path_factory.mktemp("planted")
    (directory / "test_planted.py").write_text(PLANTED)
    command = [sys.executable, "-m", "pytest", "-p", "tests.node_failures", "-v", "--timeout=120"]
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True).stdout


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        ("test_unnoticed FAILED", "DiskFailed: planted in the test"),
        ("test_teardown ERROR", "DiskFailed: planted in a fixture"),
        ("test_hub FAILED", "with base 10: 'planted after the loop'"),
        ("test_late_thread FAILED", "the thread 'late' failed"),
    ],
)
def test_failure_on_a_thread_fails_its_test_with_the_reason(output: str, outcome: str, reason: str) -> None:
    assert outcome in output
    assert reason in output


def test_expected_exit_fails_no_test(output: str) -> None:
    assert "test_expected PASSED" in output
    assert "test_expected ERROR" not in output


def test_forked_child_of_a_node_still_exits(output: str) -> None:
    assert "test_forked_child PASSED" in output
