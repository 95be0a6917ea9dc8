"""The names that the features take from the core. `python -m tests.test_seams` writes their list again."""

import ast
from collections import defaultdict
from collections.abc import Iterator
from importlib.util import resolve_name
from pathlib import Path

import pytest

from tests.test_layering import ALWAYS, FEATURES, PACKAGE, files_of

LIST = Path(__file__).with_name("seams.txt")
# What every package may use does not count, nor does the replicated state of the features themselves.
NOT_THE_CORE = tuple(f"rayraft.{package}." for package in (*ALWAYS, *FEATURES, "machine.coordination"))


def dotted(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


def imports(tree: ast.AST, package: str) -> Iterator[tuple[str, str]]:
    """Yield the local and the full name of everything that is imported."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                yield (alias.asname, alias.name) if alias.asname else (top, top)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                yield alias.asname or alias.name, f"{module}.{alias.name}"


def core_names_in(source: str, package: str, modules: set[str]) -> set[str]:
    """Return the core's names that a text imports, or reaches as attributes of the ``modules`` that it imports."""
    tree = ast.parse(source)
    attributes = defaultdict(set)  # by the text before the dot
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            attributes[ast.unparse(node.value)].add(node.attr)

    def reached(local: str, full: str) -> Iterator[str]:
        yield full
        if full in modules:
            for attribute in attributes[local]:
                yield from reached(f"{local}.{attribute}", f"{full}.{attribute}")

    names = {name for local, full in imports(tree, package) for name in reached(local, full)}
    return {name for name in names if name.startswith("rayraft.") and not f"{name}.".startswith(NOT_THE_CORE)}


def taken_from_the_core() -> set[str]:
    modules = {dotted(file) for file in PACKAGE.rglob("*.py")}
    files = [file for room in FEATURES for file in files_of(room)]
    return {name for file in files for name in core_names_in(file.read_text(), dotted(file.parent), modules)}


@pytest.mark.long
def test_the_list_has_exactly_the_names_that_the_features_take_from_the_core() -> None:
    taken, listed = taken_from_the_core(), set(LIST.read_text().split())
    rewrite = f"python -m {__name__}"
    assert not taken - listed, f"use a name in {LIST.name}, or move the code into the feature. Or else: {rewrite}"
    assert not listed - taken, f"remove these from {LIST.name}, or they could return unnoticed: {rewrite}"


@pytest.mark.parametrize(
    "source",
    [
        "from rayraft.ray.private import secret",
        "from ..ray.private import secret as other",
        "from rayraft.ray import private; private.secret()",
        "from rayraft import ray as core; core.private.secret.field",
        "import rayraft.ray.private; rayraft.ray.private.secret",
        "def f():\n    import rayraft.ray.private as hidden\n    return hidden.secret",
    ],
)
def test_a_name_is_found_however_it_is_imported(source: str) -> None:
    modules = {"rayraft", "rayraft.ray", "rayraft.ray.private"}
    assert core_names_in(source, "rayraft.gateway", modules) - modules == {"rayraft.ray.private.secret"}


if __name__ == "__main__":
    LIST.write_text("".join(f"{name}\n" for name in sorted(taken_from_the_core())))
