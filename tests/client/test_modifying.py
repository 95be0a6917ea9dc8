"""`rayraft.modify` runs a function as an atomic command."""

import asyncio
import importlib
import random
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.wire.requests import MODIFY_RULES
from rayraft.replica.log_time import LogTime
from rayraft.testing import Sandbox
from tests.sharding.support import Diary, spread

REPAIRS = """
import dataclasses
import repair_tools
from tests.client.test_modifying import Item

@dataclasses.dataclass
class Note:
    text: str

def put_back(shelf, name):
    shelf.items += [Item(repair_tools.shout(name)), Note(name)]
    return shelf.items[-1]
"""


@dataclass
class Item:
    name: str


class Shelf:
    def __init__(self) -> None:
        self.items: list[Any] = []
        self.rows: rayraft.DiskDict[str, list[int]] = rayraft.DiskDict(a=[1])

    def add(self, item: Any) -> int:
        self.items.append(item)
        return len(self.items)

    def kinds(self) -> list[bool]:
        return [type(item) is Item for item in self.items]


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


def test_changes_stay_unless_the_function_raises(sandbox: Sandbox) -> None:
    def extend(state: Shelf, number: int) -> float:
        state.rows["a"].append(number)
        return state.add(random.random() + time.time()) / number

    shelf = sandbox.start(Shelf)
    assert rayraft.modify(shelf, extend, 2) == 0.5
    with pytest.raises(ZeroDivisionError):
        rayraft.modify(shelf, extend, 0)
    items = rayraft.peek(shelf).items
    sandbox.restart()
    assert rayraft.peek(shelf, lambda state: (state.items, dict(state.rows))) == (items, {"a": [1, 2]})
    assert len(items) == 1


def test_a_replay_needs_no_module_of_the_caller(
    sandbox: Sandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "repairs.py").write_text(REPAIRS)
    (tmp_path / "repair_tools.py").write_text("import repairs\ndef shout(text):\n    return text.upper()")
    shelf = sandbox.start(Shelf)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        repairs = importlib.import_module("repairs")
        assert rayraft.modify(shelf, repairs.put_back, "a") == repairs.Note("a")
        rayraft.modify(shelf, repairs.put_back, "b")
    del sys.modules["repairs"], sys.modules["repair_tools"]
    sandbox.restart()
    assert shelf.kinds() == [True, False, True, False]
    assert rayraft.peek(shelf, lambda state: type(state.items[1]) is type(state.items[3]))


def test_idempotency_keys_and_fences_apply(sandbox: Sandbox) -> None:
    shelf: Any = sandbox.start(Shelf)
    once = shelf.options(idempotency_key="repair", fence="lock:2")
    assert [rayraft.modify(once, lambda state, item: state.add(item), 1) for _ in range(2)] == [1, 1]
    with pytest.raises(rayraft.BadCall):
        rayraft.modify(once, Shelf.add, 2)
    with pytest.raises(rayraft.StaleFence):
        rayraft.modify(shelf.options(fence="lock:1"), Shelf.add, 3)
    assert rayraft.peek(shelf).items == [1]


@pytest.mark.parametrize("store_class", [rayraft.KeyValue, rayraft.DiskKeyValue])
def test_a_store_gets_the_clock_and_randomness_of_the_entry(sandbox: Sandbox, store_class: Any) -> None:
    def move(state: Any, source: str) -> Any:
        state.put("drawn", random.random() + time.time())
        state.put("new", state.get("old"))
        assert state.delete(source)
        return state.get("new")

    store = sandbox.start(store_class)
    store.put("old", Item("a"))
    with pytest.raises(AssertionError):
        rayraft.modify(store, move, "missing")
    assert store.scan() == [("old", Item("a"))]
    assert rayraft.modify(store, move, "old") == Item("a")
    before = store.scan()
    sandbox.restart()
    assert store.scan() == before
    assert [key for key, _ in before] == ["drawn", "new"]


def test_it_works_from_asyncio_and_with_a_coroutine_function(sandbox: Sandbox) -> None:
    async def add(state: Shelf) -> int:
        return state.add(1)

    async def main() -> list[int]:
        return [rayraft.modify(shelf, add), await asyncio.to_thread(rayraft.modify, shelf, add)]

    shelf = sandbox.start(Shelf)
    assert asyncio.run(main()) == [1, 2]


@pytest.mark.parametrize("options", [{}, {"idempotency_key": "repair"}])
def test_it_is_refused_until_all_nodes_know_it(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, options: dict[str, str]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(LogTime, "shared_rules", lambda self: MODIFY_RULES - 1)
        shelf = sandbox.start(Shelf).options(**options)  # type: ignore[attr-defined]
        with pytest.raises(rayraft.BadCall, match="rayraft restart"):
            rayraft.modify(shelf, Shelf.add, 1)
    assert rayraft.modify(shelf, Shelf.add, 1) == 1


@pytest.mark.long
@pytest.mark.parametrize("cls", [Diary, rayraft.KeyValue])
def test_a_shard_confines_the_function_to_its_key_and_follows_a_reshard(cls: type) -> None:
    def write(state: Any, *keys: str) -> None:
        for key in keys:
            state.note(key, 1) if cls is Diary else state.put(key, [1])

    with spread(1, 2, cls) as shards:
        handle = shards.handle()
        with pytest.raises(rayraft.BadCall, match="needs a key"):
            rayraft.modify(handle, write, "a")
        with pytest.raises(rayraft.BadCall, match="needs a key"):
            rayraft.modify(shards.connect(0), write, "a")
        with pytest.raises(rayraft.BadCall, match="can belong to another shard"):
            rayraft.modify(handle, write, "a", "b", key="a")
        shards.reshard(3)
        for key in "abcdef":
            rayraft.modify(handle, write, key, key=key)
        read = handle.read if cls is Diary else handle.get
        assert [read(key) for key in "abcdef"] == [[1]] * 6
        handle.close()


def test_refusals_name_a_remedy(sandbox: Sandbox) -> None:
    coordinator = sandbox.start(rayraft.Coordinator)
    with pytest.raises(rayraft.BadCall, match="rayraft locks"):
        rayraft.modify(coordinator, lambda state: None)
    with pytest.raises(rayraft.BadCall, match="needs a function"):
        rayraft.modify(coordinator, "items")  # type: ignore[arg-type]
    with pytest.raises(rayraft.BadCall, match="needs a handle"):
        rayraft.modify("shelf", print)
