"""Modules keep their old names, wherever their files are."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

import rayraft
from rayraft.legacy.module_names import MERGED, MOVED, REMOVED_PACKAGES
from tests.support import run

PACKAGE = Path(rayraft.__file__).parent
TOOLS = ("rayraft.lab.", "rayraft.cli.")  # no stored data or other version refers to their modules
DELETED = {"rayraft.coordination.replay.lists", "rayraft.replica.hugepages"}


def has_file(module: str) -> bool:
    path = PACKAGE.joinpath(*module.split("."))
    return path.with_suffix(".py").exists() or (path / "__init__.py").exists()


def test_each_old_name_leads_to_a_file_and_hides_none() -> None:
    assert not [name for name in (*MOVED.values(), *MERGED.values()) if not has_file(name)]
    assert not [name for name in (*MOVED, *MERGED, *REMOVED_PACKAGES) if has_file(name)]
    assert len({*MOVED.values()}) == len(MOVED), "a file runs under one name: list the others in MERGED"
    assert not MOVED.keys() & MERGED.keys()


@pytest.mark.long
def test_moved_module_is_one_object_that_has_its_old_name() -> None:
    for old, current in MOVED.items():
        module = import_module(f"rayraft.{current}")
        assert module is import_module(f"rayraft.{old}")
        assert module.__name__ == module.__spec__.name == f"rayraft.{old}"


def test_old_name_in_a_renamed_package_is_an_alias() -> None:
    assert import_module("rayraft.lab.bench.report.metrics") is import_module("rayraft.bench.report.metrics")
    assert find_spec("rayraft.lab.bench.missing") is None


@pytest.mark.long
def test_every_runtime_module_of_1_1_0_can_be_found() -> None:
    command = ["git", "ls-tree", "-r", "--name-only", "84ad2dc3", "rayraft"]
    listing = subprocess.run(command, cwd=PACKAGE.parent, capture_output=True, text=True, check=False)
    if listing.returncode:
        pytest.skip("the history of this copy does not go back to 84ad2dc3")
    files = [file.removesuffix(".py") for file in listing.stdout.split() if file.endswith(".py")]
    names = [file.removesuffix("/__init__").replace("/", ".") for file in files]
    runtime = [name for name in names if not name.startswith(TOOLS)]
    assert {name for name in runtime if name not in sys.modules and find_spec(name) is None} == DELETED


def test_fresh_process_loads_and_writes_a_name_from_a_removed_package() -> None:
    run("""
        import pickle
        stored = b"crayraft.coordination.replay.classes\\nknown_class\\n"
        loaded = pickle.loads(stored + b".")
        from rayraft.workflows.values.classes import known_class
        assert loaded is known_class
        assert pickle.dumps(known_class, 0).startswith(stored)
        """)
