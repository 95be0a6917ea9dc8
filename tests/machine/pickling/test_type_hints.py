"""Scripts may use the annotations and type syntax of Python 3.14, including names that never exist at run time."""

import pickle
import subprocess
import sys
import typing
from typing import Any

import pytest

import rayraft
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.testing import Sandbox
from tests.machine.code.test_compatibility import STORE, USES_ITEM, Deployment, group  # noqa: F401

PRELUDE = """
import attrs, functools, pydantic, uuid
if typing.TYPE_CHECKING:
    import numpy as np
    from decimal import Decimal

type Json = dict[str, Json] | list[Json] | int
type Tree[T] = T | list[Tree[T]]
type Money = Decimal | int
Name = typing.NewType("Name", str)

def logged[**P, R](function: typing.Callable[P, R]) -> typing.Callable[P, R]:
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        return function(*args, **kwargs)
    return wrapper
"""
BODY = """
    name: Name
    parent: Item | None = None

    @logged
    def price(self, rate: np.ndarray = 1, *, extra: Json = 0) -> Money:
        return 5
"""
HIDDEN_FIELD = "    cost: list[Decimal] | None = None\n"
ITEMS = {
    "dataclass": "@dataclasses.dataclass(frozen=True)\nclass Item:" + BODY + HIDDEN_FIELD,
    "slots": "@dataclasses.dataclass(frozen=True, slots=True)\nclass Item:" + BODY + HIDDEN_FIELD,
    "generic": "@dataclasses.dataclass(frozen=True)\nclass Item[T: Decimal, *Ts]:" + BODY + "    part: T = None\n",
    "NamedTuple": "class Item(typing.NamedTuple):" + BODY + HIDDEN_FIELD,
    "attrs": "@attrs.frozen\nclass Item:" + BODY + HIDDEN_FIELD,
    "pydantic": "class Item(pydantic.BaseModel, frozen=True):" + BODY + "    tree: Tree[int] = 1\n",
}
SHOP = """
class Row(typing.TypedDict):
    size: int
    next: typing.NotRequired[Row]

class Settings:
    limit: int

@rayraft.by_key("rows")
class Store[T]:
    rows: dict[str, Decimal]

    def __init__(self, fee: Decimal = 0) -> None:
        self.rows = {}

    def is_open(self, key: Decimal) -> Decimal:
        return True

    @rayraft.command(key="key", when=is_open, atomic=True)
    @logged
    def put(self, key: Decimal | T) -> Store:
        self.rows[key] = uuid.uuid7(), t"key {key!r}"
        return self.rows[key][0]

    @rayraft.query(key="key")
    def get(self, key: Decimal) -> np.ndarray:
        return self.rows[key]

    @rayraft.query(merge=list)
    def hints(self):
        return [*typing.get_type_hints(Settings)], [*typing.get_type_hints(Row)], Tree.__value__
"""


@pytest.fixture
def shop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    return request.getfixturevalue("group")


@pytest.mark.parametrize("uses", ["", USES_ITEM], ids=["argument", "shipped"])
@pytest.mark.parametrize("kind", ITEMS)
def test_class_is_stored_and_is_the_same_in_the_next_run(shop: Deployment, kind: str, uses: str) -> None:
    script, item = PRELUDE + ITEMS[kind] + STORE + uses, "Item(name='tea', parent=Item(name='drink'))"
    shop.run_script(script)
    shop.start()
    shop.put("disk", item)
    shop.restart()
    shop.run_script(script)
    assert shop.has(item)
    assert shop.changed_classes() == []
    classes = shop.script["Store"], type(shop.machine.instance.obj)
    assert edited_parts(*(fingerprint_class(cls, (), {}).parts for cls in classes)) == []
    shop.upgrade()
    assert shop.has(item)
    assert shop.call("price") == [5]


@pytest.mark.parametrize("kind", ITEMS)
def test_store_compares_values_of_two_runs(shop: Deployment, kind: str) -> None:
    with Sandbox() as sandbox:
        store = sandbox.start(rayraft.KeyValue)
        shop.run_script(PRELUDE + ITEMS[kind])
        store.put("item", shop.script["Item"](name="tea"))
        shop.run_script(PRELUDE + ITEMS[kind])
        item = shop.script["Item"]
        assert store.get("item") == item(name="tea")
        assert not store.compare_and_swap("item", item(name="milk"), 1)
        assert store.compare_and_swap("item", item(name="tea"), 1)


def test_annotations_reach_the_nodes(shop: Deployment) -> None:
    shop.run_script(PRELUDE + SHOP)
    shop.start()
    with shop.on_node():
        settings, row, tree = shop.machine.instance.obj.hints()
    assert (settings, row) == (["limit"], ["size", "next"])
    parameter, branches = typing.get_args(tree)
    alias = typing.get_origin(typing.get_args(branches)[0])
    assert alias is not shop.script["Tree"]
    assert (alias.__module__, alias.__type_params__, alias.__value__) == ("__main__", (parameter,), tree)


def test_replicated_class_runs_and_replays(shop: Deployment) -> None:
    shop.run_script(PRELUDE + SHOP)
    with Sandbox() as sandbox:
        store = sandbox.start(shop.script["Store"], args=(1,))
        given = store.put("a")
        sandbox.restart()
        stored, template = store.get("a")
    assert (stored, template.values) == (given, ("a",))


def test_pickling_leaves_a_forward_reference_open(shop: Deployment) -> None:
    shop.run_script("def make() -> Later: pass\nclass Holder:\n    part: Later")
    dumps_without_source([shop.script["make"], shop.script["Holder"]])
    shop.run_cell("Later = int")
    assert shop.script["make"].__annotations__ == {"return": int}
    assert shop.script["Holder"].__annotations__ == {"part": int}


@pytest.mark.parametrize(
    "statement", ["Pair = tuple[int, Pair]", "Pair[T: int, *Ts, **P] = tuple[T, Pair[T, *Ts, P]]", "Pair[T] = T"]
)
def test_alias_keeps_its_parameters_and_its_value_through_copies(statement: str) -> None:
    script: dict[str, Any] = {"__name__": "__main__"}
    exec(f"type {statement}", script)
    alias = original = script["Pair"]
    for _ in range(2):
        alias = pickle.loads(dumps_without_source(alias))
        assert (alias.__module__, alias.__name__, repr(alias)) == ("__main__", "Pair", "Pair")
        # The copy of a parameter such as P does not infer its variance, and shows that with a tilde.
        assert repr(alias.__value__).replace("~", "") == repr(original.__value__).replace("~", "")
        assert [*map(type, alias.__type_params__)] == [*map(type, original.__type_params__)]
        assert alias.__type_params__[:1] == original.__type_params__[:1]


def test_cloudpickle_stays_as_it_is() -> None:
    code = """
import cloudpickle
def contents(): return {**vars(cloudpickle.cloudpickle)}, {**cloudpickle.Pickler.dispatch_table.maps[0]}
before = contents()
import rayraft.machine.objects
assert contents() == before
"""
    subprocess.run([sys.executable, "-c", code], check=True)
