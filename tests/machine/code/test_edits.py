"""What an edit adds gets its initial value, and a possible rename is refused with code that only needs pasting."""

import linecache
from typing import Any

import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class, with_new_attribute_values
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.wire.requests import STORED_EDIT_RULES
from tests.machine.code.test_compatibility import Deployment
from tests.machine.code.test_compatibility import group as group
from tests.machine.support import run

STORE = """
class Store:
    def __init__(self):
        self.items, self.disk = [], rayraft.DiskDict()
        {}
    @rayraft.command
    def fill(self, *args, **kwargs):
        self.items += [Item(*args, **kwargs), Item(*args, **kwargs)]
        self.disk[0] = Item(*args, **kwargs)
    @rayraft.command
    def run(self, code):
        return eval(code, globals(), dict(self=self, rayraft=rayraft))
"""
PLAIN = "class Item:\n    def __init__(self, name):\n        self.name = name\n"
DATACLASS = "@dataclasses.dataclass\nclass Item:\n    name: str\n"
SLOTS = DATACLASS.replace("dataclass\n", "dataclass(slots=True)\n")
MODEL = "import pydantic\nclass Item(pydantic.BaseModel):\n    name: str\n"
ATTRS = "import attrs\n@attrs.define\nclass Item:\n    name: str\n"
TAGS = "    tags: list = dataclasses.field(default_factory=list)\n"
MIGRATION = """
    @classmethod
    def __rayraft_migrate__(cls, old):
        new = cls.__new__(cls)
        vars(new).update(vars(old))
        {}
        return new
"""


class Notebook:
    def __init__(self, group: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
        self._group, self._monkeypatch = group, monkeypatch

    def _define(self, text: str) -> None:
        self._group.run_script("")
        self._monkeypatch.setitem(linecache.cache, "script.py", (len(text), None, text.splitlines(True), "script.py"))
        self._group.run_cell(text)

    def start(self, attributes: str = "", item: str = PLAIN, methods: str = "") -> None:
        self._define(item + STORE.format(attributes) + methods)
        self._group.start()
        self.run("self.fill(name='tea')")

    def edit(self, attributes: str = "", item: str = PLAIN, methods: str = "", *, tries_first: bool = True) -> None:
        self._define(item + STORE.format(attributes) + methods)
        packed, machine = pack_class(self._group.script["Store"]), self._group.machine
        with self._group.on_node():
            found = new_attributes(
                machine.live_object(), machine.instance.load_packed_class(packed), self._group._founding
            )
            if found.others:
                raise UpgradeFailed(found.others)
            packed = with_new_attribute_values(packed, found.values)
            if tries_first:
                machine.upgrades.dry_run(machine.upgrades.pickled_state(), packed)
            run(machine, UPGRADE_COMMAND, machine.version, packed, True)

    def remedy(self, *args: str, **kwargs: str) -> str:
        with pytest.raises(UpgradeFailed) as refusal:
            self.edit(*args, **kwargs)
        return str(refusal.value).partition("\n\n")[2]

    def run(self, code: str) -> Any:
        with self._group.on_node():
            return run(self._group.machine, "run", code)

    def stored(self, name: str) -> list[Any]:
        return self.run(f"[each.{name} for each in (*self.items, self.disk[0])]")


@pytest.fixture
def notebook(group: Deployment, monkeypatch: pytest.MonkeyPatch) -> Notebook:
    return Notebook(group, monkeypatch)


@pytest.mark.parametrize(
    ("value", "check"),
    [
        ("{'runs': 100}", "self.new == {'runs': 100}"),
        ("Item('rum')", "type(self.new) is type(self.items[0]) and self.new.name == 'rum'"),
        ("[self.run]", "self.new[0].__self__ is self"),
        ("rayraft.DiskDict({1: 2})", "dict(self.new) == {1: 2} and len(self.disk) == 1"),
    ],
)
@pytest.mark.parametrize("methods", ["", MIGRATION.format("")], ids=["alone", "beside a migration"])
def test_new_attribute_gets_its_initial_value(notebook: Notebook, value: str, check: str, methods: str) -> None:
    notebook.start()
    notebook.edit(f"self.new = {value}", methods=methods)
    assert notebook.run(check) is True


def test_new_attribute_gets_no_copy_of_an_empty_stored_one(notebook: Notebook) -> None:
    notebook.start()
    with pytest.raises(UpgradeFailed, match="view"):
        notebook.edit("self.view = [self.items]")


def test_removed_attributes_block_no_later_edit(notebook: Notebook) -> None:
    notebook.start("self.scratch = []", PLAIN + "        self.note = 1\n")
    notebook.edit()
    notebook.edit("self.limit = 10", PLAIN + "    size = 2\n")
    assert (notebook.run("self.limit"), notebook.stored("size")) == (10, [2, 2, 2])


def test_completed_paste_renames_attributes_twice_beside_an_addition(notebook: Notebook) -> None:
    notebook.start("self.count = 7; self.label = 'a'")
    attributes = "self.total = 0; self.title = ''; self.limits = {1: 2}"
    migration = notebook.remedy(attributes)
    with pytest.raises(SyntaxError):
        notebook.edit(attributes, methods=migration)
    choice = "<total or title or limits>"
    migration = migration.replace(choice, "total", 1).replace(choice, "title")
    notebook.edit(attributes, methods=migration)
    attributes = attributes.replace("total", "amount")
    notebook.edit(attributes, methods=notebook.remedy(attributes, methods=migration))
    assert notebook.run("[self.amount, self.title, self.limits]") == [7, "a", {1: 2}]


def test_migration_that_overlooks_a_rename_is_refused(notebook: Notebook) -> None:
    notebook.start("self.count = 7")
    with pytest.raises(UpgradeFailed, match="keeps the removed count, and does not set total"):
        notebook.edit("self.total = 0", methods=MIGRATION.format(""))


@pytest.mark.parametrize(
    ("old", "field"),
    [
        (DATACLASS, TAGS),
        (SLOTS, TAGS),
        (DATACLASS.replace("dataclass\n", "dataclass(frozen=True, slots=True)\n"), TAGS),
        pytest.param(MODEL, "    tags: list = []\n", marks=pytest.mark.long),
        (ATTRS, "    tags: list = attrs.Factory(list)\n"),
    ],
    ids=["dataclass", "slots", "frozen", "pydantic", "attrs"],
)
def test_each_stored_object_gets_its_own_value_of_a_new_field(notebook: Notebook, old: str, field: str) -> None:
    notebook.start(item=old)
    notebook.edit(item=old + field)
    notebook.run("self.items[0].tags.append(1)")
    assert notebook.stored("tags") == [[1], [], []]


def test_older_entry_refuses_a_new_field_with_a_factory(notebook: Notebook, monkeypatch: pytest.MonkeyPatch) -> None:
    notebook.start(item=DATACLASS)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", STORED_EDIT_RULES - 1)
    with pytest.raises(UpgradeFailed, match=r"without the new field tags\. Set it in __setstate__"):
        notebook.edit(item=DATACLASS + TAGS)


@pytest.mark.parametrize(
    "old",
    [PLAIN, PLAIN + "    name = ''\n", DATACLASS, SLOTS, pytest.param(MODEL, marks=pytest.mark.long), ATTRS],
    ids=["plain", "class default", "dataclass", "slots", "pydantic", "attrs"],
)
def test_one_paste_renames_an_attribute_of_a_stored_class(notebook: Notebook, old: str) -> None:
    notebook.start(item=old)
    renamed = old.replace("name", "title").replace(": str", ": str = ''")
    mended = renamed + notebook.remedy(item=renamed)
    notebook.edit(item=mended)
    assert notebook.stored("title") == ["tea"] * 3


def test_one_paste_adds_attributes_to_a_plain_stored_class_again_and_again(notebook: Notebook) -> None:
    notebook.start()
    item = PLAIN + "        self.tags = [name]\n        # next\n"
    item += notebook.remedy(item=item)
    notebook.edit(item=item)
    item = item.replace("# next", "self.size = size").replace("self, name", "self, name, size=3")
    notebook.edit(item=item + notebook.remedy(item=item))
    assert (notebook.stored("tags"), notebook.stored("size")) == ([["tea"]] * 3, [3] * 3)


@pytest.mark.parametrize("tries_first", [True, False])
def test_migration_cancels_a_timer_only_if_it_succeeds(
    notebook: Notebook, group: Deployment, *, tries_first: bool
) -> None:
    notebook.start(methods="    def expire(self): ...\n")
    assert notebook.run("rayraft.after(600, self.expire)") == 1
    cancel = "assert rayraft.cancel(1); rayraft.emit('gone', 1); rayraft.after(9, new.fill)"
    with pytest.raises(UpgradeFailed, match="ZeroDivisionError"):
        notebook.edit(methods=MIGRATION.format(cancel + "; 1 / 0"), tries_first=tries_first)
    assert group.machine.services.timers.scheduled_methods() == {"expire"}
    notebook.edit(methods=MIGRATION.format(cancel), tries_first=tries_first)
    assert group.machine.services.timers.scheduled_methods() == {"fill"}
    assert group.machine.services.feed.last_event_number == 1
