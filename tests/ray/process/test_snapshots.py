"""Snapshots in real nodes: the log is cut, restarts begin from them, and a node far behind gets one in chunks."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger as SmallLedger
from tests.ray.support import Marker, assert_equal_states, report, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
SETTINGS = rayraft.Settings(snapshot_entries=100, snapshot_trailing=10)


def cut(handle: rayraft.Handle, node: int) -> int:
    found = report(handle, node)
    return found.replica.snapshot if found is not None and found.replica is not None else 0


def has_taken_snapshot(handle: rayraft.Handle, node: int) -> bool:
    """A node that lags may get its first snapshot from the leader, which does not count."""
    found = report(handle, node)
    return found is not None and found.replica is not None and found.replica.counters.snapshots >= 1


def test_log_is_compacted_and_a_killed_node_restarts_from_its_snapshot(start_group: Start) -> None:
    ledger = start_group(SmallLedger, "cut", settings=SETTINGS, timeout_s=60)
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(300)
        until(lambda: all(has_taken_snapshot(ledger, node) for node in (1, 2, 3)), what="a snapshot on every node")
        signal_node(ledger, 2)
        marker.wait_for_more(150)
    for node in (1, 3):
        found = report(ledger, node)
        assert found.replica.first_index > 2
        assert found.replica.counters.snapshots >= 1
    until(lambda: cut(ledger, 2) > 1, what="the return of node 2")
    marker.assert_exactly_once()
    assert_equal_states(ledger)


class SlowToSave:
    """Getting its state takes minutes if a file says so."""

    def __init__(self, file: str) -> None:
        self.file = file

    def __getstate__(self) -> dict[str, str]:
        if os.path.exists(self.file):
            time.sleep(300)
        return self.__dict__

    @rayraft.command
    def where(self) -> str:
        return self.file


def test_node_killed_during_a_forked_snapshot_restarts(start_group: Start, tmp_path: Path) -> None:
    """The copy must not keep its connections open, or nobody would notice that the node is gone."""
    file = tmp_path / "slow"
    machine = start_group(SlowToSave, "copied", args=(str(file),), timeout_s=60)
    machine.where()
    file.touch()
    node = min({1, 2, 3} - {machine.cluster.leader()})
    until(lambda: begins_snapshot(machine, node), what="a copy")
    killed = signal_node(machine, node)
    file.unlink()
    until(lambda: (found := report(machine, node)) and found.replica and found.pid != killed, what="its return")
    machine.where()


def begins_snapshot(handle: rayraft.Handle, node: int) -> bool:
    """Ask the node directly, because `Cluster.take_snapshot` would wait for it until after the test."""
    ray.get(handle.cluster.actor(node).take_snapshot.remote())  # a node that has applied nothing yet ignores this
    found = report(handle, node)
    return found is not None and found.replica is not None and found.replica.saving


@pytest.mark.slow
def test_a_node_far_behind_gets_the_snapshot_in_chunks(start_group: Start) -> None:
    store = start_group(rayraft.KeyValue, "behind", settings=SETTINGS, timeout_s=60)
    recorded = Recorded(store)
    leader = store.cluster.leader()
    follower = next(node for node in store.cluster.nodes if node != leader)
    pid = signal_node(store, follower, signal.SIGSTOP)
    try:
        for number in range(300):
            recorded.put(f"key-{number}", os.urandom(10_000))  # 3 MB: several chunks
        until(lambda: report_index(store, leader) > 100, what="the cut of the leader's log")
    finally:
        os.kill(pid, signal.SIGCONT)
    until(
        lambda: (found := report(store, follower)) and found.replica and found.replica.counters.snapshots_installed,
        what="the snapshot's arrival",
    )
    assert_equal_states(store)
    assert store.count() == 300
    for number in range(0, 300, 15):
        assert recorded.get(f"key-{number}") is not None
    recorded.assert_linearizable(at_least=320)


def report_index(handle: rayraft.Handle, node: int) -> int:
    found = report(handle, node)
    return found.replica.first_index if found is not None and found.replica is not None else 0


@pytest.mark.slow
@pytest.mark.usefixtures("no_planned_snapshots")
def test_an_operator_can_ask_for_a_snapshot(start_group: Start) -> None:
    ledger = start_group(SmallLedger, "asked", nodes=1)
    bank = Recorded(ledger)
    bank.deposit("ann", 5)
    ledger.cluster.take_snapshot()
    until(lambda: cut(ledger, 1) > 1, what="the snapshot")
    signal_node(ledger, 1)
    assert bank.balance_of("ann") == 5
    bank.assert_linearizable(at_least=2)
