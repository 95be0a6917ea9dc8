"""Constants, weak references and hidden variables give the answers of a plain instance after a restart."""

import importlib
from typing import Any

import pytest

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.sharding.attributes.initial import global_digests
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.machine.wire.requests import HIDDEN_VARIABLE_RULES
from rayraft.testing import Sandbox
from tests.machine.code.test_compatibility import Deployment, forget_modules, group  # noqa: F401
from tests.machine.support import run, saved

IMPORTS = "import contextvars, datetime, functools, itertools, sqlite3, weakref\nclass Box:\n    count = 0\n"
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
BUMP = "box = {}; box.count += 1; return box.count"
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
IDS = "ids = itertools.count(1)\nturns = itertools.cycle('aabacbdab')\n"
PROGRAMS |= {
    f"IDs in {cache}": {
        "top": IDS + f"@functools.{cache}\ndef id_for(name, kind=0): return next(ids)",
        "step": "return id_for(next(turns)), id_for(next(turns)), id_for(1, kind=2), id_for('a')",
    }
    for cache in ("cache", "lru_cache(3)", "lru_cache(3, typed=True)")
}
PROGRAMS |= {
    "IDs in a recursive cache": {
        "top": IDS + "@functools.cache\ndef id_for(path): return path and (id_for(path[1:]), next(ids))",
        "step": "return id_for(next(turns) + 'b')",
    },
    "context variable": {
        "top": "USER = contextvars.ContextVar('user', default=0)",
        "step": "USER.set(USER.get() + 1); return USER.get()",
    },
    "generic function": {
        "top": "@functools.singledispatch\ndef show(x): return 'any'",
        "step": "shown = show(1), show(''); show.register(int, lambda x: 'int'); return shown",
    },
    "reference with a callback": {
        "member": "def gone(self, ref): self.count += 1",
        "init": "self.count = 0; self.refs = []",
        "step": "self.box = Box(); self.refs.append(weakref.ref(self.box, self.gone)); return self.count",
    },
    "cache": {"top": "@functools.cache\ndef get(name): return Box()", "step": BUMP.format("get('a')")},
    "bounded cache": {
        "top": "@functools.lru_cache(2)\ndef get(name): return Box()",
        "step": BUMP.format("get(name=1)"),
    },
    "cache with a default": {"top": "@functools.cache\ndef get(seen=[]): return seen", "step": "return len(get())"},
    "cache of a named function": {"top": "def make(x): return [x]\nget = functools.cache(make)"}
    | {"step": "return get(1), make([])"},
    "default": {"top": "def get(a=1, seen=[], *, b=2): seen.append(a + b); return seen", "step": "return [*get()]"},
    "default instance": {"top": "def get(box=Box()): return box", "step": BUMP.format("get()")},
    "descriptor": {
        "top": "class Next:\n    last = 0\n    def __get__(self, *_): self.last += 1; return self.last",
        "member": "number = Next()",
        "step": "return self.number",
    },
    "proxy": {"init": "self.box = Box(); self.weak = weakref.proxy(self.box)"}
    | {"step": "self.box.count += 1; return self.weak.count"},
    "dead proxies": {
        "init": "self.dead = [weakref.proxy(Box()), weakref.proxy(lambda: None)]",
        "step": "self.dead.append(weakref.proxy(Box())); return [*map(callable, self.dead)]",
    },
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
# The object and a variable refer to each other. Only a snapshot saves both together.
SHARED = {
    "global": {"top": "FEES = {'a': 1}", "init": "self.fees = FEES", "step": "FEES['a'] += 1; return self.fees['a']"},
    "class attribute": {"member": "FEES = []", "init": "self.all = [[self.FEES]]"}
    | {"step": "self.FEES.append(1); return len(self.all[0][0])"},
    "cached result": {
        "top": "@functools.lru_cache\ndef get(): return Box()",
        "init": "self.box = get()",
        "step": "get().count += 1; return self.box.count",
    },
    "cached method": {"member": "@functools.cache\n    def get(self): return Box()", "step": BUMP.format("self.get()")},
    "outdated cached method": {
        "member": "@functools.lru_cache(2)\n    def quote(self, n): return n * self.rate",
        "init": "self.rate = 1",
        "step": "self.rate += 1; return self.quote(self.rate), self.quote(2)",
    },
    "IDs from a class attribute": {
        "top": "@functools.cache\ndef id_for(name): Store.last += 1; return Store.last",
        "member": "last = 0",
        "step": "return id_for('a')",
    },
    "context variable without a default": {
        "member": "USER = contextvars.ContextVar('user')",
        "step": "self.USER.set(self.USER.get(0) + 1); return self.USER.get()",
    },
    "descriptor by instance": {
        "top": "class Field:\n    def __init__(self): self.data = weakref.WeakKeyDictionary()\n"
        "    def __get__(self, obj, cls): return self if obj is None else self.data.setdefault(obj, Box())",
        "member": "box = Field()",
        "step": BUMP.format("self.box"),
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


@pytest.mark.parametrize("name", PROGRAMS | SHARED)
def test_restart_changes_no_answer(shop: Deployment, name: str) -> None:
    plain = start(shop, **(PROGRAMS | SHARED)[name])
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


def test_dead_proxies_in_a_global_survive_a_restart(shop: Deployment) -> None:
    start(shop, top="DEAD = []", step="DEAD.append(weakref.proxy(Box())); return len(DEAD)")
    for count in (1, 2, 3):
        assert call(shop) == count
        restart(shop)


def test_changed_constant_without_equality_is_refused(shop: Deployment) -> None:
    start(shop, top="MARK = Box(); MARK.count = 0", step="self.box = MARK; MARK.count += 1; return self.box is MARK")
    call(shop)
    with shop.on_node(), pytest.raises(StateNotPreserved, match="the constant MARK"):
        saved(shop.machine)


def test_older_entry_does_not_roll_back_a_default(shop: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    start(shop, **PROGRAMS["default"])
    monkeypatch.setattr(APPLY_CONTEXT, "rules", HIDDEN_VARIABLE_RULES - 1)
    with pytest.raises(ValueError, match=r"^$"):
        call(shop, "fail")
    assert call(shop) == [3, 3]


def test_pure_cache_and_uncompared_constant_are_not_saved(shop: Deployment) -> None:
    top = "KEY = 'secret'\n@functools.cache\ndef table(): return ['row' * len(KEY)]\n"
    top += "@functools.cache\ndef depth(n): return n and depth(n - 1) + 1"
    start(shop, top=top, step="return len(KEY), len(table()), depth(400)")
    assert call(shop) == (6, 1, 400)
    with shop.on_node():
        snapshot = saved(shop.machine)
    assert b"row" not in snapshot
    assert b"secret" not in snapshot


def test_edited_constant_leaves_the_stored_value(shop: Deployment) -> None:
    program = {"member": "", "init": "self.item = MARK", "step": "return self.item is MARK, self.item"}
    start(shop, top="MARK = 'old mark'", **program)
    shop.run_script("from shop_models import Store", shop_models="MARK = 'new mark'" + STORE.format(**program))
    shop.upgrade()
    assert call(shop) == (False, "old mark")


def test_pure_caches_do_not_count_as_changes_of_a_shard(shop: Deployment) -> None:
    top = "@functools.cache\ndef hours(n): return [datetime.time(n).hour]"
    start(shop, top=top, member="@functools.cache\n    def table(self): return [1]", step="hours(1), self.table()")
    for _ in range(2):
        call(shop)
        assert global_digests(shop.machine.instance) == {}
        restart(shop)


FINALIZE = "self.box = Box(); weakref.finalize(self.box, {}, 1)"


@pytest.mark.parametrize("callback", ["self.closed.append", "lambda n: self.closed.append(n)"])
def test_finalizer_that_changes_the_state_is_refused(shop: Deployment, callback: str) -> None:
    start(shop, init="self.closed = []", step=FINALIZE.format(callback))
    for _ in range(2):
        with pytest.raises(BadCall, match=r"weakref\.finalize.*weakref\.ref"):
            call(shop)
    assert shop.machine.instance.obj.closed == []


def test_finalizer_from_a_constructor_is_refused(shop: Deployment) -> None:
    start(shop, init="self.closed = []; " + FINALIZE.format("self.closed.append"), step="pass")
    with shop.on_node(), pytest.raises(BadConfiguration, match=r"weakref\.finalize"):
        shop.machine.snapshots.check_picklable()


@pytest.mark.parametrize(
    "step",
    [FINALIZE.format("abs") + "; return []", "weakref.finalize(Box(), self.closed.append, 1); return self.closed"],
)
def test_finalizer_that_loses_nothing_is_allowed(shop: Deployment, step: str) -> None:
    plain = start(shop, init="self.closed = []", step=step)
    assert call(shop) == plain.step()


CONNECT = """
def connect():
    db = sqlite3.connect(':memory:', check_same_thread=False); db.execute('create table t (x)'); return db
"""


@pytest.mark.parametrize(
    "top",
    [
        "DB = connect()\ndef get(): return DB",
        "DB = None\ndef get():\n    global DB\n    DB = DB or connect(); return DB",
        "@functools.cache\ndef get(): return connect()",
    ],
)
@pytest.mark.filterwarnings("ignore:unclosed database")
def test_write_to_a_global_database_is_refused(shop: Deployment, top: str) -> None:
    member = "@rayraft.command\n    def count(self): return get().execute('select count(*) from t').fetchone()[0]"
    start(shop, top=CONNECT + top, member=member, step="get().execute('insert into t values (1)')")
    for _ in range(2):
        with pytest.raises(BadCall, match=r"SQLite database in memory.*serialize"):
            call(shop)
        assert call(shop, "count") == 0
    with Sandbox() as sandbox:
        store = sandbox.start(shop.script["Store"])
        for _ in range(2):
            with pytest.raises(BadCall, match=r"SQLite database in memory.*serialize"):
                store.step()
            assert store.count() == 0
            sandbox.restart()
