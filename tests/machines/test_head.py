"""Ray's head is lost: the group goes on without it, until it is back or a new cluster starts with the old disks."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.station import ClientPlan
from tests.machines.support import assert_equal_states, assert_nothing_lost, group_on

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def group() -> Iterator[Group]:
    with group_on([2, 3, 4], machines=4) as group:
        yield group


def test_group_keeps_serving_while_the_ray_head_restarts(group: Group) -> None:
    """The head keeps its state on its disk (`RAY_gcs_storage=rocksdb`), so no node has to be restarted."""
    before = group.wait_for_leader()
    group.machines.kill_machine(1)
    group.wait_for_commands(500)
    now = group.wait_for_leader()
    assert (now.node, now.term) == (before.node, before.term), "the group does not notice"
    group.machines.start_machine(1)
    assert_nothing_lost(group)  # by a new driver, which finds the group through the new head
    pids = {machine: seen.pid for machine, seen in group.now().items()}
    os.kill(group.process(now.machine).id, signal.SIGKILL)  # only the head can restart it
    group.wait_until(
        lambda: now.machine in group.now() and group.now()[now.machine].pid != pids[now.machine],
        "the killed node does not come back",
    )
    group.wait_until_whole()
    group.wait_for_commands(100)
    assert_nothing_lost(group)
    assert_equal_states(group)


def test_new_leader_is_elected_while_the_ray_head_is_down(group: Group) -> None:
    before = group.wait_for_leader()
    group.machines.kill_machine(1)
    group.wait_for_commands(100)
    os.kill(group.process(before.machine).id, signal.SIGKILL)
    others = [home for home in group.homes if home != before.machine]
    assert group.wait_for_leader(others, timeout_s=40).term > before.term


def test_group_survives_losing_the_machine_with_ray_head_and_leader() -> None:
    """Only one machine of three is lost, so the other two must serve, even without Ray's head."""
    with group_on([1, 2, 3], machines=3) as group:
        old = group.transfer_to(1)
        for machine in (2, 3):  # a process that restarts knows only the leader
            os.kill(group.process(machine).id, signal.SIGKILL)
            group.wait_until(lambda machine=machine: machine not in group.now(), "it is killed")  # type: ignore[misc]
            group.wait_until_whole()
        group.wait_for_commands(100)
        group.machines.kill_machine(1)
        assert group.wait_for_leader([2, 3], timeout_s=40).term > old.term
        group.wait_for_commands(100)


def test_new_ray_cluster_resumes_the_group_from_its_old_disks() -> None:
    """Every machine stops, and the head has kept nothing. `start` finds the group on the disks in a new Ray cluster."""
    with group_on([1, 2, 3], machines=3, durable_head=False) as group:
        group.wait_for_commands(500)
        for machine in (1, 2, 3):
            group.machines.kill_machine(machine)
        for machine in (1, 2, 3):
            group.machines.start_machine(machine)
        group.start()
        group.start_stations(ClientPlan())
        group.wait_until_whole()
        group.wait_for_commands(100)
        assert_nothing_lost(group)
        assert_equal_states(group)
