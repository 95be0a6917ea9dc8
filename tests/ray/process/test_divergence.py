"""States differ in real nodes.

The wrong node is found, named in the status and rebuilt, and the command is named, too.
"""

import os
import signal
from collections.abc import Callable

import pytest

import rayraft
from rayraft.machine.checks.observer import FIRST_CALLS
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.spec import NodeState
from tests.ray.recorded import Recorded
from tests.ray.support import assert_equal_states, report, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
SETTINGS = rayraft.Settings(digest_entries=10)


class Odd:
    """Has two ways to be wrong: in one process among several, and in all of them."""

    def __init__(self) -> None:
        self.notes: list[object] = []

    @rayraft.command
    def keep(self, value: int) -> int:
        self.notes.append(value)
        return len(self.notes)

    @rayraft.command
    def note_process(self, pid: int) -> None:
        self.notes[-1] = os.getpid() == pid

    @rayraft.command
    def note_own_process(self) -> None:
        self.notes[-1] = os.getpid()

    @rayraft.query
    def kept(self) -> int:
        return len(self.notes)


def keep_until(odd: Recorded, condition: Callable[[], object], what: str) -> None:
    """Keep the load going, because that is what brings the next comparison."""

    def attempt() -> object:
        for number in range(5):
            odd.keep(number)
        return condition()

    until(attempt, what=what)


def test_diverged_node_is_rebuilt_and_a_nondeterministic_command_is_named(start_group: Start) -> None:
    odd = start_group(Odd, "odd", settings=SETTINGS, timeout=60)
    leader_whose_state_differs_is_rebuilt(odd)
    odd.note_own_process()
    assert_equal_states(odd)
    [warning] = GroupStatus(odd.cluster.status()).warnings()
    assert warning.startswith("Odd.note_own_process is not deterministic")


def leader_whose_state_differs_is_rebuilt(odd: rayraft.Handle) -> None:
    recorded = Recorded(odd)
    leader = odd.cluster.leader()
    recorded.keep(1)
    found = report(odd, leader)
    assert found is not None
    for _ in range(FIRST_CALLS):  # so that no sample shows what the next call does
        odd.note_process(0)
    odd.note_process(found.pid)  # the leader's state is wrong from here on

    def rebuilt() -> bool:
        now = report(odd, leader)
        return now is not None and now.replica is not None and now.replica.counters.rebuilt > 0

    keep_until(recorded, rebuilt, "the leader's new state")
    assert_equal_states(odd)
    after = report(odd, leader)
    assert after.state is NodeState.RUNNING
    assert after.pid == found.pid
    assert after.replica.divergence.nodes == (leader,)
    assert recorded.kept() > 2
    recorded.assert_linearizable(at_least=3)


def test_wait_until_equal_times_out_on_an_unresponsive_node(start_group: Start) -> None:
    kv = start_group(rayraft.KeyValue, "silent-equal", nodes=1)
    kv.put("a", 1)
    assert len(kv.cluster.wait_until_equal()) == 1
    process = signal_node(kv, 1, signal.SIGSTOP)
    try:
        with pytest.raises(rayraft.CommandTimeout, match="node 1: no response"):
            kv.cluster.wait_until_equal(0.1)
    finally:
        os.kill(process, signal.SIGCONT)
