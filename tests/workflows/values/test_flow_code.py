"""The code of a run refers to the user's modules by name, and comes with their source."""

import importlib
import shutil
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.code import pack_code

RESOURCES = {
    "variable": "import contextvars\nresource = contextvars.ContextVar('tenant')",
    "lock": "import threading\nresource = threading.Lock()",
    "connections": "import sqlite3\nresource = [sqlite3.connect(':memory:')]",
    "client": "import threading, types\nresource = types.SimpleNamespace(pool=threading.RLock())",
}
FLOWS = """
    import rayraft
    {statement}

    currency = "EUR"

    @rayraft.step
    def use():
        return {name}

    def main(*_):
        return use(), currency

    def make():
        return lambda: (use(), {name} and currency)
"""


def forget_modules() -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] in ("bakery", "oven")]:
        del sys.modules[name]


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "bakery").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    forget_modules()


def import_flows(root: Path, file: str, resource: str, statement: str, name: str) -> Any:
    (root / "bakery/__init__.py").touch()
    (root / file).write_text(RESOURCES[resource])
    (root / "bakery/flows.py").write_text(textwrap.dedent(FLOWS).format(statement=statement, name=name))
    importlib.invalidate_caches()
    return importlib.import_module("bakery.flows")


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize(
    ("module", "resource", "statement", "name"),
    [
        ("bakery.context", "variable", "from bakery import context", "context.resource"),
        ("bakery.context", "lock", "import bakery.context", "bakery.context.resource"),
        ("bakery.context", "connections", "from .context import resource as renamed", "renamed"),
        ("bakery", "client", "from . import resource", "resource"),
        ("oven", "lock", "from oven import resource", "resource"),
    ],
)
def test_worker_imports_unpicklable_globals_from_the_shipped_modules(
    root: Path, module: str, resource: str, statement: str, name: str, is_local: bool
) -> None:
    file = "bakery/__init__.py" if module == "bakery" else f"{module.replace('.', '/')}.py"
    flows = import_flows(root, file, resource, statement, name)
    flows.currency = "NOK"
    code = pack_code((flows.make() if is_local else flows.main, (), {}))
    forget_modules()
    shutil.rmtree(root)
    with code.modules.overlay().installed():
        used, currency = Classes().load_code(code.data)[0]()
        assert used is sys.modules[module].resource
    assert currency == ("NOK" if is_local else "EUR"), "only a copy has state set after import"


def test_unpicklable_workflow_argument_is_rejected_even_if_it_is_a_module_global(root: Path) -> None:
    flows = import_flows(root, "bakery/context.py", "lock", "from .context import resource", "resource")
    with pytest.raises(TypeError, match="cannot pickle"):
        pack_code((flows.main, (flows.resource,), {}))
