"""Python 3.15's ``lazy import`` counts as any other import."""

import sys
from pathlib import Path

import pytest

from rayraft.machine.code.modules import modules_imported_by
from tests.support import run

needs_lazy_import = pytest.mark.skipif(sys.version_info < (3, 15), reason="it needs the syntax of Python 3.15")
SHOP = """
import rayraft
lazy import prices
lazy from prices import TAXES

class Shop:
    def __init__(self):
        self.total = 0
    @rayraft.command
    def sell(self):
        TAXES.append(1)
        self.total += prices.price() + len(TAXES)
        return self.total
"""


def test_source_of_a_lazily_imported_module_is_found() -> None:
    text = "lazy import a.b, c\nlazy  from .d import (e,\n f)\nif x: lazy import g\nlazy = 1\nlazyimport = h"
    assert modules_imported_by(text, "p.m", package=False) == ["a.b", "c", "p.d", "p.d.e", "p.d.f", "g"]


@needs_lazy_import
@pytest.mark.parametrize("definition", [SHOP, "from shop import Shop"], ids=["script", "module"])
def test_class_is_the_same_before_and_after_its_imports_are_used(tmp_path: Path, definition: str) -> None:
    (tmp_path / "prices.py").write_text("TAXES = []\ndef price():\n    return 10\n")
    (tmp_path / "shop.py").write_text(SHOP)
    program = """
        from rayraft.testing import Sandbox
        with Sandbox() as sandbox:
            shop = sandbox.start(Shop)
            assert shop.sell() == 11
            sandbox.restart()
            assert shop.sell() == 23
        """
    run(f"sys.path.append({str(tmp_path)!r})", definition, program)


@needs_lazy_import
def test_function_is_pickled_with_what_it_imports_lazily() -> None:
    run("""
        import pickle
        from rayraft.machine.code.functions import used_globals
        from rayraft.machine.pickling.arguments import pickle_value
        lazy from fractions import Fraction
        def half():
            return Fraction(1, 2)
        assert pickle.loads(pickle_value(half))() == 0.5
        assert used_globals(half) == {"Fraction": sys.modules["fractions"].Fraction}
        """)
