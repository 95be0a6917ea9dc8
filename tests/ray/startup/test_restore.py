"""Where `rayraft restore` finds the class of a backup. Without Ray: the test looks at what would be started."""

import contextlib
import importlib
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cloudpickle
import pytest
from typer.testing import CliRunner

from rayraft.cli.common import app
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.startup import restore
from rayraft.ray.startup.options import StartOptions
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.snapshot.file_store import FileSnapshotStore

MODULE = "class Shop:\n    pass\n\n\nclass Other:\n    pass\n"


@pytest.fixture
def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a backup of a group whose class is in a module beside the file. Nobody has imported it yet."""
    (tmp_path / "corner_shop.py").write_text(MODULE)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    machine = cloudpickle.dumps((importlib.import_module("corner_shop").Shop, (), {}))
    snapshots = FileSnapshotStore(tmp_path / "snapshots")
    size = snapshots.save(SnapshotMeta(1, 1), lambda stream: None)
    header = BackupHeader(
        group="shop", cluster_id="c", index=1, term=1, taken_at=0.0, machine_name="corner_shop.Shop", machine=machine,
        rayraft="", snapshot_bytes=size,
    )  # fmt: skip
    with BackupWriter(tmp_path / "file") as writer:
        writer.write_header(header)
        writer.write(snapshots.read(SnapshotMeta(1, 1), 0, size))
        writer.commit()
    del sys.modules["corner_shop"]
    monkeypatch.setattr(sys, "path", [path for path in sys.path if path not in ("", str(tmp_path), os.getcwd())])
    return tmp_path / "file"


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[type]:
    classes: list[type] = []

    def start(options: StartOptions, *_: object) -> Any:
        classes.append(options.cls)
        return SimpleNamespace(_close=lambda: None, cluster=SimpleNamespace(found=None))

    # The classes here have no methods.
    template = SimpleNamespace(machine=b"", actor_options={})
    monkeypatch.setattr(restore, "check_arguments", lambda cls, *_: StartOptions(template, cls, None, 3, 0))
    monkeypatch.setattr(restore, "start_object", start)
    monkeypatch.setattr(restore, "_successor_id", lambda *_: "new")  # it would start Ray
    monkeypatch.setattr("rayraft.cli.backup.ray_session", lambda *_, **__: contextlib.nullcontext())
    return classes


def invoke(file: Path, *options: str) -> str:
    command = ["restore", str(file), "--name", "new", "--data-dir", str(file.parent / "new"), *options]
    result = CliRunner().invoke(app, command, env={"COLUMNS": "200", "NO_COLOR": "1", "TERM": "dumb"})
    return str(result.output)


def test_restore_imports_the_class_from_the_current_directory(
    backup: Path, started: list[type], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An installed command has another directory on its path than `python -m`."""
    monkeypatch.chdir(backup.parent)
    assert "restored from" in invoke(backup)
    assert "restored from" in invoke(backup, "--class", "corner_shop:Other")
    assert [machine.__name__ for machine in started] == ["Shop", "Other"]
    assert "cannot import 'corner_shop:Gone'" in invoke(backup, "--class", "corner_shop:Gone")


def test_restore_names_a_missing_class_and_suggests_the_class_option(
    backup: Path, started: list[type], monkeypatch: pytest.MonkeyPatch
) -> None:
    (backup.parent / "elsewhere").mkdir()
    monkeypatch.chdir(backup.parent / "elsewhere")
    said = invoke(backup)
    assert "corner_shop.Shop" in said
    assert "--class MODULE:CLASS" in said
    assert not started
