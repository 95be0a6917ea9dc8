"""Snapshots in real nodes: the log is cut, restarts begin from them, and a node far behind gets one in chunks."""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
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


def test_log_is_compacted_and_nodes_that_were_away_return_with_a_snapshot(start_group: Start) -> None:
    ledger = start_group(Ledger, "cut", settings=SETTINGS, timeout=60)
    killed_node_restarts_from_its_snapshot(ledger)
    node_far_behind_gets_the_snapshot_in_chunks(ledger)


def killed_node_restarts_from_its_snapshot(ledger: rayraft.Handle) -> None:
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


def node_far_behind_gets_the_snapshot_in_chunks(ledger: rayraft.Handle) -> None:
    leader = ledger.cluster.leader()
    follower = next(node for node in ledger.cluster.nodes if node != leader)
    before, tokens = report(ledger, follower).replica, len(ledger.seen())
    pid = signal_node(ledger, follower, signal.SIGSTOP)
    try:
        for _ in range(300):
            ledger.mark(os.urandom(5_000).hex())  # 3 MB: several chunks
        until(lambda: first_index(ledger, leader) > before.last_index + 100, what="the cut of the leader's log")
    finally:
        os.kill(pid, signal.SIGKILL)  # if it resumed, the entries in its socket could reach past the cut

    def has_installed_one() -> bool:
        found = report(ledger, follower)
        if found is None or found.pid == pid or found.replica is None:
            return False
        return found.replica.counters.snapshots_installed >= 1

    until(has_installed_one, what="the snapshot's arrival")
    assert_equal_states(ledger)
    assert len(ledger.seen()) == tokens + 300


def first_index(handle: rayraft.Handle, node: int) -> int:
    """Ask only this node, because `report` would wait for the stopped one."""
    return ray.get(handle.cluster.actor(node).report.remote()).replica.first_index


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
    machine = start_group(SlowToSave, "copied", nodes=1, args=(str(file),), timeout=60)
    machine.where()
    file.touch()
    until(lambda: begins_snapshot(machine, 1), what="a copy")
    killed = signal_node(machine, 1)
    file.unlink()
    until(lambda: (found := report(machine, 1)) and found.replica and found.pid != killed, what="its return")
    machine.where()


def begins_snapshot(handle: rayraft.Handle, node: int) -> bool:
    """Ask the node directly, because `Cluster.take_snapshot` would wait for it until after the test."""
    ray.get(handle.cluster.actor(node).take_snapshot.remote())  # a node that has applied nothing yet ignores this
    found = report(handle, node)
    return found is not None and found.replica is not None and found.replica.saving
