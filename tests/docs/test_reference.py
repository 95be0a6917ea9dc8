"""The pages to look things up say what the code says: settings, errors, commands, links."""

import ast
import dataclasses
import inspect
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

import rayraft.testing
from rayraft import errors
from rayraft.ray.sharding.cluster import ShardedCluster
from tests.docs.pages import PAGES, ROOT, anchors, links, page_id, prose, rows

DOCS = ROOT / "docs"
UNITS = {"s": 1.0, "ms": 0.001, "KiB": 1 << 10, "MiB": 1 << 20}
_CODE = re.compile(r"`([^`]+)`")
INTERNAL_VARIABLES = {
    # A benchmark passes these to its own child processes.
    "RAYRAFT_BENCH_COMMAND",
    "RAYRAFT_BENCH_DIRECTORY_TAG",
    "RAYRAFT_BENCH_HOST",
    "RAYRAFT_BENCH_ROUND_TRIPS",
    # Chaos runs set this for their nodes.
    "RAYRAFT_TEST_BACKGROUND_SYNC",
}


def defaults(kind: Any) -> dict[str, Any]:
    if issubclass(kind, msgspec.Struct):
        return {field.name: getattr(kind(), field.name) for field in msgspec.structs.fields(kind)}
    fields = [field for field in dataclasses.fields(kind) if field.name != "channels"]  # only stored data needs it
    return {field.name: getattr(kind(), field.name) for field in fields}


def written(cell: str) -> Any:
    """The value that a table gives: a Python value in code marks, or a number with its unit."""
    if found := _CODE.fullmatch(cell):
        return eval(found[1], {"ClientConfig": rayraft.ClientConfig})
    if cell in ("True", "False", "None"):
        return {"True": True, "False": False, "None": None}[cell]
    number, _, unit = cell.replace(",", "").partition(" ")
    return float(number) * UNITS.get(unit, 1)


def settings_page_rows(first_column: str) -> list[list[str]]:
    """The rows of the settings page's tables that have this first column."""
    tables: dict[str, list[list[str]]] = {"Setting": [], "Variable": []}
    table = tables["Setting"]
    for row in rows(DOCS / "reference/settings.md"):
        if row[0].startswith("`"):
            table.append(row)
        else:
            table = tables[row[0]]
    return tables[first_column]


def variables_in_source() -> set[str]:
    """Every string in the package that is exactly the name of a RAYRAFT_ variable."""
    sources = (path.read_text() for path in (ROOT / "rayraft").rglob("*.py"))
    nodes = (node for source in sources if "RAYRAFT_" in source for node in ast.walk(ast.parse(source)))
    strings = (node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
    return {text for text in strings if re.fullmatch(r"RAYRAFT_\w+", text)}


def test_settings_page_lists_every_setting_with_its_default() -> None:
    expected = [
        item for kind in (rayraft.Settings, rayraft.ClientConfig, rayraft.Placement) for item in defaults(kind).items()
    ]
    shown = [(row[0].strip("`"), row[1]) for row in settings_page_rows("Setting")]
    assert sorted(name for name, _ in shown) == sorted(name for name, _ in expected)
    values = dict(expected)
    wrong = {name: (cell, values[name]) for name, cell in shown if written(cell) != pytest.approx(values[name])}
    assert not wrong


def test_settings_page_lists_every_environment_variable_that_is_not_internal() -> None:
    shown = [name for row in settings_page_rows("Variable") for name in _CODE.findall(row[0])]
    own = [name for name in shown if name.startswith("RAYRAFT_")]
    assert sorted([*own, *INTERNAL_VARIABLES]) == sorted(variables_in_source())


def test_errors_page_lists_every_exception_class() -> None:
    kinds = {name for name, kind in vars(errors).items() if inspect.isclass(kind) and issubclass(kind, Exception)}
    shown = [row[0].strip("`") for row in rows(DOCS / "reference/errors.md") if row[0].startswith("`")]
    assert sorted(shown) == sorted(kinds - {"ArchiveError", "RayraftError", "StorageError"})


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_internal_links_point_to_existing_pages_and_headings(page: Path) -> None:
    for link in links(page):
        if "://" in link:
            continue
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        assert target.exists(), f"{page.name} links to {link}"
        assert not anchor or anchor in anchors(target), (
            f"{page.name} links to {link}, and {target.name} has no such heading"
        )


def test_every_page_is_linked_from_the_readme_or_another_page() -> None:
    linked = {
        (page.parent / link.partition("#")[0]).resolve() for page in PAGES for link in links(page) if "://" not in link
    }
    assert {page for page in PAGES if page.name != "README.md"} <= linked


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_api_names_mentioned_in_the_docs_exist(page: Path) -> None:
    """`rayraft.name`, `cluster.name` and `Settings(name=...)` in code marks."""
    for code in _CODE.findall(prose(page)):
        for name in re.findall(r"^rayraft\.(?!io/)(\w+)", code):
            assert hasattr(rayraft, name), f"{page.name}: {code}"
        for name in re.findall(r"\bcluster\.(?!yaml)(\w+)", code):
            known_to = (rayraft.Cluster, ShardedCluster)
            assert any(hasattr(kind, name) for kind in known_to) or name == "found", f"{page.name}: {code}"
        for kind, arguments in re.findall(r"\b(Settings|ClientConfig)\(([^()]*)", code):
            known = defaults(getattr(rayraft, kind))
            assert all(name in known for name in re.findall(r"(\w+)=", arguments)), f"{page.name}: {code}"
