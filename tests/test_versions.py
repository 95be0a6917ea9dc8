"""Two versions of rayraft understand each other's records."""

import pickle
from dataclasses import field, make_dataclass
from typing import Any

import msgspec
import pytest

from rayraft.versions import between_versions, stored_with


def in_this_module(cls: Any) -> Any:
    """Let pickle find the class under the name that all its versions share."""
    cls.__qualname__, cls.__module__ = "Shared", __name__
    return cls


def record(*fields: Any) -> Any:
    return in_this_module(make_dataclass("Shared", fields, frozen=True, slots=True))


FIRST = (("name", str), ("size", int, 1))
LATER = (*FIRST, ("places", dict, field(default_factory=lambda: {"here": 1})), ("last", int, 5))
Old, New = between_versions(record(*FIRST)), between_versions(record(*LATER))
First, Second = record(*FIRST), stored_with(2)(record(*LATER))


@in_this_module
@between_versions
class OldStruct(msgspec.Struct, frozen=True, kw_only=True):
    name: str


@in_this_module
@between_versions
class NewStruct(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    size: int = 7


Shared: Any


def sent(record: Any, to: Any) -> Any:
    """Return ``record`` as a process understands it that has the class ``to`` under that name."""
    global Shared
    Shared = type(record)
    data = pickle.dumps(record)
    Shared = to
    return pickle.loads(data)


@pytest.mark.parametrize("cls", [Old, New, OldStruct, NewStruct])
def test_record_round_trips_within_the_same_version(cls: Any) -> None:
    assert sent(cls(name="a"), cls) == cls(name="a")


def test_fields_missing_from_an_older_version_get_their_defaults() -> None:
    assert sent(Old("a", 2), New) == New("a", 2, {"here": 1})
    assert sent(OldStruct(name="a"), NewStruct) == NewStruct(name="a", size=7)


def test_extra_fields_from_a_newer_version_are_ignored() -> None:
    assert sent(New("a", 2, {"there": 3}), Old) == Old("a", 2)
    assert sent(NewStruct(name="a", size=9), OldStruct) == OldStruct(name="a")


def test_old_stored_record_loads_and_pickles_back_to_the_same_bytes() -> None:
    opened = sent(First("a", 2), Second)
    assert opened == Second("a", 2)
    assert sent(opened, First) == First("a", 2)
    global Shared
    Shared = First
    before = pickle.dumps(First("a", 2))
    Shared = Second
    assert pickle.dumps(opened) == before
    for grown in (Second("a", 2, {}), Second("a", 2, {}, 6), Second("a", last=6)):
        assert sent(grown, Second) == grown
