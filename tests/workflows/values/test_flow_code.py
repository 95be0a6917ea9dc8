"""The code of a run has the values of its modules, and imports those that cannot be pickled."""

import importlib
import shutil
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rayraft import Flow
from rayraft.client.handle import Handle
from rayraft.workflows.engine.remote_steps import _pickle_code
from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.code import pack_code
from tests.workflows.support import anew, coord, drain, kept  # noqa: F401

# ruff: noqa: F811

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
SETTINGS = """
    import functools

    RATE, TABLE = 1, {}

    class Limits:
        size = 1

    @functools.cache
    def size():
        return Limits.size

    def describe():
        return RATE, TABLE, size()
"""
BILLING = """
    import dataclasses, rayraft
    from bakery import settings

    @dataclasses.dataclass(slots=True)
    class Bill:
        total: int

    def bill():
        return Bill(7)

    @rayraft.step
    def read():
        return settings.describe()

    def main():
        return settings.RATE, read(), read.remote().result()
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
    assert currency == ("NOK" if module == "oven" or is_local else "EUR"), "only a copy has state set after import"


def test_unpicklable_workflow_argument_is_rejected_even_if_it_is_a_module_global(root: Path) -> None:
    flows = import_flows(root, "bakery/context.py", "lock", "from .context import resource", "resource")
    with pytest.raises(TypeError, match="cannot pickle"):
        pack_code((flows.main, (flows.resource,), {}))


def import_billing(root: Path) -> Any:
    """Import a workflow, and configure its modules."""
    (root / "bakery/__init__.py").touch()
    (root / "bakery/settings.py").write_text(textwrap.dedent(SETTINGS))
    (root / "bakery/billing.py").write_text(textwrap.dedent(BILLING))
    importlib.invalidate_caches()
    billing = importlib.import_module("bakery.billing")
    billing.settings.TABLE["tea"] = 3
    billing.settings.Limits.size = 4
    return billing


def test_each_started_run_keeps_the_values_that_its_modules_had(root: Path, coord: Handle) -> None:
    billing = import_billing(root)
    for rate in (2, 5):
        billing.settings.RATE = rate
        Flow(coord, str(rate), billing.main).start()
    forget_modules()
    drain(coord)
    for rate in (2, 5):
        seen = rate, {"tea": 3}, 4
        assert Flow(coord, str(rate)).result() == (rate, seen, seen)


def test_result_with_slots_loads_as_the_class_of_the_application(root: Path, coord: Handle) -> None:
    billing = import_billing(root)
    run = Flow(coord, "bill", billing.bill).start()
    drain(coord)
    assert run.result() == billing.Bill(7)


def test_remote_step_of_an_application_gets_the_values_of_its_modules(root: Path) -> None:
    billing = import_billing(root)
    classes = pack_code((billing.main, (), {})).classes.copy()
    billing.settings.RATE = 2
    data = _pickle_code(billing.read.function, classes, [], is_argument=False)
    forget_modules()
    assert Classes().load_code(data)() == (2, {"tea": 3}, 4)
