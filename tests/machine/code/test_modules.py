"""A class runs with the source that its modules had when it was packed, whatever their files contain later."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import ClassNotLoadable
from rayraft.machine.code import modules
from rayraft.machine.code.classes import (
    attach_sources,
    load_class,
    load_initial_class,
    pack_class,
    read_attached_sources,
    shipped_sources,
)
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.code.modules import (
    KEYVALUE_MODULE,
    collect_module_sources,
    modules_imported_by,
    uninstall_overlay,
    unpack_sources,
)
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from tests.machine.support import ask, run

LEDGER = '''
from __future__ import annotations
import dataclasses, enum, functools, logging, threading, time
import installed
import rayraft
from . import rates
from .inner import deep
import spaces.one

log = logging.getLogger(__name__)
lock = threading.Lock()
started = time.time()
seen = {}
PRICES = {"tea": 2}

class Planet(enum.Enum):
    EARTH = (1, 2)
    def __init__(self, near, far):
        self.near = near

class Plugin:
    kinds = {}
    def __init_subclass__(cls, kind):
        Plugin.kinds[kind] = cls

class Sub(Plugin, kind="sub"):
    pass

@dataclasses.dataclass
class Item:
    name: str
    price: int = 1

    def shout(self):
        with lock:
            return self.name.upper()

@functools.lru_cache
def price(name):
    return PRICES[name] * rates.RATE

@functools.singledispatch
def kind(value):
    return "thing"

@kind.register
def _(value: int):
    return "number"

class Ledger:
    """Holds items."""
    def __init__(self):
        self.items = []

    @rayraft.command
    def put(self, item: Item):
        with lock:
            self.items.append(item)
        seen[item.name] = started
        return [isinstance(item, Item), Planet.EARTH.near, price("tea"), kind(3), deep.DEPTH, spaces.one.ONE,
                list(Plugin.kinds), installed.NUMBER]

    @rayraft.command
    def late(self):
        from .later import late
        return late()

    @rayraft.query
    def last(self):
        return self.items[-1], Planet.EARTH
'''
FILES = {
    "bank/__init__.py": "from .ledger import Ledger",
    "bank/ledger.py": LEDGER,
    "bank/rates.py": "import bank\nRATE = 1",
    "bank/later.py": "def late():\n    return 7",
    "bank/inner/__init__.py": "",
    "bank/inner/deep.py": "from ..rates import RATE\nDEPTH = 1",
    "spaces/one.py": "ONE = 5",
    "site-packages/installed.py": "NUMBER = 1",
}
PUT = [True, 1, 2, "number", 1, 5, ["sub"], 1]


class Project:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.files = dict(FILES)
        self.write()

    def write(self) -> None:
        for name, text in self.files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_text(text)

    def edit(self, file: str, old: str, new: str) -> None:
        assert old in self.files[file]
        self.files[file] = self.files[file].replace(old, new, 1)
        self.write()

    def ledger(self) -> Any:
        """Return the class as another process imports it."""
        forget()
        return importlib.import_module("bank").Ledger


def forget() -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] in ("bank", "spaces", "installed")]:
        del sys.modules[name]
    importlib.invalidate_caches()


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    monkeypatch.syspath_prepend(str(tmp_path / "site-packages"))
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # two edits within one second
    yield Project(tmp_path)
    uninstall_overlay()
    forget()


def founding(cls: type) -> bytes:
    return attach_sources(cloudpickle.dumps((cls, (), {})), cls, (), {})


def test_user_modules_are_stored_but_installed_packages_are_not(project: Project) -> None:
    kept = read_attached_sources(founding(project.ledger()))
    assert kept is not None
    own = {"bank", "bank.ledger", "bank.rates", "bank.later", "bank.inner", "bank.inner.deep", "spaces", "spaces.one"}
    assert set(unpack_sources(kept.sources)) == own | {KEYVALUE_MODULE}


def change_everything(project: Project) -> None:
    project.edit("bank/rates.py", "RATE = 1", "RATE = 100")
    project.edit("bank/later.py", "7", "700")
    project.edit("bank/inner/deep.py", "DEPTH = 1", "DEPTH = 100")
    project.edit("spaces/one.py", "5", "500")
    project.edit("bank/ledger.py", '"tea": 2', '"tea": 3')
    project.edit("bank/ledger.py", "(1, 2)", "(3, 4)")


def test_class_runs_the_source_stored_at_bootstrap_even_after_its_files_are_edited(project: Project) -> None:
    machine = founding(project.ledger())
    change_everything(project)
    forget()
    founded = ObjectMachine(*load_initial_class(machine))
    item = importlib.import_module("bank.ledger").Item("tea")
    assert run(founded, "put", item) == PUT
    assert run(founded, "late") == 7
    assert ask(founded, "last")[0] == item
    assert len(cloudpickle.dumps(founded._object)) < 200, "by name, as any object of a module"


def test_class_loads_from_stored_source_after_its_files_are_gone(project: Project) -> None:
    machine = founding(project.ledger())
    (project.path / "bank").rename(project.path / "other")
    forget()
    founded = ObjectMachine(*load_initial_class(machine))
    assert run(founded, "late") == 7


def test_loading_an_upgrade_does_not_replace_imported_modules(project: Project) -> None:
    old = project.ledger()
    packed = pack_class(old)
    project.edit("bank/later.py", "7", "700")
    new = project.ledger()
    loaded = load_class(packed)
    assert loaded.cls not in (old, new)
    assert importlib.import_module("bank").Ledger is new, "imports find what they found"
    assert (loaded.cls().late(), new().late()) == (700, 700)
    with loaded.using_stored_modules():
        assert loaded.cls().late() == 7


def test_upgrade_gives_stored_values_the_classes_of_the_edited_modules(project: Project) -> None:
    """The modules use a lock, which cannot be pickled. The module that has it need not be."""
    founded = ObjectMachine(*load_initial_class(founding(project.ledger())))
    run(founded, "put", importlib.import_module("bank.ledger").Item("tea"))
    uninstall_overlay()
    project.edit("bank/ledger.py", "name.upper()", "name.title()")
    packed = pack_class(project.ledger())
    founded.instance.initial_class.names.overlay.install()  # type: ignore[attr-defined]
    founded.upgrades.dry_run(founded.upgrades.pickled_state(), packed)
    assert run(founded, UPGRADE_COMMAND, 0, packed) == 1
    assert founded._object.items[0].shout() == "Tea"


def test_editing_a_module_too_large_to_store_makes_the_class_unloadable(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modules, "MAX_MODULE_CHARS", 200)
    machine = founding(project.ledger())
    project.edit("bank/rates.py", "RATE = 1", "RATE = 2")
    forget()
    assert run(ObjectMachine(*load_initial_class(machine)), "late") == 7
    project.edit("bank/ledger.py", '"tea": 2', '"tea": 3')
    forget()
    uninstall_overlay()
    with pytest.raises(ClassNotLoadable, match=r"ledger\.py has changed since"):
        load_initial_class(machine)


@pytest.mark.parametrize(
    ("text", "imported"),
    [
        ("import a, b.c as d", {"a", "b.c"}),
        ("def f():\n    from a.b import c, d", {"a.b", "a.b.c", "a.b.d"}),
        ("from a import (  # why\n    b,\n    c as d,\n)", {"a", "a.b", "a.c"}),
        ("from a import b, \\\n    c", {"a", "a.b", "a.c"}),
        ("from . import a", {"here.there", "here.there.a"}),
        ("from .. import a", {"here", "here.a"}),
        ("from ..other import a", {"here.other", "here.other.a"}),
        ("if True: import a; from b import c", {"a", "b", "b.c"}),
        ("important = 1\nfrom_there = 2", set()),
    ],
)
def test_import_scanner_finds_nested_relative_and_multiline_imports(text: str, imported: set[str]) -> None:
    assert imported <= set(modules_imported_by(text, "here.there.me", package=False))
    if not imported:
        assert modules_imported_by(text, "here.there.me", package=False) == []


def test_source_size_limit_drops_the_most_indirect_imports_first(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modules, "MAX_TOTAL_SOURCE_CHARS", len(LEDGER) + 100)
    project.ledger()
    assert "bank.ledger" in collect_module_sources(["bank.ledger"])
    assert KEYVALUE_MODULE not in collect_module_sources(["bank.ledger"])


# --- what was edited --------------------------------------------------------------------------------------------------


def compare(project: Project, machine: bytes) -> list[str]:
    """Compare a node that runs ``machine`` with a process that has imported the files."""
    forget()
    running = ObjectMachine(*load_initial_class(machine))
    run(running, "put", importlib.import_module("bank.ledger").Item("tea"))
    run(running, "late")
    there = fingerprint_class(running.cls, [], shipped_sources(running.cls))
    uninstall_overlay()
    new = project.ledger()
    kept = read_attached_sources(founding(new))
    assert kept is not None
    return edited_parts(there.parts, fingerprint_class(new, there.modules, unpack_sources(kept.sources)).parts)


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "old", "new", "parts"),
    [
        ("bank/ledger.py", "self.items[-1]", "self.items[0]", ["Ledger.last"]),
        ("bank/ledger.py", '"tea": 2', '"tea": 3', ["PRICES"]),
        ("bank/ledger.py", 'return "thing"', 'return "object"', ["kind"]),
        ("bank/ledger.py", "(1, 2)", "(1, 3)", ["Planet.EARTH"]),
        ("bank/rates.py", "RATE = 1", "RATE = 2", ["bank.rates.RATE"]),
        ("bank/later.py", "7", "8", ["bank.later"]),
        ("spaces/one.py", "5", "6", ["spaces.one.ONE"]),
        ("bank/ledger.py", "import dataclasses", "# as ever\nimport dataclasses", []),
        ("bank/ledger.py", "Holds items", "Holds all items", []),
        ("bank/ledger.py", "class Sub", "def unused():\n    pass\n\nclass Sub", []),
        ("site-packages/installed.py", "1", "2", []),
    ],
)
def test_fingerprint_comparison_names_the_edited_definition(
    project: Project, file: str, old: str, new: str, parts: list[str]
) -> None:
    machine = founding(project.ledger())
    assert compare(project, machine) == []
    project.edit(file, old, new)
    assert compare(project, machine) == parts
