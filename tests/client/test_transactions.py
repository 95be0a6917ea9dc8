"""A transaction's view of a store behaves like a dictionary."""

import threading
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

import pytest

import rayraft
from rayraft.testing import Sandbox


class Basket:
    def __init__(self) -> None:
        self.items = ["tea"]

    @cached_property
    def size(self) -> int:
        return len(self.items)


class Summarized(Basket):
    def __rayraft_digest__(self) -> int:
        return 0


@rayraft.transaction
def run(view: Any, work: Callable[[Any], Any]) -> Any:
    return work(view)


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


def test_change_in_place_is_stored_and_keeps_the_expiry(sandbox: Sandbox) -> None:
    kv = sandbox.start(rayraft.KeyValue)
    kv.put("cart", {"items": []}, ttl=60)
    kv.put_many({"scanned": {1}, "summarized": Summarized()})
    run(kv, lambda view: view["cart"]["items"].append("tea"))
    run(kv, lambda view: [value.add(2) for _, value in view.scan("scanned")])
    run(kv, lambda view: view.get("summarized").items.clear())
    assert (kv.get("cart"), kv.get("scanned"), kv.get("summarized").items) == ({"items": ["tea"]}, {1, 2}, [])
    sandbox.advance(61)
    assert not kv.contains("cart")


def test_equal_value_is_not_written(sandbox: Sandbox) -> None:
    def read(view: Any) -> None:
        assert view["basket"].size == 1
        view["set"].update(range(100, 1000))  # a larger table has another order
        view["set"].difference_update(range(100, 1000))
        view["names"][1] = view["names"][0]

    kv = sandbox.start(rayraft.KeyValue)
    values = {"basket": Basket(), "set": {1, 8, 64}, "names": [["ann"], ["ann"]]}
    kv.put_many(values)
    versions = [*map(kv.version, values)]
    run(kv, read)
    assert [*map(kv.version, values)] == versions


def test_change_that_cannot_be_stored_commits_nothing(sandbox: Sandbox) -> None:
    kv = sandbox.start(rayraft.KeyValue)
    kv.put("cart", [])
    with pytest.raises(rayraft.BadCall):
        run(kv, lambda view: (view.increment("count"), view["cart"].append(threading.local())))
    assert kv.scan() == [("cart", [])]


def test_view_has_the_methods_of_a_dictionary(sandbox: Sandbox) -> None:
    def work(view: Any) -> Any:
        view.update(a=[1], b=[2])
        view.setdefault("c", []).append(3)
        view.setdefault("old", []).append(4)
        return view.pop("b"), len(view), sorted(view.items())

    kv, plain = sandbox.start(rayraft.KeyValue), {"old": [0]}
    kv.put_many(plain)
    assert run(kv, work) == work(plain)
    assert dict(kv.scan()) == plain
