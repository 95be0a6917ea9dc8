"""What the reports of a group without a leader say about its archive and its disks."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from rayraft.errors import LostDisk
from rayraft.raft.types import Configuration
from rayraft.ray.admin.group import find_archive
from rayraft.ray.control.policy import Supervision
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup import attach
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


@pytest.mark.parametrize(("supervision", "moves"), [(Mock(Supervision), False), (TimeoutError(), True), (None, True)])
def test_start_relocates_only_without_a_live_supervisor(
    supervision: object, moves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("current_group_record", "node_locations", "alive_machines", "replace", "DiskFinder", "relocate"):
        monkeypatch.setattr(attach, name, MagicMock())
    monkeypatch.setattr(attach, "stranded_nodes", lambda *_: [1])
    relocator = attach.StrandedNodeRelocator(Mock())
    assert relocator.attempt(Mock(supervision=lambda: supervision), {}) == moves
