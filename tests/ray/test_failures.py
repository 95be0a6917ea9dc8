"""Processes are killed, paused or stopped. No acknowledged command is lost or applied twice, and the replicas agree."""

import os
import signal
from collections.abc import Callable

import pytest

import rayraft
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


@pytest.fixture(scope="module")
def ledger(start_shared: Start) -> rayraft.Handle:
    return start_shared(Ledger, "ledger", timeout=60)


def test_commands_apply_exactly_once_when_leaders_are_killed_under_load(ledger: rayraft.Handle) -> None:
    with Marker(ledger, "a") as one, Marker(ledger, "b", one.recording) as two:
        for _ in range(2):
            one.wait_for_more(30)
            leader = ledger.cluster.leader()
            killed = signal_node(ledger, leader)
            two.wait_for_more(30)
            until(
                lambda node=leader, pid=killed: (found := report(ledger, node)) and found.replica and found.pid != pid,
                what="the killed node's return",
            )
    one.assert_exactly_once()
    two.assert_exactly_once()
    assert_equal_states(ledger)


def test_group_recovers_after_all_nodes_are_killed_at_once(ledger: rayraft.Handle) -> None:
    with Marker(ledger, "all") as marker:
        marker.wait_for_more(20)
        for node in ledger.cluster.nodes:
            signal_node(ledger, node)
        marker.wait_for_more(50)
    marker.assert_exactly_once()
    assert_equal_states(ledger)
    reports = [report(ledger, node) for node in ledger.cluster.nodes]
    assert all(found is not None and found.recovery is not None and found.recovery > 0 for found in reports)


def test_paused_leader_is_replaced_and_becomes_a_follower(ledger: rayraft.Handle) -> None:
    leader = ledger.cluster.leader()
    with Marker(ledger, "paused") as marker:
        marker.wait_for_more(20)
        pid = signal_node(ledger, leader, signal.SIGSTOP)
        try:
            marker.wait_for_more(50)
            _, successor = ledger.cluster.leader_report()
        finally:
            os.kill(pid, signal.SIGCONT)
        marker.wait_for_more(20)
    # It knows the successor, or the winner of a later election. If the successor stalls, it may be that winner itself.
    until(
        lambda: (
            (found := report(ledger, leader)) and (now := found.replica) and now.leader and now.term >= successor.term
        ),
        what="the old leader to follow",
    )
    marker.assert_exactly_once()
    assert_equal_states(ledger)


def test_calls_without_a_quorum_raise_command_timeout(ledger: rayraft.Handle) -> None:
    bank = Recorded(ledger)
    bank.deposit("ann", 1)
    pids = [signal_node(ledger, node, signal.SIGSTOP) for node in ledger.cluster.nodes[:2]]
    try:
        with pytest.raises(rayraft.CommandTimeout) as caught:
            bank.options(timeout=1).deposit("ann", 1)
        assert not caught.value.outcome_known
        with pytest.raises(rayraft.CommandTimeout):
            bank.options(timeout=1).balance_of("ann")
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    assert bank.deposit("ann", 1) in (2, 3)
    assert bank.balance_of("ann") in (2, 3)
    bank.assert_linearizable(at_least=3)
    assert_equal_states(ledger)
