"""The names that the features take from the core. `python -m tests.test_seams` writes their list again."""

import ast
from pathlib import Path

import pytest

from tests.test_layering import ALWAYS, FEATURES, files_of

LIST = Path(__file__).with_name("seams.txt")
# What every package may use does not count, nor does the replicated state of the features themselves.
NOT_THE_CORE = tuple(f"rayraft.{package}." for package in (*ALWAYS, *FEATURES, "machine.coordination"))


def taken_from_the_core() -> set[str]:
    nodes = (node for room in FEATURES for file in files_of(room) for node in ast.walk(ast.parse(file.read_text())))
    names = {f"{node.module}.{alias.name}" for node in nodes if type(node) is ast.ImportFrom for alias in node.names}
    return {name for name in names if name.startswith("rayraft.") and not name.startswith(NOT_THE_CORE)}


@pytest.mark.long
def test_the_features_take_no_further_names_from_the_core() -> None:
    new = taken_from_the_core().difference(LIST.read_text().split())
    assert not new, f"use a name in {LIST.name}, or move the code into the feature. Or else: python -m {__name__}"


if __name__ == "__main__":
    LIST.write_text("".join(f"{name}\n" for name in sorted(taken_from_the_core())))
