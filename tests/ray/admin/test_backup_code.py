"""A restored backup runs the code that wrote it."""

import importlib
import sys
from pathlib import Path
from typing import Any

import pytest

import rayraft

METERS = """
import rayraft
UNITS = 1

class Track:
    def __init__(self):
        self.length = 7 * UNITS

    @rayraft.command
    def meters(self):
        return self.length / UNITS, UNITS
"""
MIGRATION = """
    @classmethod
    def __rayraft_migrate__(cls, old):
        new = cls()
        new.length = old.length * UNITS
        return new
"""


@pytest.mark.cluster
def test_restore_runs_the_stored_code_and_migrates_to_a_given_class(
    start_group: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install(source: str) -> Any:
        (tmp_path / "stored_track.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        sys.modules.pop("stored_track", None)
        return importlib.import_module("stored_track")

    start_group(install(METERS).Track, "track", nodes=1).cluster.backup(path := tmp_path / "backup")
    new = install(METERS.replace("UNITS = 1", "UNITS = 1000") + MIGRATION)
    for name, cls, units in ("stored", None, 1), ("given", new.Track, 1000):
        start_group.names.append(name)
        copy = rayraft.restore(path, cls, name=name, nodes=1, data_dir=tmp_path / name, supervise=False)
        assert copy.meters() == (7, units)
    assert sys.modules.pop("stored_track") is new
