"""The leak plugin, with planted leaks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

FIRST_MODULE = """
import threading, pytest, rayraft, tests.leaks
from rayraft.client.client import Client
from rayraft.client.unretrieved import ErrorTracker, report_unretrieved
from rayraft.machine.code.former_names import classes_by_former_name
from rayraft.machine.code.purpose import Purpose
from rayraft.machine.code.canonical import canonical_classes, canonicalize
from tests.client.support import Scripted

planted = {}

def plant(name):
    client, cls = Client(Scripted()), rayraft.renamed_from(f"old.{name}")(type(name, (), {}))
    client.send(b"never answered", 1.0)
    canonicalize([cls], Purpose.COMMAND)
    planted[name] = client, cls

def remains(name):
    client, cls = planted[name]
    [answer] = {not client.closed, ("old", name) in classes_by_former_name, cls in canonical_classes()}
    return answer

def leak_thread():
    tests.leaks.HANG_TIMEOUT = 0
    threading.Thread(target=threading.Event().wait, name="planted", daemon=True).start()

@pytest.fixture(scope="session")
def session():
    plant("session")
    yield
    planted["session"][0].close()

@pytest.fixture(scope="module")
def module(): plant("module")

def test_leak(): plant("test")
def test_leak_is_removed(): assert not remains("test")
def test_late_fixture(request): request.getfixturevalue("session")
def test_lazy_client(module): plant("lazy")
def test_fixtures_survive(): assert remains("session") and remains("module") and not planted["lazy"][0].closed
def test_unretrieved_error(): planted["error"] = ErrorTracker((0,), set(), lambda _: ("method", KeyError()))

def test_its_record_is_not_logged_here(caplog):
    report_unretrieved()
    assert not caplog.text

def test_exiting_thread(): threading.Timer(0.05, int).start()
def test_thread(): leak_thread()

@pytest.mark.long
def test_unchecked_thread(): leak_thread()

def test_failure():
    leak_thread()
    assert False
"""
SECOND_MODULE = """
from test_first import remains

def test_only_the_session_survives(): assert [*map(remains, ["session", "module", "lazy"])] == [True, False, False]
"""


@pytest.mark.long
def test_leaks_are_removed_or_fail_only_the_leaking_test(tmp_path: Path) -> None:
    (tmp_path / "test_first.py").write_text(FIRST_MODULE)
    (tmp_path / "test_second.py").write_text(SECOND_MODULE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.leaks", "-o", "markers=long"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "1 failed, 11 passed, 1 error" in done.stdout, done.stdout
    assert "ERROR test_first.py::test_thread" in done.stdout
    assert "the test leaked the thread 'planted'" in done.stdout
    assert not done.stderr
