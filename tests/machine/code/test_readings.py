"""A stored object keeps the value of each field, or the upgrade is refused with a remedy that survives a rollback."""

import itertools

import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.wire.requests import MISREADING_RULES
from tests.machine.code.test_compatibility import Deployment
from tests.machine.code.test_compatibility import group as group
from tests.machine.code.test_edits import ATTRS, DATACLASS, MIGRATION, MODEL, SLOTS, TAGS, Notebook

FROZEN = SLOTS.replace("slots", "frozen=True, slots")
TUPLE = "class Item(typing.NamedTuple):\n    name: str\n"
KINDS = {"dataclass": DATACLASS, "slots": SLOTS, "frozen": FROZEN, "attrs": ATTRS, "tuple": TUPLE, "model": MODEL}
SIZE = "    size: int = 3\n"


class Package(Notebook):
    """The classes are in a module, because a node's copy of a script's class always has a ``__dict__``."""

    def _define(self, text: str) -> None:
        self._group.run_script("from shop_models import *", shop_models=text)


@pytest.fixture
def notebook(group: Deployment, monkeypatch: pytest.MonkeyPatch) -> Notebook:
    return Package(group, monkeypatch)


@pytest.mark.parametrize(("old", "new"), itertools.permutations(KINDS, 2))
def test_another_kind_of_class_keeps_the_values_or_is_refused(notebook: Notebook, old: str, new: str) -> None:
    before, after = KINDS[old] + SIZE, KINDS[new] + SIZE
    notebook.start(item=before)
    try:
        notebook.edit(item=after)
    except UpgradeFailed as error:
        refusal = str(error)
    else:
        refusal = ""
    if code := refusal.partition("\n\n")[2]:
        notebook.edit(item=after + code)
        notebook.run("self.fill(name='tea')")
        assert notebook.stored("name") == ["tea"] * 5
        notebook.edit(item=before)
    elif refusal:
        assert "give the edited class another name" in refusal
    assert set(notebook.stored("name")) == {"tea"}


def test_class_of_another_name_takes_over_in_a_migration(notebook: Notebook) -> None:
    notebook.start(item=DATACLASS)
    convert = MIGRATION.format("new.items = [Model(**vars(each)) for each in old.items]")
    notebook.edit(item=DATACLASS + MODEL.replace("Item", "Model"), methods=convert)
    assert notebook.run("self.items[0].model_dump()") == {"name": "tea"}


def test_only_a_current_entry_refuses_a_misreading(notebook: Notebook, monkeypatch: pytest.MonkeyPatch) -> None:
    notebook.start(item=TUPLE)
    with pytest.raises(UpgradeFailed, match="read name as title"):
        notebook.edit(item=TUPLE.replace("name", "title"), tries_first=False)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", MISREADING_RULES - 1)
    notebook.edit(item=TUPLE.replace("name", "title"), tries_first=False)
    assert notebook.stored("title") == ["tea"] * 3


@pytest.mark.parametrize("kind", KINDS)
def test_rename_and_its_rollback_keep_the_values(notebook: Notebook, kind: str) -> None:
    old = KINDS[kind] + SIZE
    renamed = old.replace("name", "title")
    notebook.start(item=old)
    notebook.edit(item=renamed + notebook.remedy(item=renamed))
    notebook.run("self.disk.update({0: Item(title='tea')})")
    assert notebook.stored("title") == ["tea"] * 3
    if kind == "model":
        assert notebook.stored("model_dump(exclude_unset=True)") == [{"title": "tea"}] * 3
    notebook.edit(item=old if kind in ("tuple", "frozen") else old + notebook.remedy(item=old))
    assert (notebook.stored("name"), notebook.stored("size")) == (["tea"] * 3, [3] * 3)


@pytest.mark.parametrize("old", [FROZEN, TUPLE], ids=["frozen", "tuple"])
def test_replaced_positional_field_is_refused(notebook: Notebook, old: str) -> None:
    notebook.start(item=old + SIZE)
    with pytest.raises(UpgradeFailed, match=r"read size as taxed\. Keep all fields"):
        notebook.edit(item=old + "    taxed: bool = False\n")
    notebook.edit(item=old + SIZE + "    taxed: bool = False\n")
    assert notebook.stored("taxed") == [False] * 3


def test_removed_field_of_a_slots_class_has_a_remedy(notebook: Notebook) -> None:
    notebook.start(item=SLOTS + SIZE)
    notebook.edit(item=SLOTS + notebook.remedy(item=SLOTS))
    notebook.edit(item=SLOTS + SIZE)
    assert (notebook.stored("name"), notebook.stored("size")) == (["tea"] * 3, [3] * 3)


def test_removed_field_of_a_tuple_must_be_kept(notebook: Notebook) -> None:
    notebook.start(item=TUPLE + SIZE)
    with pytest.raises(UpgradeFailed, match=r"fail to load it .* Keep all fields"):
        notebook.edit(item=TUPLE)


@pytest.mark.parametrize("item", [SLOTS, ATTRS], ids=["slots", "attrs"])
def test_slot_is_renamed_twice(notebook: Notebook, item: str) -> None:
    notebook.start(item=item)
    for old, new in [("name", "title"), ("title", "label")]:
        item = item.replace(f"{old}: str", f"{new}: str")
        item += notebook.remedy(item=item)
        notebook.edit(item=item)
    assert notebook.stored("label") == ["tea"] * 3


def test_rename_beside_an_addition_is_left_to_the_user(notebook: Notebook) -> None:
    notebook.start(item=DATACLASS)
    edited = DATACLASS.replace("    name: str\n", TAGS + "    title: str = ''\n")
    code = notebook.remedy(item=edited)
    with pytest.raises(SyntaxError):
        notebook.edit(item=edited + code)
    notebook.edit(item=edited + code.replace('<"tags" or "title">', '"title"'))
    assert (notebook.stored("title"), notebook.stored("tags")) == (["tea"] * 3, [[]] * 3)


@pytest.mark.parametrize("default", ["", ", default=0"])
@pytest.mark.parametrize("old", [DATACLASS, SLOTS], ids=["dataclass", "slots"])
def test_computed_field_does_not_get_its_placeholder(notebook: Notebook, old: str, default: str) -> None:
    notebook.start(item=old)
    edited = f"{old}    size: int = dataclasses.field(init=False{default})\n"
    edited += "    def __post_init__(self):\n        self.size = len(self.name)\n"
    with pytest.raises(UpgradeFailed, match=r"size, which the constructor computes\. Add this"):
        notebook.edit(item=edited)
    notebook.edit(item=edited + notebook.remedy(item=edited))
    assert notebook.stored("size") == [3] * 3


@pytest.mark.parametrize("default", ["{}", "Rate({})"])
def test_edited_default_does_not_change_objects_that_are_older_than_the_field(notebook: Notebook, default: str) -> None:
    old = "Rate = enum.IntEnum('Rate', dict(LOW=19, HIGH=21))\n" + DATACLASS
    notebook.start(item=old)
    for rate in (19, 21):
        notebook.edit(item=f"{old}    vat: int = {default.format(rate)}\n")
    assert notebook.stored("vat") == [19] * 3
