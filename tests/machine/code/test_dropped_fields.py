"""An older caller that writes back an object that it has read does not reset the fields that its class lacks."""

import gc
from typing import Any

import pytest

from rayraft.errors import Unreadable
from rayraft.machine.calls import PickledParts, decode_results, encode_call, unwrap_result
from rayraft.machine.code import dropped_fields
from rayraft.machine.wire.requests import pack_calls
from tests.machine.code.test_callers import ATTRS, DATACLASS, FROZEN, MODEL, SIZE, SLOTS, TUPLE, Releases
from tests.machine.code.test_callers import releases as releases
from tests.machine.code.test_compatibility import Deployment
from tests.machine.code.test_compatibility import group as group

PICKING = """
    def __setstate__(self, state):
        for name in self.__slots__:
            if name in state[1]:
                setattr(self, name, state[1][name])
"""
DROPPING = {
    "attrs": ATTRS,
    "frozen attrs": ATTRS.replace("define", "frozen"),
    "frozen": FROZEN,
    "own __setstate__": SLOTS + PICKING,
}
KINDS = {"dataclass": DATACLASS, "model": MODEL, **DROPPING}
pytestmark = pytest.mark.long
for_each_way_of_keeping = pytest.mark.parametrize("item", [ATTRS, FROZEN], ids=["weak reference", "pin"])


def store_rows(releases: Releases, item: str, rows: str = "Item(name='tea', size=5), Item(name='tea', size=6)") -> None:
    """Store rows with the new field, and leave the caller with the old version."""
    releases.deploy(item, item + SIZE)
    releases.put(item + SIZE, rows)
    releases.load(item)


def put(releases: Releases, *rows: Any) -> None:
    releases.apply(encode_call("put", rows, {}))


@pytest.mark.parametrize("item", KINDS.values(), ids=KINDS)
def test_changed_rows_keep_their_own_values_and_a_new_row_gets_the_default(releases: Releases, item: str) -> None:
    store_rows(releases, item)
    first, second = releases.ask("rows")
    assert type(first) is releases.group.script["Item"]
    object.__setattr__(first, "name", "mate")
    put(releases, second, first, type(first)(name="tea"))
    assert releases.ask("[(row.name, row.size) for row in rows[2:]]") == [("tea", 6), ("mate", 5), ("tea", 1)]


@pytest.mark.parametrize("item", [ATTRS, FROZEN, SLOTS, TUPLE], ids=["attrs", "frozen", "slots", "tuple"])
def test_row_of_a_script_class_keeps_its_value(group: Deployment, item: str) -> None:
    store_rows(releases := Releases(group, is_script=True), item)
    put(releases, releases.ask("rows[0]"))
    assert releases.ask("rows[-1].size") == 5


@pytest.mark.parametrize("item", [SLOTS, TUPLE], ids=["slots", "tuple"])
def test_row_that_cannot_be_loaded_is_refused(releases: Releases, item: str) -> None:
    store_rows(releases, item)
    with pytest.raises(Unreadable, match="different versions"):
        releases.ask("rows[0]")


@for_each_way_of_keeping
def test_rows_inside_known_and_unknown_fields_keep_their_values(releases: Releases, item: str) -> None:
    store_rows(releases, item, "Item(name=[Item('known', 5)], size=[Item('unknown', 6)])")
    put(releases, releases.ask("rows[0]"))
    assert releases.ask("[row.size for row in (*rows[1].name, *rows[1].size)]") == [5, 6]


def test_row_of_a_large_result_keeps_its_value(releases: Releases) -> None:
    store_rows(releases, ATTRS)
    with releases.group.on_node():
        [small] = decode_results(releases.group.machine.query(pack_calls([encode_call("ask", ("rows[0]",), {})])))
    put(releases, unwrap_result(PickledParts([small.data[:-3], small.data[-3:]])))
    assert releases.ask("rows[-1].size") == 5


@for_each_way_of_keeping
def test_values_are_kept_only_while_their_row_is_in_use(
    releases: Releases, item: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dropped_fields, "_dropped", dropped := dropped_fields._DroppedValues())
    store_rows(releases, item)
    held = [releases.ask("rows[0]")]  # exactly one reference
    for _ in range(100):
        releases.ask("rows[1]")
    gc.collect()
    assert len(dropped.by_id) <= 3
    put(releases, held[0], *(type(held[0])("new") for _ in range(100)))
    assert releases.ask("[row.size for row in rows[2:]]") == [5] + [1] * 100
