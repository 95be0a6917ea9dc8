"""The generated reference pages are complete and up to date, and the site builds without broken links."""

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
from rayraft.cli import COMMANDS_BY_PANEL, all_commands
from rayraft.cli.common import HELP_PANEL_TESTING
from rayraft.sharding.handle import ShardedHandle
from tests.docs.pages import ROOT, blocks, links
from tests.releases.interface import RETURNED

DOCS = ROOT / "docs"


@pytest.mark.long
def test_docs_site_builds_in_strict_mode(tmp_path: Path) -> None:
    pytest.importorskip("material")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    environment = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("name", ["api", "cli"])
def test_generated_reference_page_is_up_to_date(name: str) -> None:
    generated = runpy.run_path(str(DOCS / f"{name}_reference.py"))["page"]()
    assert (DOCS / f"reference/{name}.md").read_text() == generated, "run `make docs`"


def test_the_reference_has_every_public_name_and_command() -> None:
    elsewhere = {"Settings", "ClientConfig", "Placement"}  # settings.md
    names = {name for name in rayraft.__all__ if not is_error(name)} - elsewhere
    assert not [name for name in names if f"\n### {name}\n" not in (DOCS / "reference/api.md").read_text()]
    for_users = all_commands().commands.keys() - COMMANDS_BY_PANEL[HELP_PANEL_TESTING].keys()
    assert set(re.findall(r"^### rayraft (\S+)$", (DOCS / "reference/cli.md").read_text(), re.MULTILINE)) == for_users


def test_the_cli_reference_marks_optional_arguments_and_describes_common_options_once() -> None:
    text = (DOCS / "reference/cli.md").read_text()
    assert "rayraft put NAME KEY [VALUE] [OPTIONS]" in text
    assert "rayraft call NAME METHOD [ARGS...] [OPTIONS]" in text
    assert "`, `-n`" in text
    assert text.count("| `--ca-file FILE` |") == 1


def test_the_navigation_has_exactly_the_pages_for_users() -> None:
    listed = re.findall(r"- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    for_users = [str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md") if page.parent != DOCS / "contributing"]
    assert sorted(listed) == sorted(["index.md", "changelog.md", *for_users])


def test_contributing_links_to_every_page_for_contributors() -> None:
    linked = {link.partition("#")[0] for link in links(ROOT / "CONTRIBUTING.md")}
    assert {str(page.relative_to(ROOT)) for page in DOCS.glob("contributing/*.md")} <= linked


def test_the_api_reference_shows_only_standard_and_documented_types() -> None:
    page = (DOCS / "reference/api.md").read_text()
    texts = [block.text for block in blocks(DOCS / "reference/api.md")]
    signatures = [text for text in texts if re.match(r"\w+(: |\((\n|.*\) -> |.*: ))", text)]
    code = "\n".join([*signatures, *re.findall(r"^- `\w+: (.+?)`", page, re.MULTILINE)])
    standard = {*typing.__all__, *vars(builtins), "ActorHandle", "Event", "Path", "PathLike", "UUID", "K", "P", "T"}
    standard -= {"Self", "Awaitable"}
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
    for name in options - {"self", "options"}:
        assert f"    {name}: " in text
        assert f"- `{name}`: " in text


def api_section(heading: str) -> str:
    """Return the text of api.md from ``heading`` to the next heading of the same or a higher level."""
    text = (DOCS / "reference/api.md").read_text().split(f"\n{heading}\n")[1]
    return re.split(rf"\n#{{2,{heading.count('#')}}} ", text)[0]


def is_error(name: str) -> bool:
    item = getattr(rayraft, name)
    return isinstance(item, type) and issubclass(item, Exception)
