"""Each package's docstring says what is inside and where to start reading."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = sorted(file.parent for file in (ROOT / "rayraft").rglob("__init__.py"))


@pytest.mark.parametrize("package", PACKAGES, ids=lambda package: package.relative_to(ROOT).as_posix())
def test_a_package_docstring_has_a_summary_and_names_existing_files_to_start_with(package: Path) -> None:
    docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text())) or ""
    summary, _, guide = docstring.partition("\n\n")
    assert summary
    assert guide.startswith("Start with `")
    assert len([line for line in docstring.splitlines() if line]) <= 6
    paths = re.findall(r"`([\w/-]+(?:/|\.(?:py|md|yml|html)))`", docstring)
    assert not [path for path in paths if not (package / path).exists() and not (ROOT / path).exists()]
