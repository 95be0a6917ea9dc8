"""An upgrade takes over large attributes without a copy, with the same result and the same refusals."""

from typing import Any

import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code import handover
from rayraft.machine.wire.requests import HANDOVER_RULES
from tests.machine.code.test_compatibility import VERSION, Deployment, group  # noqa: F401
from tests.machine.support import ask, run

ITEM = "@dataclasses.dataclass\nclass Item:\n    name: object\n"
FROZEN = ITEM.replace("dataclass\n", "dataclass(frozen=True)\n")
PLAIN = "class Item:\n    def __init__(self, name):\n        self.name = name\n"
HOOKED = "class Box:\n    def __setstate__(self, state):\n        vars(self).update(state)\n"
STORE = """
import collections, datetime, threading, weakref
SHARED = []
class Store:
    def __init__(self):
        self.rows, self.other = None, None
    @rayraft.command
    def execute(self, statement):
        exec(statement, {{"self": self, "Item": Item, "Box": Box, "SHARED": SHARED, **self.modules()}})
    @rayraft.query
    def evaluate(self, expression):
        return eval(expression, {{"self": self, "Item": Item, "Box": Box, "SHARED": SHARED}})
    def modules(self):
        return {{each.__name__: each for each in (collections, datetime, threading, weakref, rayraft)}}
{extra}
"""


class Shop:
    def __init__(self, deployment: Deployment, is_script: bool) -> None:
        self._deployment = deployment
        self._is_script = is_script

    def _write(self, item: str, extra: str) -> None:
        code = HOOKED + item + STORE.format(extra=extra)
        if self._is_script:
            self._deployment.run_script(code)
        else:
            self._deployment.run_script("from shop_models import Store", shop_models=code)

    def start(self, statement: str, item: str = ITEM) -> None:
        self._write(item, "")
        self._deployment.start()
        self.execute(statement)

    def execute(self, statement: str) -> None:
        with self._deployment.on_node():
            run(self._deployment.machine, "execute", statement)

    def evaluate(self, expression: str) -> Any:
        with self._deployment.on_node():
            return ask(self._deployment.machine, "evaluate", expression)

    def upgrade(self, item: str = ITEM, extra: str = "", meanwhile: str = "") -> bool:
        """Return whether the new object has the very same rows."""
        rows = self._deployment.machine.instance.obj.rows
        self._write(item + VERSION.format(2), extra)
        self._deployment.upgrade(lambda: self.execute(meanwhile))
        return self._deployment.machine.instance.obj.rows is rows

    def restart(self) -> None:
        self._deployment.restart()


@pytest.fixture(params=["script", "module"])
def shop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Shop:
    monkeypatch.setattr(handover, "MIN_ITEMS", 1)
    return Shop(request.getfixturevalue("group"), request.param == "script")


@pytest.mark.parametrize(
    "rows",
    [
        "{'a': {'b': [1, (2.5, None)], 'c': {b'd'}}}",
        "collections.defaultdict(list, a=[collections.Counter('aab'), collections.deque([1], 3)])",
        "[datetime.datetime(2020, 1, 2, tzinfo=datetime.timezone.utc)]",
    ],
)
def test_built_in_values_are_not_copied(shop: Shop, rows: str) -> None:
    shop.start(f"self.rows = {rows}; self.other = threading.Lock(), Box(), rayraft.DiskDict(a=1)")
    before = shop.evaluate("repr(self.rows)")
    assert shop.upgrade()
    assert shop.evaluate("type(self.other[1]) is Box and self.other[2]['a'] == 1")
    shop.restart()
    assert shop.evaluate("repr(self.rows)") == before


@pytest.mark.parametrize("item", [ITEM, FROZEN, PLAIN])
def test_instances_get_the_new_class(shop: Shop, item: str) -> None:
    shop.start("a = Item([]); a.name.append(Item(a)); self.rows = {'a': a}; self.other = [a]", item)
    assert shop.upgrade(item + "    size: int = 7\n")
    for _ in range(2):
        assert shop.evaluate("self.rows['a'] is self.other[0] is self.other[0].name[0].name")
        assert shop.evaluate("[type(self.other[0]), type(self.other[0].name[0])] == [Item, Item]")
        assert shop.evaluate("[self.other[0].version(), self.other[0].size]") == [2, 7]
        shop.restart()


@pytest.mark.parametrize(
    ("statement", "check"),
    [
        ("self.other = Box(); self.other.part = self.rows[0]", "self.other.part is self.rows[0]"),
        ("self.other = Box(); self.other.part = self.rows[1]", "self.other.part is self.rows[1]"),
        ("self.other = Box(); self.other.owner = self", "self.other.owner is self"),
        ("self.other = self.rows[2].keys()", "self.rows[2].update(a=1) or 'a' in self.other"),
        ("self.other = lambda part=self.rows[0]: part", "self.other() is self.rows[0]"),
        ("self.other = weakref.WeakSet([self.rows[1]])", "self.rows[1] in self.other"),
        ("self.rows.append(SHARED)", "self.rows[3] is not SHARED"),
    ],
)
def test_shared_parts_are_copied_together(shop: Shop, statement: str, check: str) -> None:
    shop.start("self.rows = [[], Item(1), {}]\n" + statement, PLAIN)
    assert not shop.upgrade(PLAIN)
    shop.execute(f"assert type(self.rows[1]) is Item and ({check})")


def test_keys_are_hashed_again(shop: Shop) -> None:
    shop.start("self.rows = {(1, Item('a')): 5}", FROZEN)
    assert not shop.upgrade(FROZEN + "    size: int = 7\n")
    assert shop.evaluate("self.rows[1, Item('a')]") == 5


def test_new_setstate_of_a_stored_class_runs(shop: Shop) -> None:
    shop.start("self.rows = [Item('a')]")
    assert not shop.upgrade(ITEM + "    def __setstate__(self, state):\n        self.name = state['name'].upper()\n")
    assert shop.evaluate("self.rows[0].name") == "A"


@pytest.mark.parametrize(
    ("item", "extra", "meanwhile", "message"),
    [
        (ITEM + "    size: int\n", "", "", "without the new field size"),
        (ITEM.replace("name: object", "title: str = ''"), "", "", "removed field name"),
        (ITEM, "    def __setstate__(self, state):\n        state['rows'].clear()\n        1 / 0", "", "by zero"),
        (ITEM, "", "self.other = (each for each in ())", "cannot be serialized"),
    ],
)
def test_failed_upgrade_changes_nothing(shop: Shop, item: str, extra: str, meanwhile: str, message: str) -> None:
    shop.start("self.rows = [Item('a')]")
    with pytest.raises(UpgradeFailed, match=message):
        shop.upgrade(item, extra, meanwhile)
    shop.execute("assert self.rows == [Item('a')] and not hasattr(self.rows[0], 'version')")


def test_instance_stored_after_the_dry_run_is_checked(shop: Shop) -> None:
    shop.start("self.rows = [1]")
    with pytest.raises(UpgradeFailed, match="without the new field size"):
        shop.upgrade(ITEM + "    size: int\n", meanwhile="self.rows.append(Item('a'))")
    assert shop.evaluate("self.rows == [1, Item('a')]")


def test_refusal_by_the_logged_upgrade_leaves_the_instances(shop: Shop) -> None:
    shop.start("self.rows = [Item('a')]")
    fussy = "    def __setstate__(self, state):\n        raise ValueError('no boxes')\n"
    with pytest.raises(UpgradeFailed, match="no boxes"):
        shop.upgrade("class Box:\n" + fussy + ITEM, meanwhile="self.other = Box(); self.other.size = 1")
    assert shop.evaluate("self.rows == [Item('a')] and not hasattr(self.rows[0], 'version')")


def test_older_entry_copies(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", HANDOVER_RULES - 1)
    shop.start("self.rows = [1]")
    assert not shop.upgrade()
    assert shop.evaluate("self.rows") == [1]
