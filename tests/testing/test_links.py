"""A sandbox keeps the links between an object and the test's variables, and refuses what it cannot save."""

import functools
import weakref
from collections import ChainMap, defaultdict
from typing import Any

import pytest

import rayraft
from rayraft.testing import Sandbox

DEFAULTS = {"size": 0}
FIRST_ITEMS: list[int] = []


class Number:
    def __init__(self) -> None:
        self.data = weakref.WeakKeyDictionary[Any, int]()

    def __get__(self, obj: Any, cls: type) -> Any:
        return self if obj is None else self.data.get(obj, 0)

    def __set__(self, obj: Any, value: int) -> None:
        self.data[obj] = value


class Part:
    count = Number()


class Parts:
    total = Number()

    def __init__(self) -> None:
        self.parts = [Part()]
        self.parts[0].count = self.total = 50

    def step(self, number: int) -> Any:
        self.parts.append(Part())
        self.parts[-1].count = number
        self.total += number
        return self.total, [part.count for part in self.parts]


class Settings:
    def __init__(self) -> None:
        self.chain = ChainMap({}, DEFAULTS)

    def step(self, number: int) -> int:
        DEFAULTS["size"] = number
        return self.chain["size"]


class Vocabulary:
    def __init__(self) -> None:
        self.ids = defaultdict[int, int]()
        self.ids.default_factory = self.ids.__len__

    def step(self, word: int) -> int:
        return self.ids[word]


class Items:
    def __init__(self) -> None:
        self.items = FIRST_ITEMS

    def add(self) -> None:
        self.items.append(1)


class Circular:
    def __reduce__(self) -> tuple[Any, ...]:
        return id, (self,)


class Growing:
    def __getstate__(self) -> Any:
        return Growing()


@pytest.mark.long
@pytest.mark.parametrize("cls", [Parts, Settings, Vocabulary])
def test_restart_changes_no_answer_of_two_objects(cls: type) -> None:
    plain = cls()
    with Sandbox() as sandbox:
        objects: list[Any] = [sandbox.start(cls, name=name) for name in "ab"]
        for number in (1, 2, 3):
            assert [each.step(number) for each in objects] == [plain.step(number)] * 2
            sandbox.restart()


def test_global_that_only_the_constructor_uses_is_not_changed() -> None:
    with Sandbox() as sandbox:
        sandbox.start(Items).add()
    assert FIRST_ITEMS == []


@pytest.mark.long
@pytest.mark.parametrize("kind", [Circular, Growing])
def test_endless_reduction_is_refused(kind: type) -> None:
    class Holder(Items):
        def __init__(self) -> None:
            self.value = kind()

    with Sandbox() as sandbox, pytest.raises(rayraft.BadConfiguration, match="'value' of Holder cannot be pickled"):
        sandbox.start(Holder)


@pytest.mark.parametrize("member", [Number(), staticmethod(functools.singledispatch(lambda value: value))])
def test_class_that_must_be_pickled_names_the_helper_that_cannot_be(member: Any) -> None:
    class Helper:
        field = member

    class Holder(Items):
        def __init__(self) -> None:
            self.helper = Helper()

    with Sandbox() as sandbox, pytest.raises(rayraft.BadConfiguration, match=r"uses Helper, a class .* into a module"):
        sandbox.start(Holder)
