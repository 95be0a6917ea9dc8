"""A reshard never splits a mutable object in two, and lets rows share whatever cannot change."""

import enum
import logging
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

import numpy
import pytest

import rayraft
from rayraft import BadCall
from rayraft.machine.sharding.moves import sharing
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING
from rayraft.machine.sharding.moves.sharing import SharingSearch
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from tests.sharding.test_attributes import KEYS, Object


class Color(enum.Enum):
    RED = [1]  # noqa: RUF012


@dataclass(frozen=True)
class Frozen:
    content: Any


class Account:
    def __init__(self, content: Any = 0) -> None:
        self.content = content

    def __hash__(self) -> int:
        return 1


class Unsaved(Account):
    def __getstate__(self) -> Any:
        return {"content": None}


@rayraft.by_key("rows", "more")
class Bank:
    def __init__(self) -> None:
        self.rows: dict[Any, Any] = {}
        self.more: dict[Any, Any] = {}
        self.last: Any = None

    def __rayraft_split__(self) -> dict[str, Any]:
        return {"last": None}

    def __rayraft_merge__(self, other: Any) -> None:
        pass

    @rayraft.command(key="key")
    def order(self, key: str) -> None:
        self.rows[key] = [key]


def fill(shards: Object, make: Callable[[], Any]) -> None:
    for key in KEYS:
        shards.owner(key)._object.rows[key] = make()


def closure_over(value: Any) -> Callable[[], Any]:
    return lambda: value


MUTABLE = {
    "dict": {"balance": 1},
    "empty list": [],
    "entity": Account(),
    "namespace": SimpleNamespace(),
    "bytearray": bytearray(1),
    "array": numpy.zeros(2),
    "in a tuple": (1, ([],)),
    "in a frozen dataclass": Frozen([]),
    "in a closure": closure_over([]),
    "method": [].append,
}
IMMUTABLE = {
    "scalars": ("text", Decimal(1), datetime(2020, 1, 1), UTC, frozenset({1}), ip_address("127.0.0.1")),
    "enum member": Color.RED,
    "code": (Account, len, closure_over, closure_over(1), partial(max, 1), logging.getLogger("bank")),
    "frozen dataclass": Frozen(Frozen((1, 2))),
    "NumPy scalars": (numpy.dtype("f4"), numpy.bool_(True)),
}


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("kind", MUTABLE)
def test_mutable_object_in_two_slots_is_refused_before_anything_moves(kind: str, before: int, after: int) -> None:
    shards = Object(Bank, before)
    fill(shards, lambda: {"deep": [Account(MUTABLE[kind])]})
    with pytest.raises(BadCall, match=r"Bank\.rows\['customer-\d+'\] and Bank\.rows\['customer-\d+'\] share"):
        shards.reshard(after)
    assert shards.table.version == 0


@pytest.mark.parametrize("kind", IMMUTABLE)
def test_rows_may_share_what_cannot_change(kind: str) -> None:
    shards = Object(Bank)
    fill(shards, lambda: [IMMUTABLE[kind]])
    shards.reshard(2)
    assert all(shards.values("rows"))


def test_rows_may_share_what_they_do_not_save() -> None:
    shards, cache = Object(Bank), [1]
    fill(shards, lambda: Unsaved(cache))
    shards.reshard(2)
    assert all(shards.values("rows"))


def test_object_in_one_slot_stays_shared() -> None:
    shards = Object(Bank)
    bank = shards.machines[0]._object
    for key in KEYS:
        bank.rows[key] = bank.more[f"{{{key}}}/joint"] = [bank]
    shards.reshard(2)
    for rows, more in zip(shards.values("rows"), shards.values("more"), strict=True):
        assert {rows[key] is more[f"{{{key}}}/joint"] for key in rows} == {True}


def test_object_that_an_attribute_shares_is_refused_only_if_its_row_moves() -> None:
    shards = Object(Bank)
    shards.order_all()
    bank = shards.machines[0]._object
    staying, *_, leaving = sorted(KEYS, key=sharing.slot_for_row)
    bank.last = [bank.rows[leaving]]
    with pytest.raises(BadCall, match=rf"Bank\.rows\['{leaving}'\] and Bank\.last share one mutable list"):
        shards.reshard(2)
    bank.last = [bank.rows[staying]]
    shards.reshard(2)
    assert shards.values("last")[0][0] is shards.values("rows")[0][staying]


def test_views_are_refused_only_if_they_overlap() -> None:
    shards, batch = Object(Bank), numpy.zeros((len(KEYS), 2))
    fill(shards, lambda: batch[0])
    with pytest.raises(BadCall, match="share one mutable ndarray"):
        shards.reshard(2)
    fill(shards, partial(next, iter(batch)))
    shards.reshard(2)
    assert all(shards.values("rows"))


def test_search_covers_every_portion_of_the_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "ROWS_PER_SEARCH", 3)
    shards = Object(Bank)
    for key in sorted(KEYS, key=sharing.slot_for_row):
        shards.call("order", key)
    rows = shards.values("rows")[0]
    *_, first, second = rows
    rows[first] = rows[second]
    with pytest.raises(BadCall, match="share one mutable list"):
        shards.reshard(2)
    assert shards.table.version == 0


def test_object_that_is_shared_after_the_reshard_began_is_not_split() -> None:
    shards = Object(Bank)
    steps = shards.until(2, BEGIN_SENDING)
    shards.values("rows")[0].update(dict.fromkeys(KEYS, []))  # noqa: RUF024
    with pytest.raises(BadCall, match="share one mutable list"):
        list(steps)
    assert [*map(len, shards.values("rows"))] == [len(KEYS), 0]


def test_rows_that_nothing_else_reaches_need_no_search_of_the_whole_object() -> None:
    bank = Bank()
    bank.rows = {(key, 1): {"account": Account([]), "plan": IMMUTABLE["frozen dataclass"]} for key in KEYS}
    search = SharingSearch(bank, {*range(HASH_SLOT_COUNT)}, dict)
    assert (search.obstacle({"rows": [*bank.rows][:3]}), search.is_complete) == ("", False)
