"""An upgrade adds new attributes or is refused, wherever the class keeps its attributes."""

import dataclasses
from typing import Any

import cloudpickle
import pydantic
import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.decorators import command
from rayraft.machine.code.classes import load_class, pack_class, with_new_attribute_values
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.code.migration import NewAttributes, new_attributes
from rayraft.machine.code.remedies import generate_migration_hook
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.state import object_from_state, object_state
from tests.machine.support import run

attrs = pytest.importorskip("attrs")


class Shop:
    __slots__ = ()

    @command
    def add(self: Any, item: str) -> None:
        self.items.append(item)

    @command
    def read(self, name: str) -> Any:
        return getattr(self, name)


class Model(pydantic.BaseModel, Shop):
    items: list[str] = []


class ModelWithField(Model):
    limit: int = 7


class ModelWithPrivate(Model):
    _limit: int = pydantic.PrivateAttr(7)


class ModelWithRequired(Model):
    limit: int


class ModelWithList(Model):
    limit: list[int] = [7]


class ModelWithPrivateList(Model):
    _limit: list[int] = pydantic.PrivateAttr([7])


class Slotted(Shop):
    __slots__ = ("items",)

    def __init__(self) -> None:
        self.items: list[str] = []


class SlottedWithField(Slotted):
    __slots__ = ("limit",)

    def __init__(self) -> None:
        super().__init__()
        self.limit = 7


@attrs.frozen
class Attrs(Shop):
    items: list[str] = attrs.Factory(list)


@attrs.frozen
class AttrsWithField(Attrs):
    limit: int = 7


@attrs.frozen(kw_only=True)
class AttrsWithRequired(Attrs):
    limit: int


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen(Shop):
    items: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True, slots=True)
class FrozenWithField(Frozen):
    limit: int = 7


@dataclasses.dataclass(frozen=True, slots=True)
class FrozenReordered(Shop):
    limit: int = 7
    items: list[str] = dataclasses.field(default_factory=list)


class Plain(Shop):
    def __init__(self) -> None:
        self.items: list[str] = []


class Custom(Plain):
    def __getstate__(self) -> Any:
        return [vars(self)]

    def __setstate__(self, state: Any) -> None:
        vars(self).update(state[0])
        self.items[:] = [f"{item}!" for item in self.items]  # changes its argument


class CustomWithField(Custom):
    def __init__(self) -> None:
        super().__init__()
        self.limit = 7


class CustomWithDefault(CustomWithField):
    def __setstate__(self, state: Any) -> None:
        vars(self).update({"limit": 3, **state[0]})


def stocked(cls: type) -> ObjectMachine:
    machine = ObjectMachine(cls)
    run(machine, "add", "tea")
    return machine


def found(machine: ObjectMachine, new: type) -> NewAttributes:
    founding = cloudpickle.dumps((machine.cls, (), {}))
    return new_attributes(machine._object, load_class(pack_class(new)), founding)


@pytest.mark.parametrize(
    ("old", "new", "name", "value"),
    [
        (Model, ModelWithField, "limit", 7),
        (Model, ModelWithPrivate, "_limit", 7),
        (Model, ModelWithList, "limit", [7]),
        (Model, ModelWithPrivateList, "_limit", [7]),
        (Slotted, SlottedWithField, "limit", 7),
        (Attrs, AttrsWithField, "limit", 7),
        (Frozen, FrozenWithField, "limit", 7),
        (Custom, CustomWithField, "limit", 7),
        (Custom, CustomWithDefault, "limit", 3),
    ],
)
def test_upgrade_gives_a_new_field_its_default(old: type, new: type, name: str, value: Any) -> None:
    machine = stocked(old)
    added = found(machine, new)
    assert added.others == ()
    assert run(machine, "read", "items") == ["tea"], "the live object is not changed"
    run(machine, UPGRADE_COMMAND, 0, with_new_attribute_values(pack_class(new), added.values))
    assert run(machine, "read", name) == value
    assert run(machine, "read", "items")[0].startswith("tea")
    assert getattr(object_from_state(machine.cls, object_state(machine._object)), name) == value


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        (Model, ModelWithRequired, "limit"),
        (Attrs, AttrsWithRequired, "limit"),
    ],
)
def test_upgrade_reports_a_new_field_without_a_default(old: type, new: type, name: str) -> None:
    assert found(stocked(old), new).others == (name,)


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        (Model, ModelWithRequired, "limit"),
        (Model, ModelWithPrivateList, "_limit"),
        (Attrs, AttrsWithRequired, "limit"),
        (Slotted, SlottedWithField, "limit"),
        (Frozen, FrozenWithField, "limit"),
    ],
)
def test_generated_migration_hook_adds_the_field_and_keeps_the_data(old: type, new: type, name: str) -> None:
    scope: dict[str, Any] = {}
    exec("class Hook:\n" + generate_migration_hook(new, [name]), scope)
    migrated = scope["Hook"].__rayraft_migrate__.__func__(new, stocked(old)._object)
    assert migrated.items == ["tea"]
    assert name in attributes_of(migrated)


@pytest.mark.parametrize(("old", "new"), [(Plain, Model), (Model, Plain), (Plain, Slotted), (Frozen, FrozenReordered)])
def test_an_upgrade_that_would_drop_stored_data_is_refused(old: type, new: type) -> None:
    with pytest.raises(UpgradeFailed, match=r"would lack items, .*__rayraft_migrate__"):
        found(stocked(old), new)
