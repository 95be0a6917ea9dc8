"""The decisions of a supervisor, without Ray."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st

from rayraft.ray.control import policy
from rayraft.ray.control.policy import (
    JOIN_GRACE_SECONDS,
    REMOVED_NODE_GRACE_SECONDS,
    REPLACEMENT_GRACE_SECONDS,
    Action,
    Decision,
    GroupView,
    Health,
    Member,
    NonMember,
    RepairOperation,
    Rules,
    UnresponsivePeriod,
    check_invariants,
    decide,
)

RULES = Rules(replace_after=100.0, rebuild_after=10.0, restart_after=20.0)
NOW = 1000.0


def member(node: int, health: Health = Health.HEALTHY, ill_for: float = 0.0, **rest: object) -> Member:
    return replace(Member(node=node, is_voter=True, health=health, health_since=NOW - ill_for), **rest)


def view(*others: Member, **rest: object) -> GroupView:
    """Return what a supervisor sees. Nodes 1 and 2 are well."""
    return replace(GroupView((member(1), member(2), *others)), **rest)


def step(seen: GroupView, rules: Rules = RULES) -> object:
    decision = decide(seen, rules, NOW)
    check_invariants(seen, rules, NOW, decision)
    return decision.operation


def notes(seen: GroupView, rules: Rules = RULES) -> str:
    decision = decide(seen, rules, NOW)
    assert decision.operation is None
    return "; ".join(decision.notes)


def test_supervisor_does_nothing_while_all_nodes_are_healthy() -> None:
    assert decide(view(member(3)), RULES, NOW) == Decision()


def test_down_node_is_replaced_after_the_timeout() -> None:
    assert "replaced in 1 s" in notes(view(member(3, Health.DOWN, 99)))
    assert step(view(member(3, Health.DOWN, 100))) == RepairOperation(Action.BEGIN_REPLACEMENT, 3)


@pytest.mark.parametrize("health", [Health.DOWN, Health.NO_ACTOR, Health.DAMAGED])
def test_node_moves_to_its_relocated_disk_even_without_a_leader(health: Health) -> None:
    for ill_for in (0, 500):
        assert step(
            view(member(3, health, ill_for, disk_is_on_other_machine=True), has_leader=False)
        ) == RepairOperation(Action.MOVE_NODE, 3)


def test_draining_node_moves_only_if_a_quorum_remains() -> None:
    leaving = member(3, Health.DRAINING, disk_is_on_other_machine=True)
    assert step(view(leaving)) == RepairOperation(Action.MOVE_NODE, 3)
    needed = GroupView((member(1), member(2, Health.DOWN), leaving))
    assert step(needed) == RepairOperation(Action.BEGIN_REPLACEMENT, 3), "it serves until its copy is ready"


def test_draining_node_on_a_persistent_volume_is_not_replaced_immediately() -> None:
    assert step(view(member(3, Health.DRAINING))) == RepairOperation(Action.BEGIN_REPLACEMENT, 3)
    assert "replaced in 100 s" in notes(view(member(3, Health.DRAINING, disk_outlives_machine=True)))


def test_supervisor_delays_rebuilding_a_node_whose_disk_may_appear_on_another_machine() -> None:
    assert "may still move" in notes(view(member(3, Health.DAMAGED, 500, may_relocate_soon=True)))


def test_down_nodes_move_to_their_relocated_disks_together() -> None:
    seen = GroupView(
        (member(1), *(member(node, Health.DOWN, disk_is_on_other_machine=True) for node in (2, 3))), has_leader=False
    )
    assert policy.operations_of(seen, decide(seen, RULES, NOW)) == [
        RepairOperation(Action.MOVE_NODE, 2),
        RepairOperation(Action.MOVE_NODE, 3),
    ]


def test_repair_operation_has_a_readable_description() -> None:
    assert str(RepairOperation(Action.BEGIN_REPLACEMENT, 3)) == "starting a new node to replace node 3"
    assert str(RepairOperation(Action.FINISH_REPLACEMENT, 3, 4)) == "replacing node 3 with node 4"


def test_node_with_a_damaged_disk_is_replaced_after_a_shorter_timeout() -> None:
    assert step(view(member(3, Health.DAMAGED, 10))) == RepairOperation(Action.BEGIN_REPLACEMENT, 3)
    assert "replaced in" in notes(view(member(3, Health.DAMAGED, 9)))


def test_supervisor_replaces_no_node_if_the_replacement_timeouts_are_set_to_none() -> None:
    no_replacement = Rules(replace_after=None, rebuild_after=None)
    assert "settings disable replacement" in notes(view(member(3, Health.DOWN, 1e9)), no_replacement)


def test_longest_unhealthy_node_is_replaced_first() -> None:
    five = view(member(3), member(4, Health.DOWN, 150), member(5, Health.DAMAGED, 200))
    assert step(five) == RepairOperation(Action.BEGIN_REPLACEMENT, 5)


def test_no_node_is_replaced_without_a_healthy_quorum_and_a_leader() -> None:
    seen = GroupView((member(1), member(2, Health.DOWN, 500), member(3, Health.DOWN, 500)))
    assert "only 1 of 3 voters" in notes(seen)
    assert "no serving leader" in notes(replace(view(member(3, Health.DOWN, 500)), has_leader=False))


def test_supervisor_reports_that_no_machine_is_free_for_a_replacement() -> None:
    assert "no machine is free" in notes(view(member(3, Health.DOWN, 500, has_spare_machine=False)))


def test_supervisor_waits_for_a_membership_change_in_progress() -> None:
    assert "in progress" in notes(view(member(3, Health.DOWN, 500), is_reconfiguring=True))


def test_supervisor_finishes_a_replacement_in_progress() -> None:
    learner = member(4, is_voter=False, replaces_node=3)
    assert step(view(member(3, Health.DOWN, 500), learner)) == RepairOperation(Action.FINISH_REPLACEMENT, 3, 4)


def test_supervisor_removes_a_replacement_learner_that_is_no_longer_needed() -> None:
    assert step(view(member(3), member(4, is_voter=False, replaces_node=3))) == RepairOperation(
        Action.WITHDRAW_REPLACEMENT, 4
    )
    assert step(view(member(4, replaces_node=3), member(5, is_voter=False, replaces_node=3))) == RepairOperation(
        Action.WITHDRAW_REPLACEMENT, 5
    )
    two = view(
        member(3, Health.DOWN, 500),
        member(4, is_voter=False, replaces_node=3),
        member(5, is_voter=False, replaces_node=3),
    )
    assert step(two) == RepairOperation(Action.WITHDRAW_REPLACEMENT, 5)


def test_unresponsive_replacement_is_withdrawn_after_a_grace_period() -> None:
    old = member(3, Health.DOWN, 500)
    assert "is not responding" in notes(view(old, member(4, Health.DOWN, 5, is_voter=False, replaces_node=3)))
    slow = member(4, Health.DOWN, REPLACEMENT_GRACE_SECONDS, is_voter=False, replaces_node=3)
    assert step(view(old, slow)) == RepairOperation(Action.WITHDRAW_REPLACEMENT, 4)


def test_learner_that_has_replaced_a_learner_stays() -> None:
    assert step(view(member(3), member(5, is_voter=False, replaces_node=4, replaces_learner=True))) is None


def test_promoted_replacement_is_treated_like_any_other_voter() -> None:
    assert step(view(member(4, replaces_node=3))) is None
    assert step(view(member(4, Health.DOWN, 500, replaces_node=3))) == RepairOperation(Action.BEGIN_REPLACEMENT, 4)


def test_lost_actor_is_recreated_on_a_live_machine_even_without_a_leader() -> None:
    assert step(view(member(3, Health.NO_ACTOR))) == RepairOperation(Action.RECREATE_ACTOR, 3)
    assert step(view(member(3, Health.NO_ACTOR), has_leader=False)) == RepairOperation(Action.RECREATE_ACTOR, 3)
    assert step(view(member(3, Health.NO_ACTOR, 500, machine_up=False))) == RepairOperation(Action.BEGIN_REPLACEMENT, 3)


def silent(node: int, seconds: float, ended: int = 0, **rest: object) -> Member:
    return member(node, Health.DOWN, seconds, unresponsive_period=UnresponsivePeriod(NOW - seconds, ended), **rest)


def test_unresponsive_process_is_restarted_even_without_a_leader() -> None:
    assert step(view(silent(3, 20))) == RepairOperation(Action.RESTART_PROCESS, 3)
    assert step(view(silent(3, 20), has_leader=False)) == RepairOperation(Action.RESTART_PROCESS, 3)
    assert step(view(silent(3, 19))) is None
    assert step(view(silent(3, 20, machine_up=False))) is None
    assert step(view(silent(3, 20)), Rules(restart_after=None)) is None


def test_restart_timeout_doubles_after_each_restart() -> None:
    assert step(view(silent(3, 39, ended=1))) is None
    assert step(view(silent(3, 40, ended=1))) == RepairOperation(Action.RESTART_PROCESS, 3)
    assert step(view(silent(3, 99, ended=1000))) is None


def test_a_node_that_hangs_again_and_again_is_replaced() -> None:
    assert step(view(replace(silent(3, 5, ended=3), health_since=NOW - 100))) == RepairOperation(
        Action.BEGIN_REPLACEMENT, 3
    )


def test_supervisor_removes_rather_than_replaces_a_learner_whose_disk_is_marked_removed() -> None:
    for ill_for in (0, 500):
        learner = member(4, Health.DOWN, ill_for, is_voter=False, disk_is_retired=True)
        assert step(view(member(3), learner)) == RepairOperation(Action.REMOVE_LEARNER, 4)
    assert step(view(member(3), learner, has_leader=False)) is None
    assert step(view(member(3), learner, is_reconfiguring=True)) is None
    assert step(view(member(3, Health.DOWN, disk_is_retired=True))) is None


def test_removed_node_that_returns_is_stopped_and_its_disk_retired() -> None:
    back = NonMember(3, was_member=True, first_seen_at=NOW - REMOVED_NODE_GRACE_SECONDS)
    assert step(view(member(4), non_members=(back,))) == RepairOperation(Action.STOP_NON_MEMBER, 3)
    assert step(view(member(4), non_members=(replace(back, first_seen_at=NOW),))) is None
    assert step(view(member(4), disks_to_retire=frozenset({3}))) == RepairOperation(Action.RETIRE_DISK, 3)


def test_supervisor_finishes_a_replacement_abandoned_by_an_operator() -> None:
    new = member(4, is_voter=False, replaces_node=3, operator_requested=True)
    assert "an operator is replacing node 3" in notes(view(member(3), new))
    assert "an operator is replacing node 3" in notes(view(member(3, Health.DOWN, 500), new))
    old_order = replace(new, health_since=NOW - REPLACEMENT_GRACE_SECONDS)
    assert step(view(member(3), old_order)) == RepairOperation(Action.FINISH_REPLACEMENT, 3, 4)
    assert step(view(member(3), member(5, Health.DOWN, 500), member(6), old_order)) == RepairOperation(
        Action.FINISH_REPLACEMENT, 3, 4
    ), "then the next"
    assert step(view(member(4, replaces_node=3, operator_requested=True))) is None, "it is done"


def test_joining_node_is_stopped_only_after_its_grace_period() -> None:
    joining = NonMember(4, was_member=False, first_seen_at=NOW - REPLACEMENT_GRACE_SECONDS)
    assert step(view(member(3), non_members=(joining,))) is None
    assert step(
        view(member(3), non_members=(replace(joining, first_seen_at=NOW - JOIN_GRACE_SECONDS),))
    ) == RepairOperation(Action.STOP_NON_MEMBER, 4)
    assert step(view(member(3), non_members=(replace(joining, replaces_node=3),))) == RepairOperation(
        Action.STOP_NON_MEMBER, 4
    )


def test_node_on_a_draining_machine_is_replaced_immediately() -> None:
    leaving = member(3, Health.DRAINING, machine_up=False)
    assert step(view(leaving)) == RepairOperation(Action.BEGIN_REPLACEMENT, 3), "at once"
    assert step(view(leaving, member(4, is_voter=False, replaces_node=3))) == RepairOperation(
        Action.FINISH_REPLACEMENT, 3, 4
    )
    assert step(view(member(3, Health.DRAINING), member(4, Health.DRAINING), member(5))) == RepairOperation(
        Action.BEGIN_REPLACEMENT, 3
    ), "they serve"
    assert "no machine is free" in notes(view(replace(leaving, has_spare_machine=False)))
    assert "settings disable replacement" in notes(view(leaving), Rules(replace_after=None))


def test_leader_on_a_draining_machine_transfers_leadership_first() -> None:
    leader = member(3, Health.DRAINING, is_leader=True)
    assert step(view(leader)) == RepairOperation(Action.TRANSFER_LEADERSHIP, 3, 1)
    assert step(GroupView((member(1, can_be_leader=False), member(2), leader))) == RepairOperation(
        Action.TRANSFER_LEADERSHIP, 3, 2
    )
    assert step(GroupView((member(1, Health.DRAINING), member(2, Health.DRAINING), leader))) == RepairOperation(
        Action.BEGIN_REPLACEMENT, 1
    )


# --- for every group --------------------------------------------------------------------------------------------------

ages = st.sampled_from([0.0, 5.0, 50.0, 500.0])
silences = st.builds(lambda age, ended: UnresponsivePeriod(NOW - age, ended), ages, st.integers(0, 3))
members = st.lists(
    st.builds(
        lambda node, votes, health, age, up, room, replaces, ordered, silence, can_move: member(
            node,
            health,
            age,
            is_voter=votes,
            machine_up=up,
            has_spare_machine=room,
            replaces_node=replaces if replaces != node else 0,
            operator_requested=ordered,
            unresponsive_period=silence,
            disk_is_on_other_machine=can_move,
        ),
        st.integers(1, 6),
        st.booleans(),
        st.sampled_from(Health),
        ages,
        st.booleans(),
        st.booleans(),
        st.sampled_from([0, 0, 0, 1, 2, 3]),
        st.booleans(),
        st.one_of(st.none(), st.none(), silences),
        st.sampled_from([False] * 7 + [True]),
    ),
    unique_by=lambda found: found.node,
    max_size=6,
)
views = st.builds(
    lambda members, led, changing: GroupView(tuple(members), has_leader=led, is_reconfiguring=changing),
    members,
    st.sampled_from([True, True, True, False]),
    st.sampled_from([False, False, True]),
)
rules_ = st.builds(
    lambda away, damaged, hanging: Rules(replace_after=away, rebuild_after=damaged, restart_after=hanging),
    st.sampled_from([None, 0.0, 100.0]),
    st.sampled_from([None, 0.0, 10.0]),
    st.sampled_from([None, 0.0, 20.0]),
)


@given(views, rules_)
def test_every_supervisor_decision_satisfies_the_invariants(seen: GroupView, rules: Rules) -> None:
    check_invariants(seen, rules, NOW, decide(seen, rules, NOW))


def no_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "_majority_is_healthy", lambda *_: True)


def itself_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "majority", lambda voters: voters // 2)


def no_replacement_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Rules, "replacement_delay", lambda *_: 0.0)


def operators_disturbed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "_operator_may_be_active", lambda *_: False)


def one_after_the_other_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "_continue_replacement", lambda *_: None)


def restless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UnresponsivePeriod, "restart_delay", lambda *_: 0.0)


@pytest.mark.long
@pytest.mark.parametrize(
    "mutate",
    [no_quorum, itself_counted, no_replacement_delay, operators_disturbed, one_after_the_other_forgotten, restless],
)
def test_planted_supervisor_bugs_are_caught_by_the_invariants(
    monkeypatch: pytest.MonkeyPatch, mutate: Callable[[pytest.MonkeyPatch], None]
) -> None:
    mutate(monkeypatch)

    def breaks(seen: GroupView) -> bool:
        try:
            check_invariants(seen, RULES, NOW, decide(seen, RULES, NOW))
        except AssertionError:
            return True
        return False

    limits = settings(max_examples=5_000, database=None, phases=[Phase.generate])
    found = find(views, breaks, settings=limits, random=random.Random(1))
    with pytest.raises(AssertionError):
        check_invariants(found, RULES, NOW, decide(found, RULES, NOW))
