"""What lives outside the object is rolled back or refused, and never silently lost."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadConfiguration, UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.machine.wire.requests import GLOBAL_RULES
from rayraft.testing import Sandbox
from tests.machine.code.test_compatibility import DATACLASS, STORE, USES_ITEM, Deployment, group, started  # noqa: F401
from tests.machine.support import run, saved

STOCK = """
class Store:
    {attribute}
    @rayraft.command(atomic=True)
    def take(self, count):
        {name}[7] -= count
        if {name}[7] < 0:
            raise ValueError("sold out")
        return int({name}[7])
"""
PLACE = """
class Store:
    {attribute}
    @rayraft.command
    def place(self):
        {statement}
"""


@pytest.fixture
def shop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", GLOBAL_RULES)
    return request.getfixturevalue("group")


def write_code(shop: Deployment, template: str, place: str, value: str, statement: str = "", suffix: str = "") -> None:
    """Define the variable ``data`` in a ``place``, and a class that uses it."""
    definition, attribute, name = {
        "global": (f"data = {value}", "", "data"),
        "class": ("", f"data = {value}", "self.data"),
        "instance": (f"class Box: ...\nbox = Box()\nbox.data = {value}", "", "box.data"),
    }[place]
    code = template.format(attribute=attribute, name=name, statement=statement.replace("data", name))
    imports = "import collections, queue, sqlite3\n"
    shop.run_script("from shop_models import Store", shop_models=imports + definition + code + suffix)


for_each_place = pytest.mark.parametrize("place", ["global", "class", "instance"])


@for_each_place
@pytest.mark.parametrize("table", ["dict.fromkeys(range(9000), 5)", "collections.deque([5] * 9000)"])
def test_atomic_command_rolls_back_a_large_variable(shop: Deployment, place: str, table: str) -> None:
    write_code(shop, STOCK, place, table)
    with Sandbox() as sandbox:
        store = sandbox.start(shop.script["Store"])
        assert store.take(1) == 4
        with pytest.raises(ValueError, match="sold out"):
            store.take(9)
        assert store.take(1) == 3


@pytest.mark.parametrize("row", ["[5] * 8", "(0, [5] * 8)"])
def test_atomic_command_rolls_back_a_row_of_a_large_variable(shop: Deployment, row: str) -> None:
    template = STOCK.replace("{name}", "{name}[3]" + ("[1]" if row.startswith("(") else ""))
    write_code(shop, template, "global", f"[{row} for _ in range(2000)]")
    with Sandbox() as sandbox:
        store = sandbox.start(shop.script["Store"])
        with pytest.raises(ValueError, match="sold out"):
            store.take(9)
        assert store.take(1) == 4


@for_each_place
@pytest.mark.parametrize(
    ("value", "statement"),
    [
        ("{'db': sqlite3.connect(':memory:'), 'count': 0}", "data['count'] += 1"),
        ("[]", "data.extend([1, sqlite3.connect(':memory:')])"),
        ("queue.Queue()", "data.put(1)"),
    ],
)
def test_changed_data_that_cannot_be_saved_fails_snapshots_and_upgrades(
    shop: Deployment, place: str, value: str, statement: str
) -> None:
    write_code(shop, PLACE, place, value, statement)
    shop.start()
    with shop.on_node():
        saved(shop.machine)
        run(shop.machine, "place")
        with pytest.raises(StateNotPreserved, match="has changed the items of data"):
            saved(shop.machine)
    write_code(shop, PLACE, place, value, statement, "VERSION = 2\n")
    with pytest.raises(UpgradeFailed, match="has changed the items of data"):
        shop.upgrade()
    shop.run_script("from shop_models import Store", shop_models=PLACE.format(attribute="", statement="pass"))
    shop.upgrade()
    with shop.on_node():
        saved(shop.machine)


@for_each_place
@pytest.mark.parametrize(
    ("value", "suffix"),
    [
        ("{}", ""),
        ("{'connection': None, 'port': 80}", ""),
        ("{}", "    def __setstate__(self, state):\n        self.place()\n"),
    ],
)
def test_connections_in_a_container_belong_to_the_process(
    shop: Deployment, place: str, value: str, suffix: str
) -> None:
    statement = "data['connection'] = sqlite3.connect(':memory:')" + ("; data['port'] = 80" if suffix else "")
    write_code(shop, PLACE, place, value, statement, suffix)
    shop.start()
    with shop.on_node():
        run(shop.machine, "place")
        assert b"connection" not in saved(shop.machine)


@pytest.mark.parametrize("place", ["disk", "timer"])
def test_upgrade_checks_late_values_with_edited_pickling_methods(shop: Deployment, place: str) -> None:
    started(shop, place, DATACLASS + STORE + USES_ITEM, "0")
    method = "    def __setstate__(self, state):\n        vars(self)['name'] = state['title']\n"
    shop.run_cell("tea = Item('tea')\n" + DATACLASS + method)
    with pytest.raises(UpgradeFailed, match="could no longer be unpickled"):
        shop.upgrade(before_commit=lambda: shop.put(place, "tea"))
    assert shop.has("tea")


class Sweeper:
    stopped: Any = None

    def __init__(self, make_thread: Callable[[Sweeper], threading.Thread]) -> None:
        self.count = 0
        make_thread(self).start()

    def sweep(self) -> None:
        self.stopped.wait()

    @rayraft.command
    def add(self) -> int:
        self.count += 1
        return self.count


@pytest.mark.parametrize(
    "make_thread",
    [
        lambda self: threading.Thread(target=self.sweep),
        lambda self: threading.Thread(target=lambda: self.sweep()),
        lambda self: threading.Thread(target=Sweeper.sweep, args=(self,)),
        lambda self: threading.Timer(0, self.sweep),
    ],
)
def test_thread_of_the_constructor_that_uses_the_object_is_refused(
    make_thread: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Sweeper, "stopped", stopped := threading.Event())
    try:
        with Sandbox() as sandbox, pytest.raises(BadConfiguration, match=r"left a thread running.*rayraft\.after"):
            sandbox.start(Sweeper, args=(make_thread,))
    finally:
        stopped.set()


def test_constructor_may_leave_an_idle_pool() -> None:
    pool = ThreadPoolExecutor(1)

    class Loader:
        def __init__(self) -> None:
            self.count = pool.submit(self.load).result()

        def load(self) -> int:
            return 3

        @rayraft.command
        def get(self) -> int:
            return self.count

    with pool:
        machine = ObjectMachine(Loader)
        machine.snapshots.check_picklable()
    assert machine.instance.obj.get() == 3
