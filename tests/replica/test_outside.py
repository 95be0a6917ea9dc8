"""What a command has taken from a file, a socket or a process outlasts a replay."""

import functools
import importlib.metadata
import io
import linecache
import logging
import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
import zoneinfo
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.ambient import time_zone
from rayraft.machine.calls import encode_call
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.modules import Overlay, Source
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.recursion import save_to_bytes
from rayraft.machine.pickling.unpickling import ShippedClasses
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NodeId
from rayraft.workflows.engine.threads import adopt_threads
from tests.replica.support import ask
from tests.replica.test_agreement import Agreeing, refusals

SIZES = pytest.mark.parametrize("voters", [(1,), (1, 2, 3)], ids=["one", "three"])


@functools.cache
def read_once(path: str) -> str:
    return Path(path).read_text()


def read_in_thread(path: Path) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(path.read_text).result()


@functools.cache
def lasting_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1)


def compute_in_thread(path: Path) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sum, [1, 2]).result()


def bind_socket(path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))


def log_to_file(path: Path) -> None:
    with closing(logging.FileHandler(path, delay=True)) as handler:
        handler.emit(logging.makeLogRecord({"msg": "text"}))


def import_module(path: Path) -> None:
    importlib.import_module("imported_in_command")
    del sys.modules["imported_in_command"]


OUTSIDE_ACTIONS: dict[str, Callable[[Path], Any]] = {
    "read": lambda path: path.read_bytes(),
    "line": lambda path: linecache.getline(str(path), 1),
    "write": lambda path: path.write_text("text"),
    "list": lambda path: os.listdir(path.parent),
    "glob": lambda path: list(path.parent.glob("*")),
    "remove": lambda path: path.unlink(missing_ok=True),
    "database": lambda path: sqlite3.connect(path.with_suffix(".db")).close(),
    "socket": bind_socket,
    "process": lambda path: subprocess.run(["true"], check=True),
    "thread": read_in_thread,
}
HARMLESS_ACTIONS: dict[str, Callable[[Path], Any]] = {
    "import": import_module,
    "logging": log_to_file,
    "traceback": lambda path: traceback.StackSummary.from_list([(str(path), 1, "name", None)]).format(),
    "warning": lambda path: warnings.formatwarning("text", UserWarning, str(path), 1),
    "time zone": lambda path: zoneinfo.ZoneInfo.no_cache("Asia/Tokyo"),
    "package": lambda path: Path(pytest.__file__).read_bytes(),
    "version": lambda path: importlib.metadata.version("pytest"),
    "memory": lambda path: sqlite3.connect(":memory:").close(),
    "computing thread": compute_in_thread,
}


class Importer:
    def __init__(self) -> None:
        self.rows: list[str] = []

    @rayraft.command
    def act(self, action: str, path: str) -> None:
        (OUTSIDE_ACTIONS | HARMLESS_ACTIONS)[action](Path(path))

    @rayraft.command
    def add(self, row: str) -> None:
        self.rows.append(row)

    @rayraft.command
    def load(self, path: str) -> None:
        self.rows.append(Path(path).read_text())

    @rayraft.command(atomic=True)
    def load_atomically(self, path: str) -> None:
        self.load(path)

    @rayraft.command
    def load_later(self, path: str) -> None:
        rayraft.after(0.01, self.load, path)

    @rayraft.command(when=lambda self, path: bool(Path(path).read_text()))
    def add_when_filled(self, path: str) -> None:
        self.rows.append("first")

    @rayraft.command
    def load_cached(self, path: str) -> None:
        self.rows.append(read_once(path))

    @rayraft.command
    def load_in_pool(self, path: str) -> None:
        self.rows.append(self.preview(path))

    @rayraft.query
    def preview(self, path: str) -> str:
        return lasting_pool().submit(Path(path).read_text).result()

    @rayraft.query
    def state(self) -> list[str]:
        return self.rows


class MigratedImporter(Importer):
    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> MigratedImporter:
        new = cls()
        new.load(old.rows[0])
        return new


@pytest.fixture
def upload(tmp_path: Path) -> Path:
    path = tmp_path / "upload"
    path.write_text("first")
    return path


@pytest.mark.parametrize("action", [*OUTSIDE_ACTIONS, *HARMLESS_ACTIONS])
def test_only_use_of_the_outside_world_takes_a_snapshot(
    action: str, upload: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload.with_name("imported_in_command.py").write_text("with open(__file__):\n    pass\n")
    monkeypatch.syspath_prepend(upload.parent)
    group = Agreeing(Importer, voters=(1,))
    assert group.call("act", action, str(upload)) is None
    assert group.snapshot_count == len(group.warnings) == (action in OUTSIDE_ACTIONS)


def test_thread_is_observed_in_a_process_that_has_run_a_workflow(upload: Path) -> None:
    adopt_threads()
    group = Agreeing(Importer, voters=(1,))
    group.call("act", "thread", str(upload))
    assert group.snapshot_count == 1


def test_thread_that_a_query_has_started_is_observed_in_a_command(upload: Path) -> None:
    group = Agreeing(Importer, voters=(1,))
    with lasting_pool():
        group.until(ask(group.elect(), "preview", str(upload)).__len__)
        assert group.snapshot_count == 0
        group.call("load_in_pool", str(upload))
    lasting_pool.cache_clear()
    assert group.snapshot_count == 1


@SIZES
def test_one_access_costs_one_snapshot(voters: tuple[NodeId, ...], upload: Path) -> None:
    group = Agreeing(Importer, voters=voters)
    results = group.elect().machine.observer.results
    group.call("load_cached", str(upload))
    salted_at = results.latest.entry
    [warning] = group.warnings
    assert warning.startswith("Importer.load_cached has used a file")
    assert f"(open {str(upload)!r})" in warning
    for _ in range(5):
        group.call("load_cached", str(upload))
    assert results.salted_at == salted_at
    assert not group.warnings

    read_once.cache_clear()
    group.call("load_cached", str(upload))
    assert results.salted_at > salted_at


@SIZES
@pytest.mark.parametrize("is_deleted", [False, True], ids=["changed", "deleted"])
@pytest.mark.parametrize("method", ["load", "load_atomically", "load_later", "add_when_filled"])
def test_acknowledged_rows_outlast_their_file(
    method: str, is_deleted: bool, voters: tuple[NodeId, ...], upload: Path
) -> None:
    group = Agreeing(Importer, voters=voters)
    group.call(method, str(upload))
    group.rest(0.1)
    group.call("add", "second")
    upload.write_text("")
    if is_deleted:
        upload.unlink()
    group.restart_all()
    assert group.state() == ["first", "second"]


@SIZES
def test_migration_outlasts_its_file(voters: tuple[NodeId, ...], upload: Path) -> None:
    group = Agreeing(Importer, voters=voters)
    group.call("add", str(upload))
    group.send_encoded(encode_call(UPGRADE_COMMAND, (0, pack_class(MigratedImporter)), {}))
    upload.unlink()
    group.restart_all()
    assert group.state() == ["first"]
    assert not group.warnings


@SIZES
def test_replay_that_fills_a_cache_is_accepted_and_saved(voters: tuple[NodeId, ...], upload: Path) -> None:
    read_once(str(upload))
    group = Agreeing(Importer, voters=voters)
    for _ in range(2):
        group.call("load_cached", str(upload))
    read_once.cache_clear()
    group.restart_all()
    assert group.state() == ["first", "first"]


def test_later_calls_that_use_a_cached_file_are_saved_once_the_group_is_idle(upload: Path) -> None:
    group = Agreeing(Importer, voters=(1,), idle_snapshot_delay=1.0)
    for _ in range(2):
        group.call("load_cached", str(upload))
    group.rest(5.0)
    read_once.cache_clear()
    upload.write_text("other")
    group.restart_all()
    assert group.state() == ["first", "first"]


@SIZES
@pytest.mark.parametrize("is_deleted", [False, True], ids=["changed", "deleted"])
def test_call_that_a_crash_left_unanswered_runs_again_and_is_saved(
    is_deleted: bool, voters: tuple[NodeId, ...], upload: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Agreeing(Importer, voters=voters)
    monkeypatch.setattr(group.elect().snapshots.compaction, "request_snapshot", lambda is_idle=False: None)
    answers = group.caller.submit(group.elect(), "load", str(upload))
    group.rest(1.0)
    assert not answers
    upload.write_text("second")
    if is_deleted:
        upload.unlink()
    for _ in range(2):
        group.restart_all()
        assert group.state() == ([] if is_deleted else ["second"])
        upload.write_text("third")


# --- time zones -------------------------------------------------------------------------------------------------------


class Calendar:
    def __init__(self) -> None:
        self.hours: list[int] = []

    @rayraft.command
    def add(self, timestamp: int) -> None:
        self.hours.append(time.localtime(timestamp).tm_hour)

    @rayraft.query
    def state(self) -> list[int]:
        return self.hours


@pytest.fixture
def set_zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    def set_zone(name: str) -> None:
        monkeypatch.setenv("TZ", name)
        time.tzset()

    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize("source", ["log", "snapshot", "backup"])
@pytest.mark.parametrize("zone", ["Asia/Tokyo", "JST-9", ":/usr/share/zoneinfo/Asia/Tokyo"])
def test_group_keeps_its_time_zone(zone: str, source: str, set_zone: Callable[[str], None]) -> None:
    set_zone(zone)
    group = Agreeing(Calendar, voters=(1,))
    group.call("add", 0)
    backup = save_to_bytes(group.elect().machine.backup_view())
    if source == "snapshot":
        group.elect().snapshots.compaction.request_snapshot()
        group.until(lambda: group.snapshot_count)
    set_zone("America/New_York")
    if source == "backup":
        group = Agreeing(Calendar, voters=(1,))
        group.elect().machine.restore(io.BytesIO(backup))
        assert time.localtime(0).tm_hour == 9
    else:
        group.restart_all()
        group.call("add", 3600)
        assert group.state() == [9, 10]


def test_machine_without_the_zones_file_uses_its_rule(
    set_zone: Callable[[str], None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    set_zone("Asia/Tokyo")
    zone = time_zone.local_zone()
    set_zone("UTC0")
    monkeypatch.setattr(time_zone, "ZONE_DIRECTORY", tmp_path)
    time_zone.use_zone(zone)
    assert os.environ["TZ"] == "JST-9"


# --- values from the time of an import --------------------------------------------------------------------------------

SHOP = """
import logging, os, random, re, threading
import rayraft

LOG, LOCK, RNG, WORD = logging.getLogger(__name__), threading.Lock(), random.Random(), re.compile("a")
HERE = os.path.dirname(__file__)
ACTIONS = {"double": lambda value: 2 * value}
RATE = int(os.environ["SHOP_RATE"])
UNUSED = os.environ["SHOP_UNUSED"]

class Shop:
    FEE = int(os.environ["SHOP_FEE"])

    def __init__(self):
        self.total = 0

    @rayraft.command
    def add(self, amount):
        assert LOG and LOCK and RNG and WORD and HERE and ACTIONS
        self.total += amount * RATE + self.FEE

    @rayraft.query
    def state(self):
        return self.total, UNUSED
"""


class Shops(Agreeing):
    """Each node imports the module again, from a directory of its own."""

    def __init__(self, root: Path, **settings: Any) -> None:
        self.root = root
        super().__init__(voters=(1,), **settings)

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        directory = tempfile.mkdtemp(dir=self.root)
        sys.path.append(directory)
        overlay = Overlay({"import_shop": Source(SHOP, f"{directory}/import_shop.py", package=False)})
        cls = overlay.import_module("import_shop").Shop
        machine = ReplicatedMachine(ObjectMachine(cls, names=ShippedClasses({}, overlay)))
        machine.record_outcomes(lambda: InstalledPackages({}))
        return machine


@pytest.mark.parametrize("variable", ["RATE", "FEE", "UNUSED"])
def test_replay_with_another_import_time_value_is_refused(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in ("RATE", "FEE", "UNUSED"):
        monkeypatch.setenv(f"SHOP_{name}", "1")
    group = Shops(tmp_path)
    group.call("add", 5)
    monkeypatch.setenv(f"SHOP_{variable}", "2")
    group.restart_all()
    if variable != "UNUSED":
        group.until(lambda: refusals(group))
        assert f"{variable} in class version 0" in refusals(group)[0]
        monkeypatch.setenv(f"SHOP_{variable}", "1")
        group.restart_all()
    assert group.state()[0] == 6
