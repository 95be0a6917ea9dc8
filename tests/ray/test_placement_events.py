"""The wording of events about machines and members, and when each is news."""

import math
from itertools import pairwise

import pytest

from rayraft.raft.types import NO_NODE, Configuration
from rayraft.ray.admin.events import merge_events
from rayraft.ray.machines.placement import MACHINE_LABEL, Place
from rayraft.ray.machines.view import Condition, MachineState, MachineView
from rayraft.ray.placement_events import (
    MachineNews,
    describe_machine_changes,
    describe_moves,
    describe_role_changes,
    subject_of,
)

HOMES = {node: Place(MACHINE_LABEL, f"m{node}") for node in range(1, 6)}
FOUNDED = Configuration(voters=(1, 2, 3))
LEARNING = Configuration(voters=(1, 2, 3), learners=(4,))
JOINT = Configuration(voters=(1, 2, 4), outgoing=(1, 2, 3))
SWAPPED = Configuration(voters=(1, 2, 4))
LEARNER = "node 4 on machine m4 became a learner"
PROMOTED = "node 4 on machine m4 was promoted to voter"
REMOVED = "node 3 on machine m3 was removed from the group"
REPLACED = "node 3 on machine m3 was replaced by node 4 on machine m4"
LOST = "machine m3 was lost: it is no longer in the Ray cluster"
BACK = "machine m3 is back in service"


def seen_by(observer: int, *configurations: Configuration, replaces: int = NO_NODE) -> list[str]:
    steps = pairwise(configurations)
    return [what for old, new in steps for what in describe_role_changes(old, new, HOMES, observer, replaces)]


def test_learner_is_reported_as_a_learner_and_then_promoted() -> None:
    assert seen_by(1, FOUNDED, LEARNING, JOINT, SWAPPED) == [LEARNER, PROMOTED, REMOVED]


def test_node_that_misses_a_configuration_uses_the_same_words() -> None:
    assert seen_by(2, FOUNDED, SWAPPED) == [PROMOTED, REMOVED]


@pytest.mark.parametrize(
    ("polls", "expected"),
    [
        ((FOUNDED, LEARNING, JOINT, SWAPPED), [LEARNER, PROMOTED, REMOVED, REPLACED]),
        (
            (SWAPPED, Configuration(voters=(1, 4))),
            [PROMOTED, REPLACED, "node 2 on machine m2 was removed from the group"],
        ),
    ],
)
def test_new_node_reports_once_whom_it_replaced_and_nothing_from_before_it_joined(
    polls: tuple[Configuration, ...], expected: list[str]
) -> None:
    assert seen_by(4, Configuration(), *polls, replaces=3) == expected


def test_replacement_that_lost_to_another_claims_nothing() -> None:
    overtaken = Configuration(voters=(1, 2, 5), learners=(4,))
    assert seen_by(4, LEARNING, overtaken, replaces=3) == ["node 5 on machine m5 was promoted to voter", REMOVED]


def test_replacement_that_joins_after_its_predecessor_has_left_claims_nothing() -> None:
    late = Configuration(voters=(1, 2, 5), learners=(4,))
    assert seen_by(4, Configuration(), late, replaces=3) == [LEARNER]
    assert list(describe_role_changes(Configuration(), late, HOMES, 4, 3, replaces_learner=True)) == [LEARNER, REPLACED]


def test_witness_is_replaced_only_when_the_old_one_has_left() -> None:
    both = Configuration(voters=(1, 2, 3, 4), witnesses=(3, 4))
    assert seen_by(4, Configuration(), both, replaces=3) == ["node 4 on machine m4 became a witness"]
    assert seen_by(4, both, Configuration(voters=(1, 2, 4), witnesses=(4,)), replaces=3) == [REMOVED, REPLACED]


def test_only_a_known_node_on_another_machine_has_moved() -> None:
    found = describe_moves({1: HOMES[1], 3: HOMES[3]}, {1: HOMES[1], 3: HOMES[5], 4: HOMES[4]})
    assert list(found) == ["node 3 moved from machine m3 to machine m5"]


@pytest.mark.parametrize(
    ("history", "machine", "expected"),
    [
        ([], MachineState("m3", Condition.UP, nodes=(3,)), []),
        ([], MachineState("m3", Condition.DRAINING, 60.0), []),
        ([], MachineState("m3", Condition.DRAINING, math.inf, (3,)), ["machine m3 began draining, with no deadline"]),
        (
            [BACK],
            MachineState("m3", Condition.DRAINING, 60.0, (3,)),
            ["machine m3 began draining, with the deadline 1970-01-01 00:01:00 UTC"],
        ),
        ([LOST, BACK], MachineState("m3", Condition.LOST, nodes=(3,)), [LOST]),
        ([LOST, REPLACED], MachineState("m3", Condition.UP), [BACK]),
        ([LOST], MachineState("m", Condition.UP, nodes=(1,)), []),
    ],
)
def test_machine_is_reported_once_per_change(history: list[str], machine: MachineState, expected: list[str]) -> None:
    view = MachineView((machine,))
    assert list(describe_machine_changes(history, view)) == expected
    assert list(describe_machine_changes([*history, *expected], view)) == []


def test_shards_report_a_machine_once_but_each_its_own_nodes() -> None:
    news = MachineNews()
    timeline = [LOST, PROMOTED, LOST, PROMOTED, BACK, BACK, LOST, LOST]
    assert [what for what in timeline if news.admits(what, True)] == [LOST, PROMOTED, PROMOTED, BACK, LOST]


def test_node_with_both_a_copy_and_its_own_record_of_an_event_shows_it_once() -> None:
    copies = [(1.0, PROMOTED, True), (1.1, REMOVED, True), (1.2, REPLACED, True)]
    found = merge_events({1: copies, 2: [*copies, (2.0, PROMOTED, True), (2.1, REMOVED, True)]})
    assert [event.what for event in found] == [PROMOTED, REMOVED, REPLACED]


@pytest.mark.parametrize("what", ["node 2 became the leader in term 7", "membership changed from 1, 2, 3 to 1, 2"])
def test_other_events_have_no_subject(what: str) -> None:
    assert subject_of(what) is None
