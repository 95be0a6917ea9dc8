"""Constants and weak references give the answers of a plain instance after a restart."""

import importlib
from typing import Any

import pytest

from rayraft.machine.snapshots import StateNotPreserved
from rayraft.testing import Sandbox
from tests.machine.code.test_compatibility import Deployment, forget_modules, group  # noqa: F401
from tests.machine.support import run, saved

IMPORTS = "import datetime, functools, itertools, sqlite3, weakref\nclass Box:\n    count = 0\n"
STORE = """
class Store:
    {member}
    def __init__(self):
        {init}
    @rayraft.command
    def step(self):
        {step}
    @rayraft.command(atomic=True)
    def fail(self):
        self.step()
        raise ValueError
"""
MARKS = {
    "str": "'<removed task>'",
    "bytes": "b'<removed>'",
    "tuple": "(None, 'removed')",
    "frozenset": "frozenset('ab')",
    "nan": "float('nan')",
    "int": "10**20",
    "list": "[]",
    "date": "datetime.date(1, 1, 1)",
    "dataclass": "Mark('removed')\n",
    "instance": "Box()\nMARK.name = 'removed'",
}
PROGRAMS = {
    f"{kind} constant": {
        "top": f"@dataclasses.dataclass(frozen=True)\nclass Mark:\n    name: str\nMARK = {value}",
        "init": "self.items = [MARK]",
        "step": "self.items.append(MARK); return [each is MARK for each in self.items]",
    }
    for kind, value in MARKS.items()
}
PROGRAMS |= {
    "proxy": {"init": "self.box = Box(); self.weak = weakref.proxy(self.box)"}
    | {"step": "self.box.count += 1; return self.weak.count"},
    "reference": {
        "init": "self.weak = weakref.ref(box := Box()); self.box = box; self.dead = weakref.ref(Box())",
        "step": "return self.weak() is self.box, self.dead()",
    },
    "weak containers": {
        "init": "self.boxes = [Box(), Box(), Box(), Box(), Box()]; self.set = weakref.WeakSet(self.boxes); "
        "self.values = weakref.WeakValueDictionary(enumerate(self.boxes)); "
        "self.keys = weakref.WeakKeyDictionary(dict.fromkeys(self.boxes))",
        "step": "self.boxes.pop(); return len(self.set), [*self.values], len(self.keys)",
    },
}


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("group")


def start(shop: Deployment, *, step: str, top: str = "", member: str = "", init: str = "pass") -> Any:
    """Start a group, and return a plain instance of another copy of its class."""
    source = IMPORTS + top + STORE.format(member=member, init=init, step=step)
    shop.run_script("from shop_models import Store", shop_models=source)
    shop.start()
    exec("import dataclasses, rayraft\n" + source, plain := {"__name__": "__main__"})
    return plain["Store"]()  # type: ignore[operator]


def call(shop: Deployment, method: str = "step") -> Any:
    with shop.on_node():
        return run(shop.machine, method)


def restart(shop: Deployment) -> None:
    forget_modules()
    shop.restart()


@pytest.mark.parametrize("name", PROGRAMS)
def test_restart_changes_no_answer(shop: Deployment, name: str) -> None:
    plain = start(shop, **PROGRAMS[name])
    for _ in range(3):
        restart(shop)
        assert call(shop) == plain.step()


@pytest.mark.parametrize("name", PROGRAMS)
def test_rollback_and_upgrade_change_no_answer(shop: Deployment, name: str) -> None:
    plain = start(shop, **PROGRAMS[name])
    for _ in range(2):
        with pytest.raises(ValueError, match=r"^$"):
            call(shop, "fail")
        assert call(shop) == plain.step()
    shop.upgrade()
    assert call(shop) == plain.step()


@pytest.mark.parametrize("name", PROGRAMS)
def test_sandbox_gives_the_same_answers(shop: Deployment, name: str) -> None:
    plain = start(shop, **PROGRAMS[name])
    forget_modules()
    with Sandbox() as sandbox:
        store = sandbox.start(importlib.import_module("shop_models").Store)
        for _ in range(2):
            assert store.step() == plain.step()
            sandbox.restart()


def test_changed_constant_without_equality_is_refused(shop: Deployment) -> None:
    start(shop, top="MARK = Box(); MARK.count = 0", step="self.box = MARK; MARK.count += 1; return self.box is MARK")
    call(shop)
    with shop.on_node(), pytest.raises(StateNotPreserved, match="the constant MARK"):
        saved(shop.machine)


def test_edited_constant_leaves_the_stored_value(shop: Deployment) -> None:
    program = {"member": "", "init": "self.item = MARK", "step": "return self.item is MARK, self.item"}
    start(shop, top="MARK = 'old mark'", **program)
    shop.run_script("from shop_models import Store", shop_models="MARK = 'new mark'" + STORE.format(**program))
    shop.upgrade()
    assert call(shop) == (False, "old mark")
