"""Several groups of an object start side by side, and each compares the class with what its nodes run."""

import ast
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rayraft.machine import objects
from rayraft.machine.code.functions import parse_source


@pytest.mark.long
def test_parse_source_is_thread_safe() -> None:
    text = Path(objects.__file__).read_text()
    expected = ast.dump(ast.parse(text))
    with ThreadPoolExecutor(8) as pool:
        assert {ast.dump(tree) for tree in pool.map(parse_source, [text] * 40)} == {expected}
