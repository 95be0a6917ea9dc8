"""Snapshots and upgrades keep the globals that commands change, and leave those of the process alone."""

from typing import Any

import pytest

from rayraft.errors import BadConfiguration
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.wire.requests import GLOBAL_RULES
from rayraft.testing import Sandbox
from tests.machine.code.test_compatibility import Deployment, forget_modules, group  # noqa: F401
from tests.machine.support import ask, run, saved

STORE = """
class Store:
    @rayraft.command
    def place(self):
        self.last_id = next_id()
        return self.last_id
"""
COUNTERS = {
    "rebound": "last = 0\ndef next_id():\n    global last\n    last += 1\n    return last\n",
    "created": "def next_id():\n    global last\n    try:\n        last += 1\n    except NameError:\n        last = 1\n"
    "    return last\n",
    "container": "seen = {'ids': []}\ndef next_id():\n    seen['ids'].append(0)\n    return len(seen['ids'])\n",
    "class": "class Order:\n    last = 0\ndef next_id():\n    Order.last += 1\n    return Order.last\n",
    "instance": "class Ids:\n    last = 0\n    def take(self):\n        self.last += 1\n        return self.last\n"
    "next_id = Ids().take\n",
    "objects": "class Order:\n    pass\norders = []\ndef next_id():\n    orders.append(Order())\n"
    "    return sum(type(each) is Order for each in orders)\n",
    "function": "def next_id():\n    next_id.last += 1\n    return next_id.last\nnext_id.last = 0\n",
    "factory": "seen = []\n@dataclasses.dataclass\nclass Order:\n"
    "    id: int = dataclasses.field(default_factory=lambda: seen.append(0) or len(seen))\n"
    "def next_id():\n    return Order().id\n",
    "closure": "def make():\n    last = 0\n    def take():\n        nonlocal last\n        last += 1\n"
    "        return last\n    return take\nnext_id = make()\n",
}
COUNTERS["count"] = "import itertools\nids = itertools.count(1)\ndef next_id():\n    return next(ids)\n"
COUNTERS["method of count"] = (
    "import itertools\n@dataclasses.dataclass\nclass Order:\n"
    "    id: int = dataclasses.field(default_factory=itertools.count(1).__next__)\n"
    "def next_id():\n    return Order().id\n"
)
FAILING_COMMAND = """
    @rayraft.command(atomic=True)
    def fail(self):
        raise ValueError(next_id())
"""
RESOURCES = """
import logging, threading
log, lock, model, connection, FEE = logging.getLogger("shop"), threading.Lock(), None, None, 1
class Store:
    @rayraft.command
    def place(self):
        global connection
        with lock:
            log.info("placed")
            connection = connection or threading.Event()
        return FEE
    @rayraft.query
    def predict(self):
        global model
        model = model or "large weights"
        return model
"""


@pytest.fixture(autouse=True)
def rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", GLOBAL_RULES)


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("group")


def write_code(shop: Deployment, place: str, counter: str) -> None:
    match place:
        case "script":
            shop.run_script(counter + STORE)
        case "module":
            shop.run_script("from shop_models import Store", shop_models=counter + STORE)
        case "helper module":
            store = STORE.replace("next_id", "shop_extras.next_id")
            shop.run_script("import shop_extras" + store, shop_extras=counter)
        case "import in the command":
            store = STORE.replace("self.last_id =", "from shop_extras import next_id\n        self.last_id =")
            shop.run_script("from shop_models import Store", shop_models=store, shop_extras=counter)


def place_order(shop: Deployment) -> Any:
    with shop.on_node():
        return run(shop.machine, "place")


@pytest.mark.parametrize("place", ["script", "module", "helper module", "import in the command"])
@pytest.mark.parametrize("kind", COUNTERS)
def test_global_counter_continues_after_a_restart_and_an_upgrade(shop: Deployment, kind: str, place: str) -> None:
    write_code(shop, place, COUNTERS[kind])
    shop.start()
    assert place_order(shop) == 1
    forget_modules()
    shop.restart()
    assert place_order(shop) == 2
    write_code(shop, place, COUNTERS[kind] + "VERSION = 2\n")
    shop.upgrade()
    assert place_order(shop) == 3
    forget_modules()
    shop.restart()
    assert place_order(shop) == 4


def test_upgrade_that_an_older_version_logged_resets_globals(shop: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", GLOBAL_RULES - 1)
    write_code(shop, "script", COUNTERS["rebound"])
    shop.start()
    place_order(shop)
    shop.upgrade()
    assert place_order(shop) == 1


def test_resources_constants_and_caches_of_queries_are_not_saved(shop: Deployment) -> None:
    shop.run_script("from shop_models import Store", shop_models=RESOURCES)
    shop.start()
    assert place_order(shop) == 1
    with shop.on_node():
        assert ask(shop.machine, "predict") == "large weights"
        assert b"global" not in saved(shop.machine)
    shop.run_script("from shop_models import Store", shop_models=RESOURCES.replace("None, 1", "None, 2"))
    shop.upgrade()
    assert place_order(shop) == 2


@pytest.mark.parametrize("kind", COUNTERS)
def test_atomic_command_rolls_back_a_global(shop: Deployment, kind: str) -> None:
    shop.run_script("from shop_models import Store", shop_models=COUNTERS[kind] + STORE + FAILING_COMMAND)
    shop.start()
    for number in 1, 2:
        with shop.on_node(), pytest.raises(ValueError, match=str(number)):
            run(shop.machine, "fail")
        assert place_order(shop) == number


@pytest.mark.parametrize("name", ["orders", "self.orders"])
def test_query_sees_a_restored_global_under_another_name(shop: Deployment, name: str) -> None:
    extras = "orders = []\ndef next_id():\n    orders.append(0)\n    return len(orders)\n"
    models = "from shop_extras import next_id, orders" + STORE
    models += f"    @rayraft.query\n    def count(self):\n        return len({name})\n"
    if name != "orders":
        models += "    def __init__(self):\n        self.orders = orders\n"
    shop.run_script("from shop_models import Store", shop_models=models, shop_extras=extras)
    shop.start()
    place_order(shop)
    forget_modules()
    shop.restart()
    place_order(shop)
    with shop.on_node():
        assert ask(shop.machine, "count") == 2


@pytest.mark.parametrize(
    "code",
    [
        "ids = (number for number in range(9))\ndef next_id():\n    return next(ids)\n" + STORE,
        STORE.replace("next_id()", "next(self.ids)") + "    ids = (number for number in range(9))\n",
    ],
)
def test_generator_outside_the_object_is_refused(shop: Deployment, code: str) -> None:
    shop.run_script("from shop_models import Store", shop_models=code)
    shop.start()
    with shop.on_node(), pytest.raises(BadConfiguration, match="uses ids, a generator that cannot be saved"):
        shop.machine.snapshots.check_picklable()


@pytest.mark.parametrize("kind", COUNTERS)
def test_sandbox_verifies_a_class_with_a_global_counter(shop: Deployment, kind: str) -> None:
    write_code(shop, "module", COUNTERS[kind])
    with Sandbox() as sandbox:
        store = sandbox.start(shop.script["Store"])
        assert store.place() == 1
        sandbox.restart()
        assert store.place() == 2
