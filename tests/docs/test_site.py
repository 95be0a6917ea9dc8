"""The pages build as a site, without a broken link and with every public name."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import rayraft
from rayraft.cli import all_commands
from tests.docs.pages import ROOT


def test_the_site_builds(tmp_path: Path) -> None:
    pytest.importorskip("mkdocstrings")
    pytest.importorskip("material")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(tmp_path)]
    done = subprocess.run(
        command,
        cwd=ROOT,
        env={**os.environ, "NO_MKDOCS_2_WARNING": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    interface = (tmp_path / "interface.html").read_text()
    elsewhere = {"Settings", "ClientConfig", "Placement"}  # on the page of settings
    functions = {name for name in rayraft.__all__ if not is_error(name)} - elsewhere
    assert not [name for name in functions if f'id="rayraft.{name}"' not in interface]
    commands = (tmp_path / "commands.html").read_text()
    assert not [name for name in all_commands().commands if f"rayraft {name}" not in commands]


def is_error(name: str) -> bool:
    item = getattr(rayraft, name)
    return isinstance(item, type) and issubclass(item, Exception)
