"""An object lives on one thread, under one recursion limit, on a node and in a sandbox."""

import decimal
import importlib
import sqlite3
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.errors import BadConfiguration
from rayraft.machine.pickling.recursion import RECURSION_LIMIT
from rayraft.ray.process.service import NodeService
from rayraft.replica import Replica
from rayraft.replica.memory import forked
from rayraft.testing import Sandbox
from tests.disks.support import Order, numbers_of, solo_spec
from tests.support import until

SAVING, MAY_SAVE = threading.Event(), threading.Event()
CONFIGURING_MODULE = """
import decimal, signal, rayraft
{}

class Digits:
    def change(self): ...

    @rayraft.query
    def all(self):
        return [decimal.getcontext().prec]
"""


class Unsaved:
    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:")
        self.db.execute("create table seen(value)")
        self.add(sys.getrecursionlimit())

    @rayraft.command
    def add(self, value: int) -> None:
        with self.db:
            self.db.execute("insert into seen values (?)", (value,))

    @rayraft.command
    def add_limit(self) -> None:
        self.add(sys.getrecursionlimit())

    @rayraft.command
    def add_limit_later(self) -> None:
        rayraft.after(60, self.add_limit)

    @rayraft.query
    def all(self) -> list[int]:
        return [value for (value,) in self.db.execute("select value from seen")]


class Saved(Unsaved):
    def __getstate__(self) -> Any:
        SAVING.set()
        MAY_SAVE.wait()
        return self.db.serialize()

    def __setstate__(self, state: Any) -> None:
        self.db = sqlite3.connect(":memory:")
        self.db.deserialize(state)


@pytest.fixture(autouse=True)
def default_limit() -> Iterator[None]:
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(1000)
    MAY_SAVE.set()
    yield
    MAY_SAVE.set()
    sys.setrecursionlimit(limit)


def test_remedy_for_a_database_in_memory_keeps_its_rows_in_a_sandbox() -> None:
    with Sandbox() as sandbox:
        with pytest.raises(BadConfiguration, match=r"save db\.serialize\(\)"):
            sandbox.start(Unsaved)
        saved = sandbox.start(Saved)
        saved.add_limit()
        saved.add_limit_later()
        sandbox.restart()
        sandbox.advance(60)
        assert saved.all() == [RECURSION_LIMIT] * 3
    assert sys.getrecursionlimit() == 1000


@contextmanager
def running(directory: Path) -> Iterator[NodeService]:
    spec = solo_spec(Order(directory=str(directory / "node-1")))
    node = NodeService(replace(spec, machine=cloudpickle.dumps((Saved, (), {}))))
    try:
        yield node
    finally:
        node.stop()


@pytest.mark.long
def test_node_that_cannot_fork_saves_and_loads_on_its_own_thread_and_stays_responsive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forked, "FORK_UNSAFE_MODULES", ("sqlite3",))
    monkeypatch.setattr(forked.os, "fork", lambda: pytest.fail("forked"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with running(tmp_path) as node:
        node.format("c1", (1,))
        node.seal()
        assert numbers_of(node) == [RECURSION_LIMIT]
        loop = node.lifecycle.running_loop()
        node_thread = loop.run(lambda _: threading.get_ident())
        digest = node.digest()[1]
        SAVING.clear()
        MAY_SAVE.clear()
        index = node.take_snapshot()
        SAVING.wait()
        assert loop.run(lambda _: threading.get_ident()) != node_thread

        def reload_once_saved(replica: Replica) -> None:
            MAY_SAVE.set()
            replica.snapshots.compaction.load(replica.recorded_snapshot)

        MAY_SAVE.set()
        until(lambda: loop.run(lambda replica: replica.recorded_snapshot.index >= index))
        until(lambda: loop.run(lambda replica: not replica.apply_pause.readers))
        SAVING.clear()
        MAY_SAVE.clear()
        digesting = threading.Thread(target=node.digest)
        digesting.start()
        SAVING.wait()
        loop.run(reload_once_saved)  # on the standby thread, as if the leader's snapshot had arrived
        digesting.join()
        assert numbers_of(node) == [RECURSION_LIMIT]
    with running(tmp_path) as node:
        assert numbers_of(node) == [RECURSION_LIMIT]
        assert node.digest()[1] == digest


@pytest.mark.long
@pytest.mark.parametrize(
    ("statement", "digits"),
    [("signal.signal(signal.SIGUSR1, signal.getsignal(signal.SIGUSR1))", 28), ("decimal.getcontext().prec = 6", 6)],
)
def test_module_may_set_a_signal_handler_or_configure_its_thread_when_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statement: str, digits: int
) -> None:
    name = f"configuring_{digits}"  # a node keeps the source of each module that it has loaded
    (tmp_path / f"{name}.py").write_text(CONFIGURING_MODULE.format(statement))
    monkeypatch.syspath_prepend(tmp_path)
    with decimal.localcontext():
        machine = cloudpickle.dumps((importlib.import_module(name).Digits, (), {}))
    spec = replace(solo_spec(Order(directory=str(tmp_path / "node-1"))), machine=machine)
    for is_new in (True, False):
        del sys.modules[name]
        node = NodeService(spec)
        try:
            if is_new:
                node.format("c1", (1,))
                node.seal()
            assert numbers_of(node) == [digits]
        finally:
            node.stop()
    del sys.modules[name]
