"""A class that marks no command exposes its public methods."""

import functools
from collections import UserDict
from collections.abc import Iterator
from typing import Any

import pytest

from rayraft import Handle, command, query
from rayraft.errors import UpgradeFailed
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.decorators import command_flags, marked_methods
from rayraft.machine.code.classes import code_of, pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import PLAIN_CLASS_RULES
from rayraft.testing import Sandbox
from tests.machine.support import run


class Tally:
    Error = ValueError
    limit = 10

    def __init__(self) -> None:
        self.total = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    increment = functools.partialmethod(add, 1)

    async def read(self) -> int:
        return self.total

    @staticmethod
    @functools.cache
    def square(number: int) -> int:
        return number * number

    @classmethod
    def maximum(cls) -> int:
        return cls.limit

    @property
    def double(self) -> int:
        return 2 * self.total

    @functools.cached_property
    def history(self) -> list[int]:
        return []

    def steps(self) -> Iterator[int]:
        yield from range(self.total)

    def close(self) -> None:
        self.total = 0


class WithQuery(Tally):
    @query
    def peek(self) -> int:
        return self.total


class WithCommand(Tally):
    @command(atomic=True)
    def reset(self) -> None:
        self.total = 0


class Prices(UserDict[str, int]):
    def cheapest(self) -> str:
        return min(self, key=self.__getitem__)


COMMANDS = dict.fromkeys(["add", "close", "increment", "maximum", "read", "square"], True)


def test_methods_of_every_kind_are_commands_and_survive_a_restart() -> None:
    assert command_flags(marked_methods(Tally)) == COMMANDS
    with Sandbox() as sandbox:
        tally: Any = sandbox.start(Tally)
        assert (tally.add(4), tally.increment()) == (4, 5)
        assert (tally.square(3), tally.maximum()) == (9, 10)
        Handle.close(tally)
        sandbox.restart()
        assert sandbox.connect("Tally", Tally).read() == 5


def test_marking_a_query_leaves_the_other_methods_as_commands() -> None:
    assert command_flags(marked_methods(WithQuery)) == COMMANDS | {"peek": False}


def test_marking_a_command_hides_the_other_methods_and_the_error_says_so() -> None:
    with Sandbox() as sandbox, pytest.raises(AttributeError, match="only the marked ones: mark this one too"):
        sandbox.start(WithCommand).add(1)


def test_methods_from_a_library_are_commands_but_its_source_is_not_stored() -> None:
    with Sandbox() as sandbox:
        prices = sandbox.start(Prices)
        prices.update({"tea": 3, "rye": 2})
        sandbox.restart()
        assert (prices.cheapest(), prices.pop("tea"), prices.get("tea")) == ("rye", 3, None)
    assert "collections" not in {*code_of(Prices)[1], *code_of(UserDict)[1]}


def test_an_upgrade_to_a_plain_class_waits_until_every_node_would_accept_it() -> None:
    machine = ObjectMachine(WithCommand)
    APPLY_CONTEXT.rules = PLAIN_CLASS_RULES - 1
    with pytest.raises(UpgradeFailed, match="Tally has no method marked"):
        run(machine, UPGRADE_COMMAND, 0, pack_class(Tally))
    APPLY_CONTEXT.rules = PLAIN_CLASS_RULES
    assert run(machine, UPGRADE_COMMAND, 0, pack_class(Tally)) == 1
    assert run(machine, "increment") == 1
