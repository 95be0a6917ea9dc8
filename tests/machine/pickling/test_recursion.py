"""Objects that lie deep in each other are saved, restored and compared like others."""

import contextvars
import decimal
import gc
import sys
import threading
import weakref
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import recursion
from rayraft.machine.pickling.recursion import (
    dumps,
    has_deep_stack,
    set_recursion_headroom,
    with_deep_stack,
)
from rayraft.raft.types import SnapshotMeta
from rayraft.replica.memory.forked import ForkedChild, fork
from rayraft.replica.snapshots.snapshotter import ForkSnapshotter
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.machine.support import ask, restored, run, saved

DEEP = 20_000


class Link:
    def __init__(self, value: int, next: Link | None) -> None:
        self.value, self.next, self.before = value, next, None
        if next is not None:
            next.before = self  # type: ignore[assignment]


class Chain:
    def __init__(self) -> None:
        self.first: Any = None

    @rayraft.command
    def lengthen(self, by: int) -> None:
        for value in range(by):
            self.first = Link(value, self.first)

    @rayraft.command
    def nest(self, by: int) -> None:
        for value in range(by):
            self.first = (value, [self.first]) if value % 2 else {"inner": self.first}

    @rayraft.command(atomic=True)
    def fail(self) -> None:
        self.first = None
        raise ValueError("no more links")

    @rayraft.query
    def length(self) -> int:
        count, link = 0, self.first
        while link is not None:
            count, link = count + 1, link.next
        return count


def chain(method: str = "lengthen") -> ObjectMachine:
    machine = ObjectMachine(Chain)
    run(machine, method, DEEP)
    return machine


@pytest.mark.long
@pytest.mark.parametrize("method", ["lengthen", "nest"])
def test_deeply_nested_object_survives_a_snapshot_and_restore(method: str) -> None:
    limit = sys.getrecursionlimit()
    machine = chain(method)
    other = restored(Chain, saved(machine))
    assert other.digest() == machine.digest()
    run(other, method, 1)
    assert other.digest() != machine.digest()
    assert sys.getrecursionlimit() == limit


@pytest.mark.long
def test_forked_child_snapshots_and_digests_a_deeply_nested_object(tmp_path: Path) -> None:
    machine, store, meta = chain(), FileSnapshotStore(tmp_path), SnapshotMeta(7, 2)
    snapshotter = ForkSnapshotter(store)
    snapshotter.begin(meta, machine.save, lambda thread: None)
    child = snapshotter._reader.worker
    assert isinstance(child, ForkedChild)
    child.wait(60.0)
    with store.load(meta) as stream:
        other = ObjectMachine(Chain)
        other.restore(stream)
    assert ask(other, "length") == DEEP
    assert fork(other.digest).wait(60.0) == machine.digest()


def test_failed_atomic_command_rolls_back_a_deeply_nested_object() -> None:
    machine = chain()
    with pytest.raises(ValueError, match="no more links"):
        run(machine, "fail")
    assert ask(machine, "length") == DEEP


def test_deeply_nested_local_classes_and_lambdas_are_pickled_by_value() -> None:
    class Local:
        def __init__(self, inner: object) -> None:
            self.inner, self.call = inner, lambda: 7

    value: object = None
    for _ in range(3_000):
        value = Local(value)
    other = recursion.cloudpickle.loads(dumps(value))
    assert other.inner.call() == 7
    assert type(other) is type(other.inner)


def test_deeply_nested_object_is_pickled_on_the_callers_thread() -> None:
    threads = set()

    class Bound:
        def __reduce__(self) -> tuple[Any, ...]:
            threads.add(threading.get_ident())
            return int, ()

    machine = chain()
    assert dumps([machine.instance.obj.first, Bound()])
    assert threads == {threading.get_ident()}


def test_retry_on_a_large_stack_sees_the_callers_context() -> None:
    caller, user = threading.get_ident(), contextvars.ContextVar[str]("user")

    def read() -> tuple[str, int]:
        if threading.get_ident() == caller:
            raise RecursionError
        return user.get(), decimal.getcontext().prec

    with user.set("ann"), decimal.localcontext(prec=5):
        assert with_deep_stack(read) == ("ann", 5)


def test_python_pickler_keeps_no_object_alive() -> None:
    """A weak reference would otherwise die later on a node that has saved its state than on the others."""
    reference = weakref.ref(link := Link(0, None))
    gc.disable()
    try:
        with recursion.use_compact_pickle_memo():
            dumps(link)
        del link
        assert reference() is None
    finally:
        gc.enable()


def test_applying_an_entry_waits_for_a_deep_traversal_in_another_thread() -> None:
    limit, applier = sys.getrecursionlimit(), threading.Thread(target=set_recursion_headroom)

    def traverse() -> bool:
        if not has_deep_stack():
            raise RecursionError
        applier.start()
        applier.join(0.2)  # enough to finish if it does not wait
        return sys.getrecursionlimit() > DEEP

    try:
        assert with_deep_stack(traverse)
        applier.join()
    finally:
        sys.setrecursionlimit(limit)
