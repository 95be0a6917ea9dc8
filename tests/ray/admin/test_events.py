"""`rayraft events` tells what has happened to a group, in order and each thing once.

The failover in `test_members` runs the command on real nodes.
"""

from dataclasses import replace

import pytest

from rayraft.ray.admin.events import merge_events
from rayraft.ray.process.observer import describe_changes
from tests.replica.support import Group


def test_group_event_recorded_by_several_nodes_is_merged_into_one() -> None:
    leads, fewer = "node 1 became the leader in term 1", "membership changed from 1, 2, 3 to 1, 2"
    found = merge_events(
        {
            1: [(1.0, "has started", False), (3.0, leads, True), (5.0, fewer, True), (9.0, fewer, True)],
            2: [(2.0, "has started", False), (3.1, leads, True), (5.1, fewer, True), (8.9, fewer, True)],
            3: [(2.5, leads, True)],
            4: [(7200.0, leads, True)],  # it was away
        }
    )
    assert [(event.what, event.nodes) for event in found] == [
        ("has started", [1]),
        ("has started", [2]),
        (leads, [3, 1, 2, 4]),
        (fewer, [1, 2]),
        (fewer, [2, 1]),
    ]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("node 2 leads, in term 7", "node 2 became the leader in term 7"),
        ("the nodes of the group are 1, 2; before: 1, 2, 3", "membership changed from 1, 2, 3 to 1, 2"),
        ("the group's class was upgraded, to its version 2", "the class was upgraded to version 2"),
    ],
)
def test_events_recorded_by_two_versions_are_merged(old: str, new: str) -> None:
    [event] = merge_events({1: [(1.0, old, True)], 2: [(2.0, new, True)]})
    assert (event.what, event.nodes) == (new, [1, 2])


def test_status_changes_are_described_as_readable_events() -> None:
    old = Group().elect().status()
    assert describe_changes(old, 0, old, 0) == []
    new = replace(old, snapshot=7, snapshot_error="no room")
    assert describe_changes(old, 0, new, 2) == [
        ("the class was upgraded to version 2", True),
        ("has a new snapshot at index 7", False),
        ("could not take a snapshot: no room", False),
    ]
    assert describe_changes(replace(old, diverged=True), 0, old, 0) == [("matches the other replicas again", False)]
