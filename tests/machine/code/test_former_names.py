"""Classes that move to another module after objects of them were stored."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.errors import BadConfiguration, Unreadable
from rayraft.machine.code import former_names
from rayraft.machine.code.classes import attach_sources, load_initial_class, pack_class
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.unpickling import loads_result
from tests.machine.support import ask, run

ITEM = """
from dataclasses import dataclass
import rayraft
{}
@dataclass(frozen=True)
class Item:
    name: str
"""
STORE = """
import rayraft
from {} import Item
class Stock:
    def __init__(self):
        self.items = {{}}
    @rayraft.command
    def add(self, item):
        self.items[item] = self.items.get(item, 0) + 1
        return self.items[item]
    @rayraft.query
    def all(self):
        return self.items
"""
Program = Callable[..., Any]


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Program]:
    """Return what a program finds in its files, after these were replaced."""
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # files change faster than their time stamps
    names = ("stock_old", "stock_new", "stock")

    def forget() -> None:
        uninstall_overlay()
        for name in names:
            sys.modules.pop(name, None)
        former_names.classes_by_former_name.clear()
        importlib.invalidate_caches()

    def start(module: str, mark: str = "") -> Any:
        forget()
        for name in names:
            (tmp_path / f"{name}.py").unlink(missing_ok=True)
        (tmp_path / f"{module}.py").write_text(ITEM.format(mark))
        (tmp_path / "stock.py").write_text(STORE.format(module))
        return SimpleNamespace(**vars(importlib.import_module("stock")))

    yield start
    forget()


def founded(first: Any) -> ObjectMachine:
    return ObjectMachine(
        *load_initial_class(attach_sources(cloudpickle.dumps((first.Stock, (), {})), first.Stock, (), {}))
    )


def test_objects_of_a_class_moved_to_another_module_load_once_its_old_name_is_declared(program: Program) -> None:
    first = program("stock_old")
    sent = cloudpickle.dumps(first.Item("lamp"))
    machine = founded(first)
    assert run(machine, "add", first.Item("lamp")) == 1
    second = program("stock_new")
    assert machine.upgrades.lost_classes(pack_class(second.Stock)) == ["stock_old.Item"]
    assert not former_names.is_class_available("stock_old.Item")
    with pytest.raises(Unreadable, match=r'renamed_from\("stock_old.Item"\)'):
        loads_result(sent)
    second = program("stock_new", '@rayraft.renamed_from("stock_old.Item")')
    packed = pack_class(second.Stock)
    assert former_names.is_class_available("stock_old.Item")
    assert loads_result(sent) == second.Item("lamp")
    assert machine.upgrades.lost_classes(packed) == []
    run(machine, UPGRADE_COMMAND, 0, packed)
    assert run(machine, "add", second.Item("lamp")) == 2
    assert ask(machine, "all") == {second.Item("lamp"): 2}


@pytest.mark.parametrize("name", ["Item", "models.", "", 5])
def test_former_class_name_without_a_module_is_rejected(name: Any) -> None:
    with pytest.raises(BadConfiguration, match="the old name with its module"):
        rayraft.renamed_from(name)
