"""A reshard neither copies, resets nor drops an attribute that calls reach through code which it cannot follow."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import pytest

from rayraft import BadCall
from tests.sharding.test_attributes import Object

SOURCE = """
import functools, operator, rayraft
from types import MappingProxyType

def draw(shop, key):
    shop.x += 1
    shop.rows[key] = shop.x

def forward(shop, key):
    TABLE[0](shop, key)

def size(shop):
    return len(shop.rows)

def logged(method):
    @functools.wraps(method)
    def wrapper(self, *args):
        return method(self, *args)
    return wrapper

def timed(method):
    def wrapper(*args):
        return method(*args)
    return wrapper

TABLE = [draw]
generic = functools.singledispatch(lambda shop, key: None)

class Part:
    def __init__(self, owner):
        self.owner = owner

    def run(self, key):
        draw(self.owner, key)

class Descriptor:
    def __get__(self, shop, cls):
        return functools.partial(draw, shop)

class Base:
    def touch(self, key):
        self.rows[key] = 0

@rayraft.by_key("rows")
class Shop(Base):
    def __init__(self):
        self.rows, self.x = dict(), 0
        {init}

    @rayraft.command(key="key")
    def order(self, key):
        {order}

    @rayraft.command(merge=list)
    def configure(self):
        {configure}

    def on_order(self, key):
        draw(self, key)

    {member}

generic.register(Shop, draw)
"""
DISPATCHER = "apply = functools.singledispatchmethod(lambda self, key: None); apply.register(str, draw)"
INDIRECT = {
    "singledispatchmethod": {"order": "self.apply(key)", "member": DISPATCHER},
    "singledispatch": {"order": "generic(self, key)"},
    "partialmethod": {"order": "self.apply(key)", "member": "apply = functools.partialmethod(draw)"},
    "descriptor": {"order": "self.apply(key)", "member": "apply = Descriptor()"},
    "computed method": {"order": "kind = 'order'; getattr(self, 'on_' + kind)(key)"},
    "named method": {"order": "getattr(self, 'on_order')(key)"},
    "methodcaller": {"order": "operator.methodcaller('on_order', key)(self)"},
    "global table": {"order": "TABLE[0](self, key)"},
    "table behind a function": {"order": "forward(self, key)"},
    "table in a comprehension": {"order": "[each(self, key) for each in TABLE]"},
    "bound methods": {"order": "self.table[0](key)", "init": "self.table = [self.on_order]"},
    "partial": {"order": "self.apply(key)", "init": "self.apply = functools.partial(draw, self)"},
    "closure": {"order": "self.apply(key)", "init": "self.apply = lambda key: draw(self, key)"},
    "helper that holds the object": {"order": "self.part.run(key)", "init": "self.part = Part(self)"},
    "temporary helper": {"order": "Part(self).run(key)"},
    "read-only table": {"order": "self.table[0](key)", "init": "self.table = MappingProxyType({0: self.on_order})"},
    "hidden from the scan": {"order": "self.__getattribute__('on_order')(key)"},
    "operator": {"order": "self[key]", "member": "__getitem__ = on_order"},
    "__getattr__": {
        "order": "self.apply(key)",
        "member": "def __getattr__(self, name): return super().__getattribute__(name.replace('apply', 'on_order'))",
    },
}
DIRECT = {
    "super": {"order": "super().touch(key); super(Shop, self).touch(key); Base.touch(self, key)"},
    "function": {"order": "size(self)"},
    "built-ins": {"order": "type(self); isinstance(self, Base); hasattr(self, 'y'); getattr(self, 'y', None)"},
    "generator": {"order": "sum(self.rows.get(each, 0) for each in [key])"},
    "decorators": {"order": "self.a(key); self.b(key)", "member": "a, b = logged(Base.touch), timed(Base.touch)"},
    "property": {"order": "self.size", "member": "size = property(lambda self: len(self.rows))"},
    "static method": {"order": "self.clean(key)", "member": "clean = staticmethod(lambda key: str(key))"},
    "unused descriptor": {"order": "pass", "member": DISPATCHER},
}


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Object]:
    def start(count: int, **parts: str) -> Object:
        defaults = dict.fromkeys(("init", "order", "configure", "member"), "pass")
        (tmp_path / "indirect_shop.py").write_text(SOURCE.format(**defaults | parts))
        monkeypatch.syspath_prepend(tmp_path)
        import_module("indirect_shop")
        monkeypatch.setitem(sys.modules, "indirect_shop", module := sys.modules.pop("indirect_shop"))
        shards = Object(module.Shop, count)
        shards.order_all()
        return shards

    return start


@pytest.mark.parametrize(("before", "after", "hook"), [(1, 2, "split"), (2, 1, "merge")])
@pytest.mark.parametrize("idiom", INDIRECT)
def test_indirect_write_needs_a_hook(
    idiom: str, before: int, after: int, hook: str, shop: Callable[..., Object]
) -> None:
    shards = shop(before, **INDIRECT[idiom])
    with pytest.raises(BadCall, match=rf"Shop\.x.*__rayraft_{hook}__"):
        shards.reshard(after)
    assert (shards.table.version, sum(shards.values("x"))) == (0, 12)


@pytest.mark.parametrize("idiom", INDIRECT)
def test_hooks_conserve_an_indirect_write(idiom: str, shop: Callable[..., Object]) -> None:
    hooks = """
    def __rayraft_split__(self): return {'x': 0} | {name: self.table for name in vars(self) if name == 'table'}
    def __rayraft_merge__(self, other): self.x += other.x"""
    shards = shop(1, **INDIRECT[idiom] | {"member": INDIRECT[idiom].get("member", "") + hooks})
    shards.upgrade(type(shards.machines[0]._object))  # so that the new shard needs a copy of the attributes
    shards.reshard(2)
    shards.order_all()
    shards.reshard(1)
    assert shards.values("x")[0] == 24


@pytest.mark.parametrize(
    "init", ["rows = self.rows; self.put = lambda key, n: rows.update({key: n})", "self.put = self.rows.__setitem__"]
)
def test_callable_in_a_new_shard_writes_the_rows_of_that_shard(init: str, shop: Callable[..., Object]) -> None:
    hook = "def __rayraft_split__(self): return {'put': self.put}"
    shards = shop(1, init=init, order="self.put(key, self.x)", configure="self.x = 7", member=hook)
    shards.tell(0, "configure")
    shards.reshard(2)
    shards.order_all()
    assert [each for rows in shards.values("rows") for each in rows.values()] == [7] * 12


def test_indirect_write_of_a_broadcast_is_not_taken_for_a_setting(shop: Callable[..., Object]) -> None:
    member = "def count(self): self.x = len(self.rows)\n    apply = functools.partialmethod(count)"
    shards = shop(1, order="self.touch(key)", configure="self.apply()", member=member)
    shards.tell(0, "configure")
    with pytest.raises(BadCall, match=r"Shop\.x"):
        shards.reshard(2)


@pytest.mark.parametrize("idiom", DIRECT)
def test_counter_next_to_a_direct_call_needs_no_hook(idiom: str, shop: Callable[..., Object]) -> None:
    shards = shop(1, **DIRECT[idiom] | {"order": DIRECT[idiom]["order"] + "; self.x += 1"})
    shards.reshard(2)
    assert shards.values("x") == [12, 0]
