"""The generated reference pages are complete and up to date, and the site builds without broken links."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import rayraft
from rayraft.cli import all_commands
from tests.docs.pages import ROOT

DOCS = ROOT / "docs"


def test_the_site_builds(tmp_path: Path) -> None:
    pytest.importorskip("material")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(tmp_path)]
    environment = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("name", ["api", "cli"])
def test_a_generated_page_is_up_to_date(name: str) -> None:
    generated = runpy.run_path(str(DOCS / f"{name}_reference.py"))["page"]()
    assert (DOCS / f"{name}.md").read_text() == generated, "run `make docs`"


def test_the_reference_has_every_public_name_and_command() -> None:
    elsewhere = {"Settings", "ClientConfig", "Placement", "after_end", "formerly"}  # settings.md, compatibility.md
    names = {name for name in rayraft.__all__ if not is_error(name)} - elsewhere
    assert not [name for name in names if f"\n### {name}\n" not in (DOCS / "api.md").read_text()]
    assert not [name for name in all_commands().commands if f"### rayraft {name}" not in (DOCS / "cli.md").read_text()]


def test_every_page_is_in_the_navigation() -> None:
    assert not [page for page in DOCS.glob("*.md") if f"- {page.name}" not in (ROOT / "mkdocs.yml").read_text()]


def is_error(name: str) -> bool:
    item = getattr(rayraft, name)
    return isinstance(item, type) and issubclass(item, Exception)
