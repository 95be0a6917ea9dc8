"""In a cold start, probation lasts until every node that was found has answered."""

from functools import partial

import pytest

from rayraft.replica.faults.disk_guard import ColdStart, DiskGuard
from tests.lab.simulation import wrong_disks
from tests.lab.simulation.wrong_disks import Group, Machine

TIMEOUT_SECONDS = 20.0


def run(group: Group, seconds: float) -> list[int]:
    """Return the nodes that are active afterwards."""
    group.scheduler.run_until(group.scheduler.now + seconds)
    return [process.node for process in group.processes if process.guard.is_active]


def reboot_without_node_3(group: Group) -> None:
    group.processes.clear()
    group.machines = {node: Machine() for node in group.nodes}
    group.start(1)
    group.start(2)


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Group:
    group = Group(1)
    assert group.nodes == (1, 2, 3)
    group.load = 0.3
    group._tick()
    run(group, 8)
    assert group.acknowledged
    cold_start = ColdStart("launch", group.nodes, TIMEOUT_SECONDS)
    monkeypatch.setattr(wrong_disks, "DiskGuard", partial(DiskGuard, cold_start=cold_start))
    return group


def test_rolled_back_majority_waits_for_the_slow_node_that_refutes_it(group: Group) -> None:
    group.tampered = {1, 2}
    group.disks |= {node: group.images[node][0] for node in group.tampered}
    reboot_without_node_3(group)
    assert run(group, 12) == []
    group.start(3)
    assert run(group, 3) == []
    assert group.counts["refusals"] == 2


def test_failed_node_is_not_awaited_even_after_a_restart(group: Group) -> None:
    reboot_without_node_3(group)
    assert run(group, 6) == []
    for process in group.processes:
        process.guard.stop_awaiting([3])
    assert run(group, 1) == [1, 2]
    reboot_without_node_3(group)
    assert run(group, 6) == [1, 2]


def test_nodes_of_an_abandoned_start_wait_only_until_its_timeout(group: Group) -> None:
    reboot_without_node_3(group)
    assert run(group, TIMEOUT_SECONDS - 1) == []
    assert run(group, 2) == [1, 2]
