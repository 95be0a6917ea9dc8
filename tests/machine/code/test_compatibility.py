"""An upgrade keeps every stored value usable, or its dry run refuses it."""

import importlib
import io
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code import canonical, compatibility, former_names
from rayraft.machine.code.classes import attach_sources, load_first_working_pickle, load_initial_class, pack_class
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.code.successors import changed_classes, find_successors
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.recursion import dump_object
from rayraft.machine.wire.requests import LATEST_RULES, MIGRATION_CHECK_RULES, pack_calls
from rayraft.ray.startup.initial_class import NodeMachine
from tests.machine.support import run, saved

IMPORTS = "import dataclasses, enum, typing, rayraft\n"
STORE = """
class Store:
    def __init__(self):
        self.memory, self.members, self.disk, self.fired = {}, set(), rayraft.DiskDict(), []
    @rayraft.command
    def put(self, place, value):
        if place == "key":
            self.memory[value] = 1
        elif place == "set":
            self.members.add(value)
        elif place == "disk":
            self.disk[len(self.disk)] = [value]
        else:
            rayraft.after(1, self.fire, value)
    @rayraft.command
    def fire(self, value):
        self.fired.append(value)
    @rayraft.command
    def forget(self):
        del self.disk[0]
    @rayraft.query
    def has(self, value):
        return value in self.memory or value in self.members or value in self.fired or [value] in self.disk.values()
    @rayraft.query
    def call(self, method):
        values = [*self.memory, *self.members, *self.fired, *(each[0] for each in self.disk.values())]
        return [getattr(value, method)() for value in values]
"""
USES_ITEM = "    def make(self):\n        return Item\n"
DATACLASS = "@dataclasses.dataclass(frozen=True)\nclass Item:\n    name: str\n"
SLOTS = DATACLASS.replace("True", "True, slots=True")
MUTABLE_SLOTS = DATACLASS.replace("frozen=True", "unsafe_hash=True, slots=True")
TUPLE = "class Item(typing.NamedTuple):\n    name: str\n"
ENUM = "class Item(enum.Enum):\n    TEA = 'tea'\n"
NESTED = "class Item:\n    @dataclasses.dataclass(frozen=True)\n    class Part:\n        name: str\n"
VERSION = "    def version(self):\n        return {}\n"
SAME = "    def same(self):\n        return self\n"
MODULES = ("shop_models", "shop_extras")
for_each_place = pytest.mark.parametrize("place", ["key", "set", "disk", "timer"])


class Deployment:
    """A driver and a node. They share this process, but neither classes nor imported modules."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory, self._monkeypatch = directory, monkeypatch
        self._node_classes: tuple[dict[Any, Any], ...] = ({}, {})
        self.script: dict[str, Any] = {}

    def run_script(self, text: str, **modules: str) -> None:
        forget_modules()
        for name in MODULES:
            (self._directory / f"{name}.py").unlink(missing_ok=True)
        for name, source in modules.items():
            (self._directory / f"{name}.py").write_text(IMPORTS + source)
        importlib.invalidate_caches()
        self._monkeypatch.setitem(sys.modules, "__main__", main := ModuleType("__main__"))
        self.script = vars(main)
        self.run_cell(IMPORTS + text)

    def run_cell(self, text: str) -> None:
        exec(compile(text, "script.py", "exec", dont_inherit=True), self.script)

    @contextmanager
    def on_node(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", self._node_classes[0])
            patch.setattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_CLASS", self._node_classes[1])
            if hasattr(self, "machine") and (overlay := self.machine.instance.loaded_class.names.overlay) is not None:
                overlay.install()
            try:
                yield
            finally:
                uninstall_overlay()

    def start(self) -> None:
        cls = self.script["Store"]
        self._founding = attach_sources(dumps_without_source((cls, (), {})), cls, (), {})
        with self.on_node():
            self.machine = NodeMachine(*load_initial_class(self._founding))

    def restart(self) -> None:
        with self.on_node():
            snapshot, digest = saved(self.machine), self.machine.digest()
        self._node_classes = ({}, {})
        canonical._canonical_classes.clear()
        load_first_working_pickle.cache_clear()
        with self.on_node():
            self.machine = NodeMachine(*load_initial_class(self._founding))
            self.machine.restore(io.BytesIO(snapshot))
            assert self.machine.digest() == digest

    def put(self, place: str, expression: str = "Item('tea')") -> None:
        call = encode_call("put", (place, eval(expression, self.script)), {})
        with self.on_node():
            assert self.machine.apply(pack_calls([call])) == b"\x91\xc0"  # [None]

    def has(self, expression: str = "Item('tea')") -> bool:
        call = encode_call("has", (eval(expression, self.script),), {})
        with self.on_node():
            self._fire_timers()
            return self.machine.query(pack_calls([call])) == b"\x91\xc3"  # [True]

    def call(self, method: str) -> Any:
        with self.on_node():
            self._fire_timers()
            results = self.machine.query(pack_calls([encode_call("call", (method,), {})]))
        return unwrap_result(decode_results(results)[0])

    def _fire_timers(self) -> None:
        for number in list(self.machine.services.timers.pending_calls):
            self.machine.apply(pack_calls([self.machine.timer_calls.encode(number)]))

    def changed_classes(self) -> list[str]:
        with self.on_node():
            stored = self.machine.upgrades.stored_classes()
        return changed_classes(stored, find_successors(self.script["Store"], stored))

    def upgrade(self, before_commit: Callable[[], None] = lambda: None) -> None:
        with self.on_node():
            stored = self.machine.upgrades.stored_classes()
        packed = pack_class(self.script["Store"], find_successors(self.script["Store"], stored))
        with self.on_node():
            state, losses = self.machine.upgrades.prepare(self.machine.instance.load_packed_class(packed))
            self.machine.upgrades.dry_run(state, packed, losses=losses)
        before_commit()
        with self.on_node():
            run(self.machine, UPGRADE_COMMAND, self.machine.version, packed, True)


def forget_modules() -> None:
    uninstall_overlay()
    for name in MODULES:
        sys.modules.pop(name, None)
    former_names.classes_by_former_name.clear()


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # files change faster than their time stamps
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    monkeypatch.setattr(canonical, "_canonical_classes", {})
    yield Deployment(tmp_path, monkeypatch)
    forget_modules()


def started(group: Deployment, place: str, text: str, expression: str = "Item('tea')", **modules: str) -> None:
    group.run_script(text, **modules)
    group.start()
    group.put(place, expression)


@pytest.mark.long
@for_each_place
@pytest.mark.parametrize("uses_item", ["", USES_ITEM], ids=["argument only", "used by the class"])
@pytest.mark.parametrize(
    "item",
    [DATACLASS, SLOTS, ENUM, NESTED],
    ids=["dataclass", "slots", "enum", "nested"],
)
def test_stored_values_survive_moving_their_class_from_a_script_to_a_module(
    group: Deployment, item: str, uses_item: str, place: str
) -> None:
    value = "Item.Part('tea')" if item is NESTED else "Item('tea')"
    started(group, place, item + STORE + uses_item, value)
    group.restart()
    group.run_script("from shop_models import Item, Store", shop_models=item + STORE + uses_item)
    for _ in range(2):  # a timer still has the first name at the second upgrade
        group.upgrade()
        group.restart()
    assert group.has(value)


def test_upgrade_detects_the_move_of_a_class_used_only_in_arguments(group: Deployment) -> None:
    started(group, "key", DATACLASS + STORE)
    assert group.changed_classes() == []
    group.run_script("from shop_models import Item" + STORE, shop_models=DATACLASS)
    assert group.changed_classes() == ["Item"]
    group.upgrade()
    assert group.has()
    assert group.changed_classes() == []


def test_upgrade_prefers_a_module_class_to_a_stale_notebook_definition(group: Deployment) -> None:
    started(group, "key", DATACLASS + STORE)
    group.run_script(DATACLASS + "import shop_models\nStore = shop_models.Store", shop_models=DATACLASS + STORE)
    group.upgrade()
    assert group.has("shop_models.Item('tea')")
    assert group.has()


@for_each_place
def test_ambiguous_class_move_is_rejected_until_renamed_from_is_declared(group: Deployment, place: str) -> None:
    started(group, place, DATACLASS + STORE)
    script, models = "from shop_models import Item, Store", "import shop_extras\n# mark\n" + DATACLASS + STORE
    group.run_script(script, shop_models=models, shop_extras=DATACLASS)
    with pytest.raises(UpgradeFailed, match=r'shop_extras.Item or shop_models.Item.*renamed_from\("__main__.Item"\)'):
        group.upgrade()
    group.run_script(
        script, shop_models=models.replace("# mark", "@rayraft.renamed_from('__main__.Item')"), shop_extras=DATACLASS
    )
    group.upgrade()
    assert group.has()


def test_upgrade_is_rejected_if_two_script_classes_share_the_name_of_a_stored_class(group: Deployment) -> None:
    started(group, "key", NESTED + STORE + USES_ITEM, "Item.Part('tea')")
    group.run_script(NESTED + NESTED.replace("Item", "Other") + STORE + USES_ITEM.replace("Item", "Item, Other"))
    with pytest.raises(UpgradeFailed, match="several classes named Part"):
        group.upgrade()


@for_each_place
@pytest.mark.parametrize("in_module", [False, True])
def test_upgrade_rejects_a_class_rename_without_renamed_from(group: Deployment, place: str, in_module: bool) -> None:
    def deploy(text: str) -> None:
        group.run_script("from shop_models import *" if in_module else text, shop_models=text)

    deploy(DATACLASS + STORE)
    group.start()
    group.put(place)
    deploy(DATACLASS.replace("Item", "Article") + STORE)
    with pytest.raises(UpgradeFailed, match=r'renamed_from\("\w+.Item"\)'):
        group.upgrade()


def test_a_nested_class_follows_its_renamed_outer_class(group: Deployment) -> None:
    started(group, "key", "from shop_models import *", "Item.Part('tea')", shop_models=NESTED + STORE)
    renamed = "@rayraft.renamed_from('shop_models.Item')\n" + NESTED.replace("Item", "Article")
    group.run_script("from shop_models import *", shop_models=renamed + STORE)
    group.upgrade()
    assert group.has("Article.Part('tea')")


def test_stored_value_keeps_its_old_class_if_the_upgrading_script_does_not_define_it(group: Deployment) -> None:
    started(group, "disk", "from shop_models import Store\n" + DATACLASS + VERSION.format(1), shop_models=STORE)
    group.run_script("from shop_models import Store", shop_models=STORE + VERSION.format(2))
    group.upgrade()
    assert group.call("version") == [1]


@for_each_place
@pytest.mark.parametrize("uses_item", ["", USES_ITEM], ids=["argument only", "used by the class"])
def test_upgrade_gives_stored_values_the_class_redefined_in_a_notebook(
    group: Deployment, place: str, uses_item: str
) -> None:
    started(group, place, DATACLASS + VERSION.format(1) + STORE + uses_item)
    group.run_cell(DATACLASS + VERSION.format(2))
    group.upgrade()
    assert group.call("version") == [2]
    group.restart()
    assert group.call("version") == [2]


@pytest.mark.long
@for_each_place
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (TUPLE, TUPLE + "    price: int\n"),
        (DATACLASS, DATACLASS + "    price: int\n"),
        (ENUM, ENUM.replace("TEA = 'tea'", "RUM = 'rum'")),
        (TUPLE, TUPLE.replace("name: str", "price: int = 0\n    name: str = ''")),
        (SLOTS, SLOTS.replace("name: str", "price: int = 0\n    name: str = ''")),
        (DATACLASS, SLOTS),
        (ENUM, ENUM.replace("TEA = 'tea'", "RUM = 'tea'\n    TEA = 'green tea'")),
    ],
    ids=[
        "tuple field",
        "dataclass field",
        "enum member",
        "tuple order",
        "slot order",
        "slots",
        "enum value",
    ],
)
def test_upgrade_rejects_a_class_incompatible_with_stored_values(
    group: Deployment, old: str, new: str, place: str
) -> None:
    started(group, place, old + STORE + USES_ITEM)
    group.run_cell("tea = Item('tea')\n" + new)
    with pytest.raises(UpgradeFailed):
        group.upgrade()
    assert group.machine._object.make() is group.machine.instance.loaded_class.names["__main__", "Item"]
    assert group.has("tea")


@pytest.mark.parametrize("place", ["key", "disk", "timer"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (TUPLE, TUPLE + "    price: int\n"),
        (DATACLASS, DATACLASS + "    price: int\n"),
        (ENUM, ENUM.replace("TEA = 'tea'", "RUM = 'rum'")),
        (ENUM, ENUM.replace("TEA = 'tea'", "RUM = 'tea'\n    TEA = 'green tea'")),
    ],
    ids=["tuple field", "dataclass field", "enum member", "enum value"],
)
def test_upgrade_rejects_an_incompatible_value_stored_after_the_dry_run(
    group: Deployment, old: str, new: str, place: str
) -> None:
    started(group, place, old + STORE + USES_ITEM, "0")
    group.run_cell("tea = Item('tea')\n" + new)
    with pytest.raises(UpgradeFailed):
        group.upgrade(before_commit=lambda: group.put(place, "tea"))
    assert group.has("tea")


@for_each_place
@pytest.mark.parametrize("uses_item", ["", USES_ITEM], ids=["argument only", "used by the class"])
def test_renamed_field_is_refused_with_a_method_that_moves_the_data(
    group: Deployment, place: str, uses_item: str
) -> None:
    started(group, place, DATACLASS + STORE + uses_item)
    renamed = DATACLASS.replace("name: str", "title: str = ''")
    group.run_cell(renamed)
    with pytest.raises(UpgradeFailed, match="removed field name and lacks the new field title") as refusal:
        group.upgrade()
    group.run_cell(renamed + str(refusal.value).rpartition("\n\n")[2])
    group.upgrade()
    assert group.has()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (TUPLE, TUPLE.replace("name: str", "price: int = 0\n    name: str = ''")),
        (SLOTS, SLOTS.replace("name: str", "price: int = 0\n    name: str = ''")),
        (ENUM, ENUM.replace("TEA = 'tea'", "RUM = 'tea'\n    TEA = 'green tea'")),
    ],
    ids=["tuple order", "slot order", "enum value"],
)
def test_upgrade_that_would_misread_a_class_used_only_in_arguments_is_refused(
    group: Deployment, old: str, new: str
) -> None:
    started(group, "disk", old + STORE)
    group.run_cell(new)
    with pytest.raises(UpgradeFailed, match=r"stored by (position|value)"):
        group.upgrade()
    group.run_cell(old + VERSION.format(2))
    group.upgrade()
    assert group.call("version") == [2]


def test_renamed_field_of_a_value_stored_after_the_dry_run_is_refused(group: Deployment) -> None:
    started(group, "disk", DATACLASS + STORE + USES_ITEM, "0")
    group.run_cell("tea = Item('tea')\n" + DATACLASS.replace("name: str", "title: str = ''"))
    with pytest.raises(UpgradeFailed, match="removed field name"):
        group.upgrade(before_commit=lambda: group.put("disk", "tea"))


def test_upgrade_rejects_removing_a_function_that_is_stored_as_a_value(group: Deployment) -> None:
    started(group, "disk", "from shop_models import *", "tax", shop_models="def tax(): ...\n" + STORE)
    group.run_script("from shop_models import *", shop_models=STORE)
    with pytest.raises(UpgradeFailed, match=r"key 0 .* has no tax"):
        group.upgrade()


def test_upgrade_checks_records_imported_from_another_shard(group: Deployment) -> None:
    started(group, "disk", TUPLE + ENUM.replace("Item", "Kind") + STORE + USES_ITEM, "Kind.TEA")
    with group.on_node(), group.machine.rows.writable():
        disk = group.machine._object.disk
        source, target = stored_table_of(type(disk)({7: group.machine._object.make()("tea")})), stored_table_of(disk)
        assert source is not None
        assert target is not None
        target.put_records(dict(source.records(b"")), source.classes)
    group.run_cell(TUPLE + "    price: int\n")
    with pytest.raises(UpgradeFailed, match="key 7"):
        group.upgrade()


def test_upgrade_can_remove_a_class_with_no_stored_values(group: Deployment) -> None:
    started(group, "disk", DATACLASS + STORE + USES_ITEM)
    with group.on_node():
        run(group.machine, "forget")
    group.run_script(STORE)
    group.upgrade()
    assert group.machine.version == 1


def test_a_value_that_is_already_unreadable_does_not_block_upgrades(group: Deployment) -> None:
    started(group, "disk", TUPLE + STORE + USES_ITEM)
    group.run_cell(TUPLE + "    price: int\n")
    packed = pack_class(group.script["Store"])
    with group.on_node(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(APPLY_CONTEXT, "rules", MIGRATION_CHECK_RULES - 1)
        run(group.machine, UPGRADE_COMMAND, 0, packed)  # as an older log replays it, without a dry run
    group.run_cell(TUPLE + "    cost: int\n")
    group.upgrade()
    assert group.machine.version == 2


def test_upgrade_does_not_scan_rows_whose_classes_are_unchanged(
    group: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    started(group, "disk", DATACLASS + STORE + USES_ITEM)
    group.run_script(DATACLASS + STORE + USES_ITEM + VERSION.format(2))
    monkeypatch.delattr(compatibility, "is_pickle")
    group.upgrade()
    assert group.has()


@for_each_place
def test_frozen_slots_dataclass_argument_survives_a_restart(group: Deployment, place: str) -> None:
    started(group, place, SLOTS + STORE)
    group.restart()
    assert group.has()


CACHING = """
class Job:
    def __init__(self):
        self.title = "a"
{}
class Store:
    def __init__(self):
        self.jobs, self.reads = rayraft.DiskDict({{0: Job()}}), []
    def __setstate__(self, state):
        vars(self).update(state)
        if self.reads:
            self.jobs[0].title
    @rayraft.command
    def enable(self):
        self.reads.append(0)
"""


def test_undoing_a_guard_after_an_upgrade_leaves_the_state_digest_unchanged(group: Deployment) -> None:
    group.run_script(CACHING.format(""))
    group.start()
    group.run_script(CACHING.format("    def __setstate__(self, state):\n        vars(self).update(state, retries=0)"))
    group.upgrade()
    machine: ObjectMachine = group.machine
    with group.on_node():
        run(machine, "enable")
        digest = machine.digest()
        machine.instance.undo_guard(dump_object(machine.instance.obj))
        assert machine.digest() == digest
    group.restart()


@pytest.mark.parametrize("uses_item", ["", USES_ITEM], ids=["argument only", "used by the class"])
@pytest.mark.parametrize("item", [SLOTS, MUTABLE_SLOTS], ids=["frozen", "mutable"])
def test_slots_dataclass_round_trips_to_an_equal_value(
    group: Deployment, item: str, uses_item: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    started(group, "disk", item + SAME + STORE + uses_item)
    assert group.call("same") == [group.script["Item"]("tea")]
    monkeypatch.setattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})
    group.run_script(item + SAME)  # another process
    assert group.call("same") == [group.script["Item"]("tea")]


def test_results_after_an_upgrade_are_instances_of_the_calling_scripts_own_classes(group: Deployment) -> None:
    started(group, "key", NESTED + textwrap.indent(SAME, "    ") + STORE + USES_ITEM, "Item.Part('tea')")
    group.upgrade()
    assert group.call("same") == [group.script["Item"].Part("tea")]


@for_each_place
def test_upgrade_rejects_moving_a_non_frozen_slots_dataclass_to_another_module(group: Deployment, place: str) -> None:
    started(group, place, MUTABLE_SLOTS + STORE)
    group.run_script("from shop_models import *", shop_models=MUTABLE_SLOTS + STORE)
    with pytest.raises(UpgradeFailed, match="__dict__"):
        group.upgrade()
    group.run_script("from shop_models import *", shop_models=MUTABLE_SLOTS.replace(", slots=True", "") + STORE)
    group.upgrade()
    assert group.has()
