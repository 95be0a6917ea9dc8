"""An argument from another version of a class is completed like a stored object, or refused without any effect."""

import pickle
import sys
import uuid
from typing import Any

import msgspec
import pytest

from rayraft.errors import BadCall, Unreadable
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import BROADCAST_CALL, PickledParts, decode_results, encode_call, encode_keyed, unwrap_result
from rayraft.machine.code.outlines import read_outlines
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY
from rayraft.machine.wire.requests import CALLER_VERSION_RULES, pack_calls
from tests.machine.code.test_compatibility import Deployment
from tests.machine.code.test_compatibility import group as group

STORE = """
class Store:
    def __init__(self):
        self.rows = []
    @rayraft.command
    def put(self, *args, **kwargs):
        self.rows += [*args, *kwargs.values()]
    @rayraft.command(when=lambda self, item: item.tags == [])
    def put_untagged(self, item):
        self.rows.append(item)
    @rayraft.query
    def ask(self, code, item=None):
        return eval(code, globals() | dict(rows=self.rows, item=item))
    @rayraft.command
    def item_class(self):
        return Item
"""
PLAIN = "class Item:\n    def __init__(self, name):\n        self.name = name\n"
DATACLASS = "@dataclasses.dataclass\nclass Item:\n    name: str\n"
SLOTS = DATACLASS.replace("dataclass\n", "dataclass(slots=True)\n")
FROZEN = DATACLASS.replace("dataclass\n", "dataclass(frozen=True, slots=True)\n")
TUPLE = "class Item(typing.NamedTuple):\n    name: str\n"
MODEL = "import pydantic\nclass Item(pydantic.BaseModel):\n    name: str\n"
FROZEN_MODEL = MODEL.replace("BaseModel", "BaseModel, frozen=True")
ATTRS = "import attrs\n@attrs.define\nclass Item:\n    name: str\n"
ENUM = "class Item(enum.Enum):\n    NEW = enum.auto()\n"
TAGS = "    tags: list = dataclasses.field(default_factory=list)\n"
SIZE = "    size: int = 1\n"
TEA = "Item(name='tea')"
DECLARING = {"dataclass": DATACLASS, "slots": SLOTS, "frozen": FROZEN, "tuple": TUPLE, "model": MODEL, "attrs": ATTRS}
for_each_declaring_class = pytest.mark.parametrize("item", DECLARING.values(), ids=DECLARING)
pytestmark = pytest.mark.long
for_each_client = pytest.mark.parametrize("has_outlines", [True, False], ids=["4.0", "3.0"])


class Releases:
    """A group, and callers that run any version of ``Item``."""

    def __init__(self, group: Deployment, *, is_script: bool = False) -> None:
        self.group, self._is_script = group, is_script

    def load(self, item: str) -> None:
        if self._is_script:
            self.group.run_script(item + STORE)
        else:
            self.group.run_script("from shop_models import *", shop_models=item + STORE)

    def deploy(self, first: str, *later: str) -> None:
        self.load(first)
        self.group.start()
        self.upgrade(*later)

    def upgrade(self, *items: str) -> None:
        for item in items:
            self.load(item)
            self.group.upgrade()

    def encode(self, item: str, arguments: str = TEA, method: str = "put", *, has_outlines: bool = True) -> bytes:
        self.load(item)
        args, kwargs = eval(f"(lambda *args, **kwargs: (args, kwargs))({arguments})", self.group.script)
        if has_outlines:
            return encode_call(method, args, kwargs)
        return msgspec.msgpack.encode(pickle.dumps((method, args, kwargs), 5))

    def apply(self, call: bytes) -> Any:
        """Check a command as a leader does, and run what it would log."""
        machine = self.group.machine
        with self.group.on_node(), pytest.MonkeyPatch.context() as patch:
            logged = machine.reject_unloadable_calls(pack_calls([call]))
            patch.setattr(APPLY_CONTEXT, "leader_validated_calls", True)
            return unwrap_result(decode_results(machine.apply(logged))[0])

    def put(self, item: str, arguments: str = TEA, *, has_outlines: bool = True) -> None:
        self.apply(self.encode(item, arguments, has_outlines=has_outlines))

    def query(self, call: bytes) -> Any:
        with self.group.on_node():
            results = self.group.machine.query(pack_calls([call]))
        return unwrap_result(decode_results(results)[0])

    def ask(self, code: str) -> Any:
        return self.query(encode_call("ask", (code,), {}))

    def assert_refused(self, call: bytes, problem: str) -> None:
        before = self.ask("len(rows)")
        with pytest.raises(BadCall, match=problem) as refusal:
            self.apply(call)
        assert "different versions" in str(refusal.value)
        assert self.ask("len(rows)") == before


@pytest.fixture
def releases(group: Deployment) -> Releases:
    return Releases(group)


@for_each_client
@pytest.mark.parametrize(
    ("old", "field"),
    [
        (DATACLASS, TAGS),
        (SLOTS, TAGS),
        (FROZEN, TAGS),
        (MODEL, "    tags: list = []\n"),
        (ATTRS, "    tags: list = attrs.Factory(list)\n"),
    ],
    ids=["dataclass", "slots", "frozen", "model", "attrs"],
)
def test_older_argument_gets_its_own_default_at_any_depth(
    releases: Releases, old: str, field: str, *, has_outlines: bool
) -> None:
    releases.deploy(old, old + field)
    releases.put(old, f"{TEA}, nested={{1: [Item(name='x'), ({TEA},)]}}", has_outlines=has_outlines)
    tags = "[rows[0].tags, rows[1][1][0].tags, rows[1][1][1][0].tags]"
    assert releases.ask(tags) == [[], [], []]
    assert releases.ask(f"len(set(map(id, {tags})))") == 3


@pytest.mark.parametrize("old", [DATACLASS, SLOTS], ids=["dataclass", "slots"])
def test_script_class_is_completed_with_and_without_a_known_prefix(group: Deployment, old: str) -> None:
    releases = Releases(group, is_script=True)
    releases.deploy(old, old + TAGS)
    releases.load(old)
    for call in [encode_call("put", (group.script["Item"]("tea"),), {}) for _ in range(14)]:
        releases.apply(call)
    assert releases.ask("[row.tags for row in rows]") == [[]] * 14
    releases.assert_refused(releases.encode(old + TAGS + SIZE), "has the field size")


def test_queries_guards_and_envelopes_get_completed_arguments(releases: Releases) -> None:
    releases.deploy(DATACLASS, DATACLASS + TAGS)
    assert releases.query(releases.encode(DATACLASS, f"'item.tags', {TEA}", "ask")) == []
    releases.apply(releases.encode(DATACLASS, TEA, "put_untagged"))
    releases.apply(encode_keyed(0, "key", b"", releases.encode(DATACLASS)))
    assert releases.ask("[row.tags for row in rows]") == [[], []]

    newer = DATACLASS + TAGS + SIZE
    with pytest.raises(BadCall, match="has the field size"):
        releases.query(releases.encode(newer, f"'1', {TEA}", "ask"))
    call = releases.encode(newer)
    releases.assert_refused(encode_keyed(0, "other", b"", call), "has the field size")
    releases.assert_refused(msgspec.msgpack.encode((BROADCAST_CALL, THIS_SHARD_ONLY, call)), "has the field size")


def test_shard_completes_the_call_that_it_has_decoded_for_its_keys(releases: Releases) -> None:
    releases.deploy(DATACLASS, DATACLASS + TAGS)
    shard = releases.group.machine.services.shard
    shard.assign(0, 1)
    shard.track_ownership()
    releases.put(DATACLASS)
    assert releases.ask("rows[0].tags") == []


def test_factory_gets_the_random_numbers_and_the_time_of_its_entry(
    releases: Releases, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields = "    id: object = dataclasses.field(default_factory=uuid.uuid4)\n"
    fields += "    at: object = dataclasses.field(default_factory=datetime.datetime.now)\n"
    releases.deploy(DATACLASS)
    releases.put(DATACLASS)
    call = releases.encode(DATACLASS, f"{TEA}, {TEA}")
    monkeypatch.setattr(APPLY_CONTEXT, "seed", b"seed")
    monkeypatch.setattr(APPLY_CONTEXT, "wall_time", 1_000_000_000_000)
    monkeypatch.setattr(APPLY_CONTEXT, "draw_count", 0)
    with APPLY_CONTEXT.during_users_entry(releases.group.machine.services):
        releases.upgrade("import datetime, uuid\n" + DATACLASS + fields)
        releases.apply(call)
    APPLY_CONTEXT.draw_count = 0
    expected = [uuid.UUID(bytes=APPLY_CONTEXT.draw_bytes(16), version=4) for _ in range(3)]
    assert releases.ask("[row.id for row in rows]") == expected
    assert releases.ask("[row.at.year for row in rows]") == [2001] * 3


def test_factory_in_a_query_does_not_change_a_global(releases: Releases) -> None:
    numbered = "import itertools\nids = itertools.count()\n" + DATACLASS
    numbered += "    id: int = dataclasses.field(default_factory=lambda: next(ids))\n"
    releases.deploy(DATACLASS, numbered)
    assert releases.query(releases.encode(DATACLASS, f"'item.id', {TEA}", "ask")) == 0
    releases.put(DATACLASS, f"{TEA}, {TEA}")
    assert releases.ask("[row.id for row in rows]") == [0, 1]


def test_older_entry_stores_its_argument_as_it_is(releases: Releases, monkeypatch: pytest.MonkeyPatch) -> None:
    releases.deploy(DATACLASS, DATACLASS + TAGS)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", CALLER_VERSION_RULES - 1)
    releases.put(DATACLASS)
    assert releases.ask("vars(rows[0])") == {"name": "tea"}


def test_keys_are_found_once_they_are_complete(releases: Releases) -> None:
    keys = f"{{{TEA}: 1}}, {{({TEA},)}}, frozenset([{TEA}])"
    releases.deploy(FROZEN_MODEL)
    releases.put(FROZEN_MODEL, keys)
    releases.upgrade(FROZEN_MODEL + SIZE)
    releases.put(FROZEN_MODEL, keys)
    assert releases.ask(f"[{TEA} in row or ({TEA},) in row for row in rows]") == [True] * 6


def test_key_that_cannot_be_hashed_is_refused(releases: Releases) -> None:
    releases.deploy(FROZEN, FROZEN + SIZE)
    releases.assert_refused(releases.encode(FROZEN, f"{{{TEA}}}"), "size")


def test_model_gets_its_first_private_attributes(releases: Releases) -> None:
    releases.deploy(MODEL)
    releases.put(MODEL)
    releases.upgrade(MODEL + "    _seen: int = 3\n    _unset: int\n")
    releases.put(MODEL)
    assert releases.ask("[row.__pydantic_private__ for row in rows]") == [{"_seen": 3}] * 2


@for_each_client
@pytest.mark.parametrize("item", [*DECLARING.values(), PLAIN], ids=[*DECLARING, "plain"])
def test_new_field_without_a_default_is_refused_after_more_upgrades_and_a_restart(
    releases: Releases, item: str, *, has_outlines: bool
) -> None:
    new = item + ("        self.size = 1\n" if item is PLAIN else "    size: int\n")
    releases.deploy(item, new, new + "    def later(self): ...\n")
    releases.group.restart()
    releases.assert_refused(releases.encode(item, has_outlines=has_outlines), "size")


@for_each_declaring_class
def test_field_of_a_newer_caller_is_refused(releases: Releases, item: str) -> None:
    releases.deploy(item)
    releases.assert_refused(releases.encode(item + SIZE), "size|3 were given")


@pytest.mark.parametrize("item", [DATACLASS, MODEL, PLAIN], ids=["dataclass", "model", "plain"])
def test_field_that_a_newer_caller_has_removed_or_renamed_is_refused(releases: Releases, item: str) -> None:
    releases.deploy(item)
    releases.assert_refused(releases.encode(item.replace("name", "title"), "Item(title='tea')"), "has the field title")
    without_name = item.replace("name: str", "pass").replace("self.name = name", "pass").replace("self, name", "self")
    releases.assert_refused(releases.encode(without_name, "Item()"), "lacks the field name")


@for_each_client
@pytest.mark.parametrize("item", [DATACLASS, MODEL, ATTRS], ids=["dataclass", "model", "attrs"])
def test_rename_is_refused_until_it_is_rolled_back(releases: Releases, item: str, *, has_outlines: bool) -> None:
    title, label = (item.replace("name: str", f"{name}: str = ''") for name in ("title", "label"))
    releases.deploy(item, title, label)
    releases.assert_refused(releases.encode(item, has_outlines=has_outlines), "removed field name.*new field label")
    releases.put(label, "Item(label='tea')", has_outlines=has_outlines)
    releases.group.machine.instance.obj.rows.clear()
    releases.upgrade(item)
    releases.put(item, has_outlines=has_outlines)
    assert releases.ask("rows[0].name") == "tea"
    releases.assert_refused(releases.encode(title, "Item(title='tea')", has_outlines=has_outlines), "title|label")


@for_each_client
def test_setstate_converts_the_argument_as_it_does_a_stored_object(releases: Releases, *, has_outlines: bool) -> None:
    converting = PLAIN.replace("name", "title") + "    def __setstate__(self, state):\n"
    converting += "        self.title = state.get('title') or state['name']\n"
    releases.deploy(PLAIN, converting)
    releases.put(PLAIN, has_outlines=has_outlines)
    assert releases.ask("vars(rows[0])") == {"title": "tea"}


@for_each_client
@pytest.mark.parametrize("item", [DATACLASS, FROZEN, MODEL, ATTRS], ids=["dataclass", "frozen", "model", "attrs"])
def test_removed_field_blocks_nothing(releases: Releases, item: str, *, has_outlines: bool) -> None:
    releases.deploy(item + SIZE, item)
    releases.group.restart()
    releases.put(item + SIZE, has_outlines=has_outlines)
    assert releases.ask("rows[0].name") == "tea"


def test_removal_and_a_later_addition_are_no_rename(releases: Releases) -> None:
    releases.deploy(DATACLASS + SIZE, DATACLASS, DATACLASS + TAGS)
    releases.put(DATACLASS + SIZE)
    assert releases.ask("rows[0].tags") == []


@pytest.mark.parametrize("item", [FROZEN, TUPLE], ids=["frozen", "tuple"])
def test_reordered_fields_are_refused(releases: Releases, item: str) -> None:
    releases.deploy(item + SIZE, item.replace("    name: str\n", "    size: int\n    name: str\n"))
    releases.assert_refused(releases.encode(item + SIZE), "name in another position")


def test_enum_may_gain_members_only_at_its_end(releases: Releases) -> None:
    done, held = "    DONE = enum.auto()\n", "    HELD = enum.auto()\n"
    releases.deploy(ENUM + done)
    releases.put(ENUM + done + held, "Item.DONE")
    releases.assert_refused(releases.encode(ENUM + done + held, "Item.HELD"), "3 is not a valid Item")
    releases.assert_refused(releases.encode(ENUM + held + done, "Item.HELD"), "DONE in another position")


CACHED = "    @functools.cached_property\n    def length(self):\n        return len(self.name)\n"
OPTIONAL = "        if not name:\n            self.note = ''\n"


@for_each_client
@pytest.mark.parametrize(
    ("item", "value"),
    [
        (DATACLASS, f"(setattr(item := {TEA}, 'note', 1), item)[1]"),
        (DATACLASS + "    size: int = dataclasses.field(init=False)\n", TEA),
        (DATACLASS + "    def __getstate__(self):\n        return {'other': 1}\n", TEA),
        (DATACLASS + CACHED, f"((item := {TEA}).length, item)[1]"),
        (MODEL + CACHED, f"((item := {TEA}).length, item)[1]"),
        (MODEL, "Item.model_construct()"),
        (MODEL.replace("BaseModel", "BaseModel, extra='allow'"), "Item(name='tea', note=1)"),
        (PLAIN + OPTIONAL, TEA),
    ],
    ids=["extra", "unset", "getstate", "cached", "cached model", "model_construct", "extra=allow", "optional"],
)
def test_unusual_object_of_the_same_version_is_stored_unchanged(
    releases: Releases, item: str, value: str, *, has_outlines: bool
) -> None:
    item = "import functools\n" + item
    releases.deploy(item, item + "    def later(self): ...\n")
    releases.put(item, value, has_outlines=has_outlines)
    expected = vars(pickle.loads(pickle.dumps(eval(value, releases.group.script))))
    assert releases.ask("vars(rows[0])") == expected


def test_current_caller_may_omit_an_optional_attribute_that_an_upgrade_has_added(releases: Releases) -> None:
    releases.deploy(PLAIN, PLAIN + OPTIONAL)
    releases.put(PLAIN + OPTIONAL)
    assert releases.ask("vars(rows[0])") == {"name": "tea"}


def test_old_object_that_a_current_caller_passes_on_is_refused(releases: Releases) -> None:
    releases.deploy(DATACLASS, DATACLASS + TAGS)
    call = releases.encode(DATACLASS + TAGS, f"(delattr(item := {TEA}, 'tags'), item)[1]")
    releases.assert_refused(call, "lacks tags, so the caller has it from an earlier version")


def test_only_calls_with_a_users_objects_have_outlines_and_any_unpickler_ignores_them(releases: Releases) -> None:
    assert not read_outlines(msgspec.msgpack.decode(releases.encode(DATACLASS, "{(1, range(2))}")))
    call = msgspec.msgpack.decode(releases.encode(DATACLASS))
    assert read_outlines(call)["shop_models", "Item"].initial == ("name",)
    assert pickle.loads(call) == ("put", (sys.modules["shop_models"].Item("tea"),), {})


@pytest.mark.parametrize("result", ["Item.DONE", "Receipt()"])
def test_result_that_an_older_caller_cannot_load_says_that_the_versions_differ(releases: Releases, result: str) -> None:
    releases.deploy(ENUM, ENUM + "    DONE = enum.auto()\nclass Receipt: ...\n")
    releases.load(ENUM)
    with pytest.raises(Unreadable, match=r"different versions of a class.*Run the caller with the group's") as failure:
        releases.ask(result)
    assert "Install" not in str(failure.value)


@pytest.mark.parametrize("item", [DATACLASS, MODEL, ATTRS], ids=["dataclass", "model", "attrs"])
def test_result_with_a_renamed_field_says_that_the_versions_differ(releases: Releases, item: str) -> None:
    releases.deploy(item + "    count: int = 1\n")
    releases.load(item + SIZE)
    call = encode_call("ask", ("{'rows': [Item(name='tea', count=5)]}",), {})
    with releases.group.on_node():
        small = decode_results(releases.group.machine.query(pack_calls([call])))[0]
    for result in (small, PickledParts([small.data[:-3], small.data[-3:]])):
        with pytest.raises(Unreadable, match=r"different versions of Item.*has the field count and lacks size"):
            unwrap_result(result)


@pytest.mark.parametrize("item", [DATACLASS, FROZEN, MODEL, ATTRS], ids=["dataclass", "frozen", "model", "attrs"])
@pytest.mark.parametrize(("stored", "known"), [(SIZE, ""), ("", SIZE)], ids=["gained", "removed"])
def test_result_may_gain_or_lose_a_field(releases: Releases, item: str, stored: str, known: str) -> None:
    releases.deploy(item + stored)
    releases.load(item + known)
    [result] = releases.ask(f"[{TEA}]")
    assert (result.name, known and result.size) == ("tea", known and 1)


def test_result_with_reordered_fields_says_that_the_versions_differ(releases: Releases) -> None:
    releases.deploy(TUPLE + "    kind: str\n")
    releases.load(TUPLE.replace("name", "kind") + "    name: str\n")
    with pytest.raises(Unreadable, match="in another position"):
        releases.ask("Item('tea', 'drink')")


def test_only_a_missing_class_gets_the_advice_to_declare_its_former_name(releases: Releases) -> None:
    releases.deploy(SLOTS + SIZE + "class Receipt: ...\n")
    releases.load(SLOTS)
    with pytest.raises(Unreadable, match=r'renamed_from\("shop_models.Receipt"\)'):
        releases.ask("Receipt()")
    with pytest.raises(Unreadable, match="different versions") as failure:
        releases.ask(TEA)
    assert "renamed_from" not in str(failure.value)
