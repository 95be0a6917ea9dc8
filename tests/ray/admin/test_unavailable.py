"""What the reports of a group without a leader say about its archive and its disks."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import LostDisk
from rayraft.raft.types import Configuration
from rayraft.ray.admin.group import find_archive
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup.attach import advice_for_unavailable_group

DELETED = NodeReport(1, NodeState.FAILED, LostDisk("deleted"), None, 0, "", {}, "", 0, 0, None)


def follower(applied: int, archive: object = None) -> NodeReport:
    healthy = {"role": None, "term": 1, "stuck": None, "replay_refusal": "", "configuration": Configuration((1, 2, 3))}
    replica: Any = SimpleNamespace(applied=applied, commit=9, archive=archive, **healthy)
    return NodeReport(1, NodeState.RUNNING, None, None, 0, "", {}, "", 0, 0, replica)


@pytest.mark.parametrize(
    ("report", "exists"),
    [(TimeoutError(), None), (DELETED, None), (follower(3), None), (follower(9), False), (follower(3, "url"), True)],
)
def test_only_an_up_to_date_node_can_deny_an_archive(report: NodeReport | Exception, exists: bool | None) -> None:
    assert find_archive({1: report, 2: TimeoutError()}).exists is exists
    assert find_archive({1: report}, had_archive=True).exists


def test_group_with_a_deleted_directory_is_not_told_that_a_restart_keeps_its_data() -> None:
    assert "nodes [1] are missing" in advice_for_unavailable_group("kv", {1: DELETED, 2: TimeoutError()})
    assert "resumes it from its disks" in advice_for_unavailable_group("kv", {1: follower(9)})
