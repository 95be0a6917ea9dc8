"""Rare but legal states that the simulator must accept. Each test sets its state up directly."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from rayraft.lab.simulation import Feature, Simulation
from rayraft.lab.simulation.archiving.invariants import SLOW_STORE
from rayraft.lab.simulation.archiving.scenario import ArchivedDeployment
from rayraft.lab.simulation.checks.invariants import Invariants, InvariantViolated
from rayraft.lab.simulation.clients import add_client
from rayraft.lab.simulation.effects import Crash
from rayraft.lab.simulation.node import Node
from rayraft.lab.simulation.world import World
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import NEW_SESSION, Consistency, encode_queries, encode_request, pack_calls
from rayraft.raft.types import Configuration
from rayraft.replica import Replica
from rayraft.replica.log_time import LogTime
from tests.lab.simulation.archive_scenarios import calm_deployment
from tests.lab.simulation.support import edit_method, plans_with

REQUEST = encode_request(NEW_SESSION, 1, 0, [])


def idle_group() -> tuple[World, Node, Replica]:
    """Return a healthy group of three, its leader, and the leader's replica."""
    plan = next(each for each in plans_with(0, nodes=3) if each.has(Feature.LEASES))
    world = Simulation(replace(plan, faults=(), admin_operations=())).world
    world.heal()
    world.scheduler.run_until(5.0)
    [leader] = [node for node in world.members if node.is_leader]
    assert leader.replica is not None
    return world, leader, leader.replica


def test_removed_node_may_crash_while_rejecting_requests() -> None:
    def crash(answer: bytes) -> None:
        raise Crash

    _, node, replica = idle_group()
    replica.submit(REQUEST, crash)
    node._stop_after_removal()
    assert node.removed
    assert not node.alive


def test_member_may_be_lost_before_it_has_reported_its_rules() -> None:
    """Commands with idempotency keys do not wait for its report, because every member supports their rules."""
    plan = next(iter(plans_with(0, Feature.KEYS, nodes=3, seconds=5.0)))
    simulation = Simulation(replace(plan, faults=(), admin_operations=(), witnesses=0))
    lost = simulation.world.nodes[3]
    lost.destroy_disk("its disk was wiped", lost.wipe_disk)
    simulation.run()
    assert simulation.keyed_results


def test_deposed_leader_may_crash_before_it_sees_its_lease_expire() -> None:
    world, leader, replica = idle_group()
    world.invariants.leader_by_term[replica.raft.term + 1] = leader.id % 3 + 1
    world.invariants.after_turn(replica.raft, completed=False)
    with pytest.raises(InvariantViolated, match="holds a lease"):
        world.invariants.after_turn(replica.raft, completed=True)


def test_restarted_node_may_forget_that_a_removal_was_committed() -> None:
    world, node, _ = idle_group()
    observed = world.invariants._observed_node_states[node.id]
    observed.committed_configuration = Configuration((node.id,), highest_id=3)  # newer than the disk's commit index
    node._terminate("crash")
    node.start()
    assert node.raft is not None
    node.raft.term, node.raft.vote = node.raft.term + 1, node.id % 3 + 1
    world.invariants._candidates_by_term[node.raft.term] = {node.raft.vote}
    world.invariants.after_turn(node.raft, completed=True)


def test_leader_may_commit_and_be_reelected_within_one_iteration() -> None:
    world, leader, replica = idle_group()
    committed = world.invariants.highest_commit_index
    replica.submit(REQUEST, lambda answer: None)
    leader._run_iteration()
    leader.pause(1.0)
    world.scheduler.run_until(world.now + world.plan.election_timeout / 2)
    leader._drain_inbox(replica)
    replica.raft.term += 2
    world.invariants.after_turn(replica.raft, completed=True)
    assert world.invariants.highest_commit_index > committed


def test_stale_read_may_be_answered_late_if_it_is_linearizable() -> None:
    world, leader, _ = idle_group()
    follower = next(node for node in world.members if node is not leader)
    committed = world.invariants.highest_commit_index
    follower.pause(10.0)
    add_client(world)
    world.scheduler.run_until(world.now + 5.0)
    read = encode_queries(pack_calls([encode_call("keys", (), {})]), Consistency.STALE, 0.1)
    world.invariants.on_read_reply(follower.id, committed, read, b"")


@pytest.mark.long
def test_archive_may_lag_while_it_repairs_a_loss() -> None:
    deployment, group = calm_deployment(1)

    def lose_every_object(_: object) -> None:
        deployment.store.part_delay = 2.0
        deployment.rules.damage.roll_back({})
        add_client(group).archived_share = 0.0

    deployment.heal()
    vars(deployment).update(_check_outage=lose_every_object, _shut_down=lambda _: group.stop())
    deployment.check_durability()


@pytest.mark.long
def test_archive_may_lag_while_a_snapshot_replaces_its_backlog() -> None:
    """The log has lost entries that the archive lacks, and the gap is recorded only once the snapshot has arrived."""
    deployment, group = calm_deployment(1, max_backlog_bytes=1_024)
    deployment.store.down_until = float("inf")
    add_client(group).archived_share = 0.0

    def has_gap() -> bool:
        leader = group.serving_leader
        return leader is not None and leader.store.first_index() > len(deployment.rules.archived.entries) + 1

    deployment._wait(has_gap, SLOW_STORE, "the backlog has not overflowed")
    deployment.store.heal()
    deployment.store.part_delay = 10.0
    deployment._check_loss_window(group, SLOW_STORE)


@pytest.mark.long
def test_store_may_be_mounted_after_all_other_faults_have_healed() -> None:
    deployment, _ = calm_deployment(0)
    deployment.rules.damage.unmount(25.0)
    deployment.heal()
    deployment.settle()
    assert deployment.rules.damage.is_mounted


# For each test, the class and method to edit, the code to replace, and its replacement.
PLANTS = {
    test_removed_node_may_crash_while_rejecting_requests: (
        Node,
        "_stop_after_removal",
        "suppress(Crash)",
        "suppress()",
    ),
    test_deposed_leader_may_crash_before_it_sees_its_lease_expire: (Invariants, "_check_lease", "completed and ", ""),
    test_restarted_node_may_forget_that_a_removal_was_committed: (
        Invariants,
        "after_start",
        "memory.committed_configuration =",
        "_ =",
    ),
    test_leader_may_commit_and_be_reelected_within_one_iteration: (
        Invariants,
        "_check_commit",
        "memory.current_leader_term",
        "raft.term",
    ),
    test_member_may_be_lost_before_it_has_reported_its_rules: (
        LogTime,
        "shared_rules",
        "member_rules = logged_rules",
        "return 0",
    ),
    test_stale_read_may_be_answered_late_if_it_is_linearizable: (Invariants, "on_read_reply", "min(committed, ", "("),
    test_archive_may_lag_while_it_repairs_a_loss: (
        ArchivedDeployment,
        "check_durability",
        "self._wait_for_repair()",
        "pass",
    ),
    test_archive_may_lag_while_a_snapshot_replaces_its_backlog: (
        ArchivedDeployment,
        "_check_loss_window",
        "leader.store.first_index()",
        "0",
    ),
    test_store_may_be_mounted_after_all_other_faults_have_healed: (
        ArchivedDeployment,
        "settle",
        "self._wait_for_mount()",
        "pass",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("test", PLANTS)
@pytest.mark.release
def test_planted_false_alarm_fails_its_test(test: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    edit_method(monkeypatch, *PLANTS[test])
    with pytest.raises((AssertionError, Crash)):
        test()
