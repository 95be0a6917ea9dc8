"""`scale` and the supervisor change the same group at the same time. The actors are scripted, without Ray."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from rayraft.errors import MembershipRefused
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import membership
from rayraft.ray.admin.membership import NewNode
from rayraft.ray.control.policy import Action, RepairOperation
from rayraft.ray.control.reconcile import ReconcilePass
from rayraft.ray.machines.placement import Placement
from rayraft.ray.machines.view import view_machines
from tests.ray.admin.test_admin_requests import begun, group, scale
from tests.ray.admin.test_scale_on_draining_machines import Placed, placed

__all__ = ["group", "placed"]


def machines_of_voters(cluster: Any) -> list[str]:
    return sorted(cluster.homes[node].value for node in cluster.now.voters)


def start_rival(cluster: Any, replaces: NodeId) -> None:
    """Start a replacement as the supervisor would. It joins just before the next request reaches the leader."""
    node = cluster.start_node(NewNode(replaces=replaces))[0].node_id
    cluster.meanwhile = [lambda: cluster.become(learners=(node,), highest_id=node)]


# --- machines ---------------------------------------------------------------------------------------------------------


def test_scale_up_during_a_drain_does_not_use_the_machine_of_the_supervisors_new_node(placed: Placed) -> None:
    cluster = placed("uu5", spares=3)
    start_rival(cluster, replaces=3)
    scale(cluster, 5)
    assert machines_of_voters(cluster) == ["m1", "m2", "m4", "m5", "m6"]
    assert not cluster.now.learners


def test_scale_finishes_the_replacement_that_took_the_only_free_machine(placed: Placed) -> None:
    cluster = placed("uu5", spares=1)
    start_rival(cluster, replaces=3)
    assert (scale(cluster, 3).voters, cluster.now.learners) == ((1, 2, 4), ())
    assert sorted(cluster.ended) == [3, 5]


def test_replacement_does_not_join_after_its_predecessor_has_left(placed: Placed) -> None:
    cluster = placed("uu5uu", spares=1)
    cluster.meanwhile = [lambda: cluster.become(voters=(1, 2, 4))]
    with pytest.raises(MembershipRefused, match="node 3 is not a member"):
        membership.begin_replacement(cluster, NewNode(replaces=3))
    assert (cluster.now.learners, cluster.ended) == ((), [6])


def test_scale_separates_voters_that_share_a_machine(placed: Placed, caplog: pytest.LogCaptureFixture) -> None:
    cluster = placed("uuu")
    cluster.homes[3], spare = cluster.homes[1], cluster.machines.pop()
    assert scale(cluster, 3).voters == (1, 2, 3)
    assert "node 3 of 'scripted' shares its machine with another voter, and no machine is free" in caplog.text
    cluster.machines.append(spare)
    assert scale(cluster, 3).voters == (1, 2, 4)
    assert machines_of_voters(cluster) == ["m1", "m2", "m3"]


def test_scale_leaves_voters_together_if_the_placement_allows_it(
    placed: Placed, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = placed("uuu")
    cluster.homes[3] = cluster.homes[1]
    view = view_machines(cluster.machines, Placement(allow_colocated=True), cluster.homes)
    monkeypatch.setattr(membership, "machine_view", lambda _: view)
    assert scale(cluster, 3).voters == (1, 2, 3)


# --- the number of voters ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_supervisor_does_not_withdraw_a_replacement_that_scale_has_promoted(group: Any, is_in_flight: bool) -> None:
    begun(group, 4)
    outdated_pass = cast("Any", SimpleNamespace(_cluster=group, configuration=group.now))
    group.meanwhile = [lambda: group.become(voters=(1, 2, 4), learners=())]
    if not is_in_flight:
        group.meanwhile.pop()()
    ReconcilePass.execute(outdated_pass, RepairOperation(Action.WITHDRAW_REPLACEMENT, 4))
    assert (group.now.voters, group.ended) == ((1, 2, 4), [])


def test_rollback_spares_a_learner_that_has_been_promoted(group: Any) -> None:
    begun(group, 4)
    group.meanwhile = [lambda: group.become(voters=(1, 2, 4), learners=())]
    membership.remove_learners(group, [4])
    assert (group.now.voters, group.ended) == ((1, 2, 4), [])


def test_interrupted_join_spares_a_replacement_that_has_been_promoted(placed: Placed) -> None:
    cluster = placed("uu5", spares=1)

    def interrupt(*_: object) -> None:
        cluster.become(voters=(1, 2, 4), highest_id=4)
        raise KeyboardInterrupt

    cluster.meanwhile = [interrupt]
    with pytest.raises(KeyboardInterrupt):
        membership.begin_replacement(cluster, NewNode(replaces=3))
    assert (cluster.now.voters, cluster.ended) == ((1, 2, 4), [])


def test_replacement_of_a_learner_that_has_been_promoted_takes_its_vote(placed: Placed) -> None:
    cluster = placed("uuuu")
    cluster.become(voters=(1,), learners=(2, 3, 4))
    cluster.meanwhile = [lambda: cluster.become(voters=(1, 2, 3), learners=(4,))]
    membership.finish_replacement(cluster, 3, 4)
    assert cluster.now.voters == (1, 2, 4)


def test_scale_down_decides_again_if_the_supervisor_swaps_a_voter_first(placed: Placed) -> None:
    cluster = placed("uuuu5u")
    cluster.become(voters=(1, 2, 3, 4, 5), learners=(6,))
    cluster.meanwhile = [lambda: cluster.become(voters=(1, 2, 3, 4, 6), learners=())]
    assert scale(cluster, 3) == Configuration(voters=(1, 2, 3), highest_id=6)


def test_scale_up_keeps_a_voter_that_the_supervisor_swaps_in_first(placed: Placed) -> None:
    cluster = placed("uu5uuu")
    cluster.become(voters=(1, 2, 3), learners=(4, 5, 6))
    cluster.actors[4].replaces = 3
    cluster.meanwhile = [lambda: cluster.become(voters=(1, 2, 4), learners=(5, 6))]
    assert scale(cluster, 5).voters == (1, 2, 4, 5, 6)


def test_scale_starts_another_replacement_if_its_own_is_withdrawn(
    placed: Placed, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = placed("uu5", spares=1)
    withdrawals = [lambda: cluster.become(learners=())]
    monkeypatch.setattr(membership, "record_members", lambda _: withdrawals and withdrawals.pop()())
    assert scale(cluster, 3).voters == (1, 2, 5)


def test_scale_fails_if_it_ends_with_another_number_of_voters(placed: Placed, monkeypatch: pytest.MonkeyPatch) -> None:
    """A supervisor of an older version removes nodes unconditionally."""
    cluster = placed("uu5", spares=1)
    monkeypatch.setattr(membership, "_terminate_removed", lambda *_: cluster.become(voters=(1, 2)))
    with pytest.raises(MembershipRefused, match="has 2 voters and not 3"):
        scale(cluster, 3)
