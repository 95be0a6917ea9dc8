"""Locks in the state, and the advice for objects that block."""

import asyncio
import pickle
import queue
import threading
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

import pytest

import rayraft
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import LoadedClass, pack_class
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.hashing.content import content_digest, content_of
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.locks import is_held
from rayraft.machine.pickling.unpickling import ShippedClasses
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.machine.wire.requests import ACTOR_RULES
from rayraft.testing import Sandbox
from tests.machine.support import Journal, ask, restored, run, saved
from tests.sharding.test_attributes import Object

pytestmark = pytest.mark.usefixtures("latest_rules")


@dataclass
class Account:
    orders: int = 0
    lock: Any = field(default_factory=threading.RLock)
    shop: Any = None


@rayraft.by_key("accounts", "locks", "stored")
class Shop:
    def __init__(self) -> None:
        self.lock, self.async_lock = threading.Lock(), asyncio.Lock()
        self.helper = Account(lock=self.lock, shop=self)
        self.accounts: Any = defaultdict(Account, first=Account())
        self.locks: Any = defaultdict(threading.Lock)
        self.stored: Any = rayraft.DiskDict()

    @rayraft.command(key="key", atomic=True)
    def order(self, key: str, divisor: int = 1) -> Any:
        with self.lock, self.locks[key], self.accounts[key].lock:
            self.accounts[key].orders += 1
            self.stored.setdefault(key, Account()).orders += 1
            return self.stored[key].orders // divisor

    @rayraft.query(key="key")
    def orders(self, key: str) -> Any:
        with self.helper.lock, self.locks[key]:
            return self.accounts[key].orders


class NewShop(Shop):
    pass


class Holder(Journal):
    def __init__(self, make: Any = threading.Lock) -> None:
        super().__init__()
        self.lock, self.held = threading.Lock(), {"a": make()}


def test_locks_survive_a_rollback_an_upgrade_and_a_snapshot() -> None:
    machine = ObjectMachine(Shop)
    run(machine, "order", "a")
    before = machine.digest()
    with pytest.raises(ZeroDivisionError):
        run(machine, "order", "a", 0)
    assert machine.digest() == before
    machine.upgrades.dry_run(machine.upgrades.pickled_state(), pack_class(NewShop))
    run(machine, UPGRADE_COMMAND, 0, pack_class(NewShop))
    copy = restored(Shop, saved(machine))
    assert copy.digest() == machine.digest()
    assert copy._object.lock is copy._object.helper.lock
    assert (run(copy, "order", "a"), ask(copy, "orders", "a")) == (2, 2)


def test_locks_survive_reshards() -> None:
    shards = Object(Shop)
    shards.upgrade(NewShop)
    for orders, count in enumerate((3, 1, 2), 1):
        assert shards.order_all() == {orders}
        shards.reshard(count)


def test_locks_survive_a_sandbox_restart(caplog: pytest.LogCaptureFixture) -> None:
    with Sandbox() as sandbox:
        shop = sandbox.start(Shop)
        shop.order("a")
        sandbox.restart()
        assert shop.order("a") == 2
    assert not caplog.text


def test_lock_is_saved_beside_shared_arrays_and_a_disk_dict_from_an_argument() -> None:
    array, table = pytest.importorskip("numpy").zeros(4), rayraft.DiskDict({"k": 1})
    machine = ObjectMachine(Holder, (lambda: (array, array[1:], table),))
    assert machine.rows.in_use
    whole, view, _ = restored(Holder, saved(machine))._object.held["a"]
    view[0] = 7
    assert whole[1] == 7


def test_upgrade_adds_a_lock_without_a_hook() -> None:
    added = new_attributes(Journal(), LoadedClass(Holder, ShippedClasses()), pickle.dumps((Journal, (), {})))
    assert not pickle.loads(added.values)["lock"].locked()


@pytest.mark.parametrize("make", [threading.Lock, threading.RLock, asyncio.Lock])
def test_held_lock_fails_the_snapshot_until_it_is_released(make: Any) -> None:
    machine = ObjectMachine(Holder, (make,))
    before, lock = machine.digest(), machine._object.held["a"]
    if asyncio.iscoroutine(acquiring := lock.acquire()):
        asyncio.run(acquiring)
    assert machine.digest() == before
    with pytest.raises(StateNotPreserved, match=r"'held' of Holder.*a lock that is held"):
        saved(machine)
    lock.release()
    copy = restored(Holder, saved(machine))
    assert not is_held(copy._object.held["a"])
    assert copy.digest() == before


def test_stored_digests_and_earlier_logs_keep_their_meaning(monkeypatch: pytest.MonkeyPatch) -> None:
    assert content_digest(asyncio.Lock()) == digest_of(asyncio.Lock())
    with pytest.raises(TypeError):
        digest_of(threading.Lock(), content_of)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", ACTOR_RULES - 1)
    with pytest.raises(TypeError, match="cannot pickle"):
        run(ObjectMachine(Shop), "order", "a")


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (threading.Condition, "when="),
        (threading.Event, "when="),
        (threading.BoundedSemaphore, "rayraft.Semaphore"),
        (lambda: threading.Barrier(2), "rayraft.Barrier"),
        (queue.PriorityQueue, "rayraft.Queue"),
        (queue.SimpleQueue, "rayraft.Queue"),
        (threading.Thread, "rayraft.after"),
    ],
)
def test_refusal_names_the_replacement(make: Any, advice: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=rf"self\.held\['a'\] is a .*{advice}") as raised:
        ObjectMachine(Holder, (make,)).snapshots.check_picklable()
    assert "__setstate__" not in str(raised.value)


@pytest.mark.parametrize("make", [asyncio.Condition, asyncio.Event, asyncio.Semaphore, asyncio.Queue])
def test_asyncio_primitive_starts_with_a_warning(make: Any, caplog: pytest.LogCaptureFixture) -> None:
    with Sandbox() as sandbox:
        assert sandbox.start(Holder, args=(make,)).note(1) == 1
    [warning] = caplog.messages
    assert make.__name__ in warning
    assert "when=" in warning
