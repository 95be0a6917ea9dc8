"""A run executes the stored source of its modules, in a process that has another version of them or none."""

import importlib
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rayraft import Flow
from rayraft.client.handle import Handle
from rayraft.machine.pickling.portable import find_code
from rayraft.workflows.values.code import pack_code, pack_code_as_source
from tests.workflows.support import anew, coord, drain, kept  # noqa: F401

# ruff: noqa: F811

FILES = {
    "__init__": "",
    "late": "VERSION = '{version}'",
    "grain": """
import dataclasses, functools, threading

LOCK = threading.Lock()

@dataclasses.dataclass
class Sack:
    weight: "int"
    def label(self): return "{version}", self.weight

class Empty(Exception): pass

@functools.cache
def price(): return "{version}"

def yield_of(kind):
    return {{"{version}": 1}}[kind]
""",
    "flows": """
import rayraft
import mill.grain
from tests.workflows.support import flow
from . import grain
from .grain import Empty, Sack

@rayraft.step
def grind(sack, price):
    with grain.LOCK:
        if not sack.weight:
            raise Empty
        return Sack(sack.weight - 1), price()

def child(sack):
    from mill import late
    return late.VERSION, sack.label()

def main(sack):
    ground, price = grind(sack, mill.grain.price)
    try:
        grind(ground, grain.price)
    except Empty:
        rayraft.receive()
    remote, _ = grind.remote(sack, grain.price).result()
    return type(ground) is type(remote) is Sack, price, flow("child", child, ground).start().result()

@rayraft.step
def look_up():
    return grain.yield_of("rye")

def failing():
    return look_up()
""",
}


def forget_mill() -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "mill"]:
        del sys.modules[name]


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield tmp_path / "mill"
    forget_mill()


def deploy(root: Path, version: str, header: str = "") -> Any:
    forget_mill()
    root.mkdir(exist_ok=True)
    for name, text in FILES.items():
        (root / f"{name}.py").write_text(header + text.format(version=version))
    importlib.invalidate_caches()
    return importlib.import_module("mill.flows")


def test_code_of_a_module_that_cannot_be_pickled_holds_no_bytecode(root: Path) -> None:
    flows = deploy(root, "old")
    code = pack_code((flows.main, (flows.Sack(1), flows.grind, flows.grain.price), {}))
    assert find_code(code.data) == ""
    assert {f"mill.{name}" for name in ("flows", "grain", "late")} <= code.modules.overlay().sources.keys()


def test_module_of_a_value_that_pickles_as_its_name_is_stored(root: Path) -> None:
    code = pack_code_as_source((id, (deploy(root, "old").grain.price,), {}))
    assert "mill.grain" in code.modules.overlay().sources


@pytest.mark.parametrize("is_deleted", [False, True])
def test_run_and_its_child_keep_their_version(root: Path, coord: Handle, is_deleted: bool) -> None:
    flows = deploy(root, "old")
    Flow(coord, "main", flows.main, flows.Sack(1)).start()
    drain(coord)
    deploy(root, "newer")
    if is_deleted:
        forget_mill()
        shutil.rmtree(root)
    own = {name: module for name, module in sys.modules.items() if name.startswith("mill")}
    Flow(coord, "main").send("go")
    drain(coord)
    assert Flow(coord, "main").result() == (True, "old", ("old", ("old", 0)))
    assert {name: module for name, module in sys.modules.items() if name.startswith("mill")} == own


@pytest.mark.parametrize("change", ["none", "edited", "deleted"])
def test_traceback_shows_the_stored_lines(root: Path, coord: Handle, change: str) -> None:
    run = Flow(coord, "main", deploy(root, "old").failing).start()
    if change == "edited":
        deploy(root, "newer", header="# a comment\n" * 3)
    elif change == "deleted":
        shutil.rmtree(root)
    drain(coord)
    error = run.status()["error"]
    assert "grain.py" in error
    assert 'return {"old": 1}[kind]' in error
    assert 'return grain.yield_of("rye")' in error
