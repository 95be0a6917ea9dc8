"""`rayraft.peek` shows the state, and cannot change it."""

import threading
from collections.abc import Iterator
from typing import Any, ClassVar

import pytest

import rayraft
from rayraft.client.handle import client_of
from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.routes import PEEK_QUERY
from rayraft.testing import Sandbox


class Shelf:
    labels: ClassVar[list[str]] = []

    def __init__(self) -> None:
        self.items: list[str] = []
        self.rows: rayraft.DiskDict[str, list[int]] = rayraft.DiskDict()
        self.lock = threading.Lock()

    @rayraft.command
    def add(self, item: str) -> None:
        self.items.append(item)
        self.rows[item] = [len(self.items)]
        self.labels.append(item)

    @rayraft.query
    def everything(self) -> Any:
        return self.items, dict(self.rows), self.labels


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


def test_the_copy_has_every_write_and_works_as_a_plain_object(sandbox: Sandbox) -> None:
    shelf = sandbox.start(Shelf)
    shelf.add("a")
    copy = rayraft.peek(shelf)
    assert type(copy) is Shelf
    assert (copy.items, dict(copy.rows), copy.lock.locked()) == (["a"], {"a": [1]}, False)
    copy.rows.clear()
    assert rayraft.peek(shelf, lambda state: state.rows["a"]) == [1]
    assert rayraft.peek(shelf, lambda state: []) == []


def test_a_function_changes_only_its_copy(sandbox: Sandbox) -> None:
    def vandalize(state: Shelf) -> int:
        state.rows["a"].append(2)
        state.add("b")
        return len(state.rows)

    shelf = sandbox.start(Shelf)
    shelf.add("a")
    assert rayraft.peek(shelf, vandalize) == 2
    with pytest.raises(ZeroDivisionError):
        rayraft.peek(shelf, lambda state: vandalize(state) / 0)
    assert shelf.everything() == (["a"], {"a": [1]}, ["a"])


def test_a_peek_that_reaches_the_log_does_not_run_there_and_is_sent_again(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    shelf = sandbox.start(Shelf)
    call = encode_call(PEEK_QUERY, (lambda state: 1 / 0,), {})
    replies = [client_of(shelf).call(call, 10.0, reads=None, owner=None), (7,)]
    monkeypatch.setattr(rayraft.Handle, "_method", lambda self, name: lambda function: replies.pop(0))
    assert rayraft.peek(shelf) == 7


def test_refusals_name_a_remedy(sandbox: Sandbox) -> None:
    store = sandbox.start(rayraft.KeyValue)
    with pytest.raises(rayraft.BadCall, match=r"rayraft\.iterate"):
        rayraft.peek(store)
    with pytest.raises(rayraft.BadCall, match="needs a function"):
        rayraft.peek(store, "items")  # type: ignore[arg-type]
    with pytest.raises(rayraft.BadCall, match="needs a handle"):
        rayraft.peek("shelf")
