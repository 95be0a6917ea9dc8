"""Special methods, private methods, and methods whose names a handle uses itself."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from rayraft import BadCall, ClientClosed, Handle, command, get_method, query
from rayraft.cli import data
from rayraft.client.handle import group_of
from rayraft.errors import UpgradeFailed
from rayraft.front_actor import actor as front_actor
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.variables import variables_of
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import METHOD_NAME_RULES
from rayraft.testing import Sandbox
from tests.machine.support import run

HOOKS = {"__init__", "__deepcopy__"}
RESETS: list[int] = []


class Buffer:
    def __init__(self) -> None:
        self.rows: list[int] = []

    def push(self, row: int) -> None:
        self.rows.append(row)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, position: int) -> int:
        return self.rows[position]

    def __deepcopy__(self, memo: Any) -> Buffer:
        return self

    def _pop(self) -> int:
        return self.rows.pop()

    def close(self) -> str:
        self.rows.append(-1)
        return "mine"

    batch = cluster = name = options = results = close


class Counter:
    count = 0

    def __call__(self) -> int:
        self.count += 1
        return self.count

    def _reset(self) -> None:
        RESETS.append(self.count)


class Declared:
    @command
    def put(self) -> None: ...

    def close(self) -> None: ...

    def _helper(self) -> None: ...


class Sized(Declared):
    @query
    def __len__(self) -> int:
        return 3


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


def test_special_and_private_methods_are_commands_that_survive_a_restart(sandbox: Sandbox) -> None:
    buffer: Any = sandbox.start(Buffer)
    assert buffer  # it does not ask the empty object
    buffer.push(7)
    buffer.push(8)
    keyed = buffer.options(idempotency_key="once")
    assert [get_method(keyed, "_pop")() for _ in range(2)] == [8, 8]
    sandbox.restart()
    assert (buffer.__len__(), buffer.__getitem__(0), buffer.__getitem__.remote(0).result()) == (1, 7, 7)
    assert not hasattr(buffer, "_pop")
    assert not hasattr(buffer, "__deepcopy__")
    with pytest.raises(BadCall, match="neither indexed nor iterated"):
        buffer[0]


def test_a_class_with_only_call_is_accepted(sandbox: Sandbox) -> None:
    counter: Any = sandbox.start(Counter)

    async def count() -> Any:
        return await counter.__call__.remote()

    assert (counter.__call__(), asyncio.run(count())) == (1, 2)


def test_a_global_that_only_a_private_method_changes_is_state() -> None:
    assert any(variable.read() is RESETS for variable in variables_of(Counter, None).values())


@pytest.mark.parametrize("name", ["batch", "close", "options"])
def test_an_ambiguous_call_does_nothing_and_names_both_spellings(sandbox: Sandbox, name: str) -> None:
    buffer: Any = sandbox.start(Buffer)
    with pytest.raises(BadCall, match=rf'get_method\(handle, "{name}"\).* or .*andle\.{name}\('):
        getattr(buffer, name)()
    assert buffer.__len__() == 0


@pytest.mark.parametrize("name", ["batch", "close", "cluster", "name", "options", "results"])
def test_get_method_reaches_every_shared_name(sandbox: Sandbox, name: str) -> None:
    buffer: Any = sandbox.start(Buffer)
    assert get_method(buffer, name)() == "mine"
    with Handle.batch(buffer) as batch:
        get_method(batch, name)()
        batch.__len__()
        assert len(batch) == 2
    assert batch.results == ["mine", 2]


def test_a_with_block_closes_only_the_handle(sandbox: Sandbox) -> None:
    buffer: Any = sandbox.start(Buffer)
    with buffer:
        buffer.push(1)
    with pytest.raises(ClientClosed):
        buffer.push(2)
    assert sandbox.connect("Buffer").__len__() == 1


def test_a_class_that_marks_a_command_serves_only_marked_methods(sandbox: Sandbox) -> None:
    sized: Any = sandbox.start(Sized)
    assert sized.__len__() == 3
    with pytest.raises(BadCall, match="both your class and the handle"):
        sized.close()
    for name in ("close", "_helper"):
        with pytest.raises(AttributeError, match="mark this one too"):
            get_method(sized, name)
    assert front_actor._served_methods(group_of(sized)) == ["__len__", "put"]


def test_entries_of_older_rules_cannot_call_or_install_these_methods(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = ObjectMachine(Buffer)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", METHOD_NAME_RULES - 1)
    for name in ("close", "__len__", "_pop"):
        with pytest.raises(BadCall, match="has no command or query"):
            run(machine, name)
    for cls in (Counter, Sized):
        with pytest.raises(UpgradeFailed, match=r"4\.0 on all nodes"):
            run(machine, UPGRADE_COMMAND, 0, pack_class(cls))
    monkeypatch.setattr(APPLY_CONTEXT, "rules", METHOD_NAME_RULES)
    assert run(machine, "close") == "mine"


def test_the_command_line_runs_the_method_of_the_class(sandbox: Sandbox) -> None:
    assert data._invoke_method(sandbox.start(Buffer), "close") == "mine"


def test_as_actor_serves_what_ray_serves(sandbox: Sandbox) -> None:
    names = front_actor._served_methods(group_of(sandbox.start(Buffer)))
    assert {*names} == {name for name in vars(Buffer) if callable(vars(Buffer)[name])} - HOOKS
