"""A whole machine stops at once and comes back with its disk. Its node resumes, and no acknowledged command is lost."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.machines import paused
from tests.machines.support import QUICK, assert_equal_states, assert_nothing_lost, group_on

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module")
def group() -> Iterator[Group]:
    with group_on([2, 3, 4], machines=4, ray=QUICK) as group:
        yield group
        assert_equal_states(group)


def test_leader_machine_crash_fails_over_and_the_node_rejoins(group: Group) -> None:
    old = group.transfer_to(2)
    group.wait_for_commands(200)
    group.machines.kill_machine(2)
    new = group.wait_for_leader([3, 4])
    assert new.term > old.term
    group.wait_for_commands(200)
    group.machines.start_machine(2)
    group.wait_until(lambda: 2 in group.now(), "the lost machine's node does not come back")
    back = group.now()[2]
    assert (back.node, back.state) == (old.node, "running")
    assert back.last >= old.commit, "it resumes from its disk"
    group.wait_until_whole()
    assert_nothing_lost(group)


def test_crash_of_all_worker_machines_at_once_loses_no_command(group: Group) -> None:
    group.wait_until_whole()
    group.wait_for_commands(100)
    for machine in (2, 3, 4):
        group.machines.kill_machine(machine)
    for machine in (4, 3, 2):
        group.machines.start_machine(machine)
    group.wait_until_whole()
    group.wait_for_commands(100)
    assert_nothing_lost(group)


def test_leader_paused_past_the_election_timeout_is_safely_replaced(group: Group) -> None:
    """When it goes on, it still takes itself for the leader of its old term. All its answers must be right."""
    old = group.transfer_to(3)
    group.wait_for_commands(100)
    with paused(group.process(3)):
        assert group.wait_for_leader([2, 4]).term > old.term
        group.wait_for_commands(100)
    group.wait_until_whole()
    assert_nothing_lost(group)


def test_killed_leader_process_is_replaced_without_data_loss(group: Group) -> None:
    old = group.transfer_to(4)
    group.wait_for_commands(100)
    os.kill(group.process(4).id, signal.SIGKILL)
    assert group.wait_for_leader([2, 3]).term > old.term
    group.wait_until_whole()
    assert_nothing_lost(group)
