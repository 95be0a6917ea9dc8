"""The generated reference pages are complete and up to date, and the site builds without broken links."""

from __future__ import annotations

import builtins
import inspect
import os
import re
import runpy
import subprocess
import sys
import typing
from pathlib import Path

import pytest

import rayraft
from rayraft.cli import all_commands
from rayraft.cli.common import HELP_PANEL_ESSENTIALS
from rayraft.cli.index import COMMANDS_BY_PANEL
from rayraft.sharding.handle import ShardedHandle
from tests.docs.pages import PAGES, ROOT, blocks, rows
from tests.releases.interface import RETURNED

DOCS = ROOT / "docs"


@pytest.mark.long
def test_docs_site_builds_in_strict_mode(tmp_path: Path) -> None:
    pytest.importorskip("material")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(tmp_path)]
    environment = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("name", ["api", "cli"])
def test_generated_reference_page_is_up_to_date(name: str) -> None:
    generated = runpy.run_path(str(DOCS / f"{name}_reference.py"))["page"]()
    assert (DOCS / f"reference/{name}.md").read_text() == generated, "run `make docs`"


def test_the_reference_has_every_public_name_and_command() -> None:
    elsewhere = {"Settings", "ClientConfig", "Placement", "after_end", "formerly"}  # settings.md, compatibility.md
    names = {name for name in rayraft.__all__ if not is_error(name)} - elsewhere
    assert not [name for name in names if f"\n### {name}\n" not in (DOCS / "reference/api.md").read_text()]
    assert not [
        name for name in all_commands().commands if f"### rayraft {name}" not in (DOCS / "reference/cli.md").read_text()
    ]


def test_every_page_is_in_the_navigation() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text()
    assert not [page for page in DOCS.rglob("*.md") if f"- {page.relative_to(DOCS)}" not in navigation]


def test_the_api_reference_starts_with_the_essentials() -> None:
    page = (DOCS / "reference/api.md").read_text()
    listed = [row[0].split("`")[1] for row in rows(DOCS / "reference/api.md") if row[0].startswith("[`")]
    assert {"start", "connect", "command", "query", "Handle", "Cluster", "benchmark"} <= {*listed}
    assert len(listed) <= 12
    assert re.findall(r"^### (\w+)$", page, re.MULTILINE)[: len(listed)] == listed


def test_the_api_reference_shows_only_standard_and_documented_types() -> None:
    page = (DOCS / "reference/api.md").read_text()
    texts = [block.text for block in blocks(DOCS / "reference/api.md")]
    signatures = [text for text in texts if re.match(r"\w+(: |\((\n|.*\) -> |.*: ))", text)]
    code = "\n".join([*signatures, *re.findall(r"^- `\w+: (.+?)`", page, re.MULTILINE)])
    standard = {*typing.__all__, *vars(builtins), "Event", "Path", "PathLike", "K", "P", "T"} - {"Self", "Awaitable"}
    documented = {*re.findall(r"^### (\w+)$", page, re.MULTILINE), *rayraft.__all__}
    assert len(signatures) > 150
    assert {*re.findall(r"\b[A-Z_]\w*", re.sub(r"'.*?'", "", code))} <= standard | documented


@pytest.mark.parametrize("name", sorted(RETURNED.keys() - {"Method"}))
def test_the_api_reference_documents_the_stable_members_of_returned_types(name: str) -> None:
    text = api_section(f"### {name}")
    assert not [each for each in RETURNED[name].split() if f"- `{each}: " not in text and f".{each}\n" not in text]


def test_api_reference_documents_the_found_attribute_of_the_cluster_class() -> None:
    assert "found: Found | None" in api_section("#### Cluster.found")


def test_the_api_reference_documents_every_handle_option() -> None:
    options = {name for kind in (rayraft.Handle, ShardedHandle) for name in inspect.signature(kind.options).parameters}
    text = api_section("#### Handle.options")
    for name in options - {"self", "options", "timeout", "in_parts"}:
        assert f"    {name}: " in text
        assert f"- `{name}`: " in text


def test_the_api_reference_states_the_timeout_and_duration_rules_once() -> None:
    page = (DOCS / "reference/api.md").read_text()
    assert page.count("`timeout` and `timeout_s` are interchangeable") == 1
    assert page.count("also accept a `datetime.timedelta`") == 1


def test_the_cli_reference_starts_with_the_essential_commands() -> None:
    essentials = [*COMMANDS_BY_PANEL[HELP_PANEL_ESSENTIALS]]
    commands = re.findall(r"^### rayraft ([\w-]+)$", (DOCS / "reference/cli.md").read_text(), re.MULTILINE)
    assert commands[: len(essentials)] == essentials


def api_section(heading: str) -> str:
    """Return the text of api.md from ``heading`` to the next heading of the same or a higher level."""
    text = (DOCS / "reference/api.md").read_text().split(f"\n{heading}\n")[1]
    return re.split(rf"\n#{{2,{heading.count('#')}}} ", text)[0]


def is_error(name: str) -> bool:
    item = getattr(rayraft, name)
    return isinstance(item, type) and issubclass(item, Exception)


def test_the_guides_stay_within_their_word_limits() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text().partition("nav:")[2].partition("- guarantees.md")[0]
    pages = [line.split()[-1] for line in navigation.splitlines() if line.endswith(".md")]
    words = {
        page: len((ROOT / "README.md" if page == "index.md" else DOCS / page).read_text().split()) for page in pages
    }
    assert {page: count for page, count in words.items() if count > 1000} == {}
    assert len(words) >= 20
    assert sum(words.values()) < 15_000


def test_the_handwritten_manual_for_users_stays_within_its_word_limit() -> None:
    pages = [page for page in PAGES if page.parent.name != "contributing" and page.stem not in ("api", "cli")]
    assert sum(len(page.read_text().split()) for page in pages) <= 50_000
