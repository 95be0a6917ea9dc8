"""What a command has taken from a file, a socket or a process outlasts a replay."""

from __future__ import annotations

import functools
import importlib.metadata
import logging
import os
import socket
import sqlite3
import subprocess
import sys
import traceback
import warnings
import zoneinfo
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.raft.types import NodeId
from tests.replica.test_agreement import Agreeing

SIZES = pytest.mark.parametrize("voters", [(1,), (1, 2, 3)], ids=["one", "three"])


@functools.cache
def read_once(path: str) -> str:
    return Path(path).read_text()


def read_in_thread(path: Path) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(path.read_text).result()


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


def test_later_calls_that_use_a_cached_file_are_saved(upload: Path) -> None:
    group = Agreeing(Importer, voters=(1,))
    for _ in range(2):
        group.call("load_cached", str(upload))
    read_once.cache_clear()
    upload.write_text("other")
    group.restart_all()
    assert group.state() == ["first", "first"]


@SIZES
@pytest.mark.parametrize("is_deleted", [False], ids=["changed"])
def test_call_that_a_crash_left_unanswered_runs_again_and_is_saved(
    is_deleted: bool, voters: tuple[NodeId, ...], upload: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Agreeing(Importer, voters=voters)
    monkeypatch.setattr(group.elect().compaction, "request_snapshot", lambda: None)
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
