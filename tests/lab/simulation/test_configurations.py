"""The simple functions on quorums that the invariants rely on."""

import pytest

from rayraft.lab.simulation.checks.quorums import is_quorum, quorums_overlap
from rayraft.raft.types import Configuration


def test_a_majority_is_a_quorum_and_learners_do_not_count() -> None:
    group = Configuration((1, 2, 3), learners=(4, 5))
    assert is_quorum(group, {1, 3})
    assert not is_quorum(group, {3, 4, 5})


def test_a_joint_quorum_needs_both_majorities() -> None:
    joint = Configuration((3, 4, 5), outgoing=(1, 2, 3))
    assert is_quorum(joint, {2, 3, 4})
    assert not is_quorum(joint, {3, 4, 5})
    assert not is_quorum(joint, {1, 2, 3})


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (Configuration((1, 2, 3)), Configuration((1, 2, 3, 4)), True),  # one at a time (thesis §4.1)
        (Configuration((1, 2, 3)), Configuration((1, 2, 3, 4, 5)), False),  # two at once
        (Configuration((1, 2, 3)), Configuration((4, 5, 6), outgoing=(1, 2, 3)), True),  # into a joint phase
        (Configuration((4, 5, 6), outgoing=(1, 2, 3)), Configuration((4, 5, 6)), True),
        (Configuration((1, 2, 3)), Configuration((4, 5, 6)), False),
        (Configuration((1, 2, 3)), Configuration(), False),
    ],
)
def test_quorums_overlap_only_across_safe_membership_changes(
    one: Configuration, other: Configuration, expected: bool
) -> None:
    assert quorums_overlap(one, other) is expected
    assert quorums_overlap(other, one) is expected
