"""A new version of a class needs attributes that the old state lacks.

They get a value if it is obvious, or are reported.
"""

from collections import deque
from functools import cached_property
from typing import Any

import cloudpickle
import pytest
from sortedcontainers import SortedList

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.decorators import command
from rayraft.machine.code.classes import load_class, pack_class, with_new_attribute_values
from rayraft.machine.code.migration import NO_NEW_ATTRIBUTES, new_attributes
from rayraft.machine.code.remedies import generate_migration_hook
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from tests.machine.support import run


class Till:
    def __init__(self, limit: int = 5) -> None:
        self.coins = [1, 2]

    @command
    def look(self) -> dict[str, Any]:
        return dict(vars(self))


class Plain(Till):
    def __init__(self, limit: int = 5) -> None:
        super().__init__()
        self.limit = limit
        self.names: dict[str, int] = {}
        self.sorted = SortedList()
        self.last = deque(maxlen=3)
        self.pair = (1, None)


class Index(Till):
    def __init__(self, limit: int = 5, step: int = 1) -> None:
        super().__init__()
        self.total = 0
        self.index: dict[int, int] = {coin: place for place, coin in enumerate(self.coins)}
        self.steps = [step]


class Demanding(Till):
    def __init__(self, limit: int, more: int) -> None:
        self.coins = []
        self.more = more


class Hooked(Index):
    @classmethod
    def __rayraft_migrate__(cls, old: Till) -> Hooked:
        return cls()


class Itself(Index):
    def __getstate__(self) -> Any:
        return self.coins

    def __setstate__(self, coins: Any) -> None:
        self.coins = coins


INDEX_CONSTRUCTOR = Index.__init__
MACHINE = cloudpickle.dumps((Till, (9,), {}))


def found(cls: type) -> Any:
    return new_attributes(Till(), load_class(pack_class(cls)), MACHINE)


def test_upgrade_adds_new_attributes_that_have_simple_initial_values() -> None:
    new = found(Plain)
    assert new.others == ()
    assert new.plain == {
        "limit": "9",  # with which the group was founded
        "names": "{}",
        "sorted": "SortedList([])",
        "last": "deque([], maxlen=3)",
        "pair": "(1, None)",
    }
    machine = ObjectMachine(Till)
    run(machine, UPGRADE_COMMAND, 0, with_new_attribute_values(pack_class(Plain), new.values))
    seen = run(machine, "look")
    assert seen == {
        "coins": [1, 2],
        "limit": 9,
        "names": {},
        "sorted": SortedList(),
        "last": deque(maxlen=3),
        "pair": (1, None),
    }


def test_computed_attributes_get_the_values_of_a_new_instance() -> None:
    assert found(Index).plain == {"total": "0", "index": "{1: 0, 2: 1}", "steps": "[1]"}


def test_generated_migration_hook_sets_attributes_as_the_constructor_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Index, "__init__", INDEX_CONSTRUCTOR)  # loading the class in this process removes its source
    scope: dict[str, Any] = {}
    exec("class Mended:\n" + generate_migration_hook(Index, ["index", "steps"]), scope)
    old = Till()
    old.coins = [7]
    assert vars(scope["Mended"].__rayraft_migrate__(old)) == {"coins": [7], "index": {7: 0}, "steps": [1]}


def test_new_attributes_are_found_when_the_constructor_signature_changes() -> None:
    assert found(Demanding) == ({"limit=": "9"}, b"", ("more",))


def test_upgrade_adds_no_attributes_if_the_class_is_unchanged() -> None:
    assert found(Till) == NO_NEW_ATTRIBUTES


def test_upgrade_is_rejected_if_a_custom_setstate_would_leave_new_attributes_unset() -> None:
    with pytest.raises(UpgradeFailed, match=r"would lack index, steps, total, .* __setstate__"):
        found(Itself)


class Renamed:
    def __init__(self, limit: int = 5) -> None:
        self.money: list[int] = []

    @command
    def look(self) -> dict[str, Any]:
        return dict(vars(self))


class BehindProperty(Renamed):
    @property
    def coins(self) -> list[int]:
        return self.money


@pytest.mark.parametrize("cls", [Renamed, BehindProperty])
def test_renamed_attribute_is_refused_with_a_migration_that_moves_the_data(cls: type) -> None:
    with pytest.raises(UpgradeFailed, match="adds money, while the stored object has coins") as refusal:
        found(cls)
    scope: dict[str, Any] = {"Base": cls, "__name__": "edited"}
    exec("class Mended(Base):\n" + str(refusal.value).partition("\n\n")[2], scope)
    assert vars(scope["Mended"].__rayraft_migrate__(Till())) == {"money": [1, 2]}


def test_renamed_default_in_the_class_body_is_refused() -> None:
    class Before:
        total = 0

    class After:
        amount = 0

        def touch(self) -> None:
            pass

        def __init__(self, limit: int = 5) -> None: ...

    old = Before()
    old.total = 7
    with pytest.raises(UpgradeFailed, match="adds amount, while the stored object has total"):
        new_attributes(old, load_class(pack_class(After)), MACHINE)


def test_attribute_may_be_added_beside_overwritten_defaults_and_cached_properties() -> None:
    class Extended(Plain):
        visits = 0

        @cached_property
        def size(self) -> int:
            return len(self.coins)

    old = Till()
    vars(old).update(visits=3, size=2)
    assert "names" in new_attributes(old, load_class(pack_class(Extended)), MACHINE).plain


def test_attribute_may_be_removed_if_none_is_added() -> None:
    class Emptied(Till):
        def __init__(self, limit: int = 5) -> None: ...

    assert found(Emptied) == NO_NEW_ATTRIBUTES
