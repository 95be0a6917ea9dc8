"""Queries of every consistency on real nodes, and the errors if they cannot be answered."""

import os
import pickle
import signal
from collections.abc import Callable

import pytest

import rayraft
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger, report, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


@pytest.fixture(scope="module")
def ledger(start_shared: Start) -> rayraft.Handle:
    return start_shared(Ledger, "readers", settings=rayraft.Settings(max_clock_drift=0.1), timeout=60)


def reads_of(handle: rayraft.Handle) -> dict[int, int]:
    return {node: found.replica.counters.reads for node, found in handle.cluster.status(60).items()}


def test_consistent_read_modes_see_all_acknowledged_writes(
    ledger: rayraft.Handle,
) -> None:
    bank = Recorded(ledger)
    readers = [bank, *(bank.options(read=kind) for kind in ("lease", "follower"))]
    for amount in range(1, 11):
        total = bank.deposit("ann", 1)
        assert total == amount
        assert [reader.balance_of("ann") for reader in readers] == [amount] * 3
    bank.assert_linearizable(at_least=40)
    stale = ledger.options(max_staleness_s=30)
    until(lambda: stale.balance_of("ann") == 10, what="the last deposit at every node that was asked")

    copy = pickle.loads(pickle.dumps(ledger.options(read="follower", timeout=7)))
    assert copy.balance_of("ann") == 10
    assert copy._reads == ledger.options(read="follower")._reads
    copy.close()
    followers_answer_and_the_leader_is_spared(ledger)


def followers_answer_and_the_leader_is_spared(ledger: rayraft.Handle) -> None:
    leader = ledger.cluster.leader()
    before = reads_of(ledger)
    # A client avoids a node that has missed a hedge, so a short stall can send all its reads to the leader.
    with rayraft.connect(ledger.name, config=rayraft.ClientConfig(hedge_after=60, attempt_timeout=60)) as patient:
        followers = patient.options(read="follower")
        for _ in range(30):
            followers.balance_of("ann")
    gained = {node: count - before[node] for node, count in reads_of(ledger).items()}
    assert sum(gained.values()) >= 30
    assert sum(count for node, count in gained.items() if node != leader) >= 10  # one that has just failed is left out


def test_reads_succeed_while_the_leader_is_paused(ledger: rayraft.Handle) -> None:
    bank = Recorded(ledger)
    bank.deposit("bob", 5)
    leader = ledger.cluster.leader()
    pid = signal_node(ledger, leader, signal.SIGSTOP)
    try:
        for kind in ("linearizable", "lease", "follower"):
            assert bank.options(read=kind).balance_of("bob") == 5
        bank.deposit("bob", 1)
        assert bank.options(read="follower").balance_of("bob") == 6
    finally:
        os.kill(pid, signal.SIGCONT)
    bank.assert_linearizable(at_least=6)


def test_without_a_quorum_only_reads_that_allow_staleness_succeed(ledger: rayraft.Handle) -> None:
    bank = Recorded(ledger)
    bank.deposit("eve", 5)
    leader = ledger.cluster.leader()
    stopped = [signal_node(ledger, node, signal.SIGSTOP) for node in (1, 2, 3) if node != leader]
    try:
        until(lambda: not (found := report(ledger, leader)) or not found.replica or not found.replica.serves)
        with pytest.raises(rayraft.TooStale):
            ledger.options(max_staleness_s=0.001).balance_of("eve")
        with pytest.raises(rayraft.CommandTimeout):
            bank.options(timeout=1.0).balance_of("eve")
        assert ledger.options(max_staleness_s=600, timeout=60).balance_of("eve") == 5
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
    assert bank.deposit("eve", 1) == bank.balance_of("eve") == 6
    bank.assert_linearizable(at_least=3)
