"""The class with which a node's log begins is kept as it was, whatever happens to its file."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import cloudpickle
import msgspec
import pytest

from rayraft.errors import BadConfiguration, StorageError
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.ray.machines.disk_survey import read_directories
from rayraft.ray.startup.initial_class import (
    CLASS_FILE,
    delete_initial_class,
    describe_class,
    founding_machine,
    make_initial_machine,
    record_upgrade_on_disk,
    store_initial_class,
)
from rayraft.ray.startup.plan import check_initial_class
from rayraft.storage.guards.identity import FoundingClass, create_identity, seal
from tests.machine.purses import Purse

# Wallet stays in its test module, where it is packed as bytecode. A test there depends on that.

HEAD = """
import sys
import cloudpickle
from rayraft.ray.startup import initial_class as founding
from rayraft.ray.startup.initial_class import founding_machine, store_initial_class, make_initial_machine
from tests.machine.purses import Purse
from tests.machine.support import run
"""


TALLY = """
import threading
import rayraft
from worth import FACTOR
lock = threading.Lock()

class Tally:
    def __init__(self):
        self.total = 0

    @rayraft.command
    def add(self, number):
        from worth import worth
        with lock:
            self.total += worth(number) * FACTOR
        return self.total
"""
WORTH = """
FACTOR = 1
def worth(number):
    return number * 1
"""


class Files:
    """Modules that the test edits, and processes that import them anew."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.write(TALLY, WORTH)

    def write(self, tally: str, worth: str) -> None:
        (self.directory / "tally.py").write_text(tally)
        (self.directory / "worth.py").write_text(worth)

    def run(self, script: str) -> str:
        done = subprocess.run(
            [sys.executable, "-c", HEAD + script, str(self.directory)],
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(self.directory), *filter(None, sys.path)])},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr[-3000:]
        return done.stdout.strip()


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


KEEP = "import tally; store_initial_class(sys.argv[1], cloudpickle.dumps((tally.Tally, (), {})))"
ADD = """
machine = make_initial_machine(founding_machine(sys.argv[1]))
print(run(machine, "add", 5), machine.cls.__module__, machine.cls.add.__globals__["__file__"])
"""


@pytest.mark.long
def test_stored_initial_class_is_unaffected_by_source_file_edits(files: Files) -> None:
    """This includes what it uses from other modules, and what it imports only when it is called."""
    files.run(KEEP + ADD)
    files.write(TALLY.replace("FACTOR\n", "0\n"), WORTH.replace("* 1", "* 100").replace("= 1", "= 100"))
    assert files.run(ADD) == f"5 tally {files.directory}/tally.py"
    files.write("raise SystemError", "raise SystemError")
    again = "store_initial_class(sys.argv[1], cloudpickle.dumps((Purse, (), {})))"
    assert files.run(again + ADD).startswith("5 tally"), "another class does not replace it"


@pytest.mark.long
def test_planted_bug_that_omits_module_sources_is_caught(files: Files) -> None:
    files.run(
        KEEP.replace(
            "store_initial_class", "founding.attach_module_sources = lambda machine: machine; store_initial_class"
        )
    )
    files.write(TALLY, WORTH.replace("* 1", "* 100"))
    assert not files.run(ADD).startswith("5 tally")


def test_loading_the_initial_class_returns_none_if_it_was_never_stored_or_was_deleted(tmp_path: Path) -> None:
    assert founding_machine(str(tmp_path)) is None
    store_initial_class(str(tmp_path), cloudpickle.dumps((Purse, (), {})))
    assert founding_machine(str(tmp_path)) is not None
    delete_initial_class(str(tmp_path))
    assert founding_machine(str(tmp_path)) is None


def test_corrupt_initial_class_file_raises_storage_error(tmp_path: Path) -> None:
    store_initial_class(str(tmp_path), cloudpickle.dumps((Purse, (), {})))
    content = bytearray((tmp_path / CLASS_FILE).read_bytes())
    content[len(content) // 2] ^= 1
    (tmp_path / CLASS_FILE).write_bytes(content)
    with pytest.raises(StorageError, match="cannot be read"):
        founding_machine(str(tmp_path))


FOUNDED = describe_class(Purse)


def test_missing_initial_class_is_stored_only_if_the_code_is_unchanged() -> None:
    kept, edited = changed(kept=True), changed(code="edited")
    assert check_initial_class("bank", FOUNDED, [kept, FOUNDED])
    assert not check_initial_class("bank", edited, [kept, FOUNDED])


def changed(**parts: object) -> FoundingClass:
    return msgspec.structs.replace(FOUNDED, **parts)


@pytest.mark.parametrize("other", [changed(name="Wallet"), changed(commands=())])
def test_class_check_rejects_a_class_that_was_renamed_or_lost_commands_since_bootstrap(other: FoundingClass) -> None:
    with pytest.raises(BadConfiguration, match=r"bootstrapped with the class Purse .*upgrade\(NewClass\)"):
        check_initial_class("bank", other, [FOUNDED])


def test_class_check_allows_removed_commands_if_the_original_class_is_stored_on_disk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    check_initial_class("bank", changed(commands=()), [changed(kept=True, code="edited")])
    with pytest.raises(BadConfiguration, match=r"Purse .*not Wallet"):
        check_initial_class("bank", changed(name="Wallet"), [changed(kept=True)])
    assert not caplog.text


@pytest.mark.parametrize(
    ("founded", "is_refused"),
    [
        ([FOUNDED, FOUNDED], False),
        ([changed(code="edited")] * 3, True),
        ([changed(code="edited", python=(3, 99))], False),
        ([changed(code="")], False),
        ([], False),
    ],
)
def test_edited_class_replays_a_log_without_a_stored_class_only_if_accepted(
    founded: list[FoundingClass], is_refused: bool
) -> None:
    if is_refused:
        with pytest.raises(BadConfiguration, match=r"Purse was edited since 'bank' was bootstrapped.*upgrade=True"):
            check_initial_class("bank", FOUNDED, founded)
    assert check_initial_class("bank", FOUNDED, founded, accepts_edits=is_refused)


def test_disk_scan_reports_the_initial_class_and_whether_it_is_stored(tmp_path: Path) -> None:
    directory = str(tmp_path / "node-1")
    create_identity(directory, group="bank", cluster_id="c0ffee", node_id=1, voters=(1,))
    seal(directory, FOUNDED)
    (found,) = read_directories(str(tmp_path))
    assert found.identity is not None
    assert (found.identity.founding, found.keeps_class) == (FOUNDED, False)
    store_initial_class(directory, cloudpickle.dumps((Purse, (), {})))
    assert not read_directories(str(tmp_path))[0].keeps_class, "`start` may not be given another one yet"
    record_upgrade_on_disk(directory)
    assert read_directories(str(tmp_path))[0].keeps_class
    assert founding_machine(directory) is not None


def test_class_of_a_notebook_does_not_look_edited_after_calls_have_changed_its_values() -> None:
    cell = """
import rayraft
SEEN = []
class Tally:
    counts = {}
    @rayraft.command
    def add(self, key):
        self.counts[key] = 1
        SEEN.append(key)
"""

    def define(source: str) -> type:
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(source, scope)
        cls: type = scope["Tally"]
        return cls

    machine = make_initial_machine(cloudpickle.dumps((define(cell), (), {})))
    machine.live_object().add("a")
    running = machine.code(()).parts
    assert edited_parts(running, fingerprint_class(define(cell), (), {}).parts) == []
    edited = define(cell.replace("SEEN = []", "SEEN = [0]"))
    assert edited_parts(running, fingerprint_class(edited, (), {}).parts) == ["SEEN"]
