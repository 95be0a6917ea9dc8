"""`wait_until_equal` asks for as few digests as it can, because each is a pass over the whole state."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.ray.admin import group
from rayraft.ray.spec import NodeState
from rayraft.replica.faults.divergence import Divergence
from tests.cli.support import replica, report


class ScriptedGroup(group.GroupActors):
    """Three nodes whose applied indexes move to the next row of ``script`` with each report."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *script: tuple[int, int, int]) -> None:
        super().__init__("kv", dict.fromkeys((1, 2, 3)))
        self.script, self.applied = iter(script), script[0]
        self.tags = ("", "", "")
        self.asked: list[list[int]] = []
        self.wrong_answers: list[Any] = []  # node 3 gives these first
        monkeypatch.setattr(group, "call_all", self.call_all)
        monkeypatch.setattr(group, "STATE_COMPARISON_INTERVAL_SECONDS", 0.0)

    def quick_reports(self) -> dict[int, Any]:
        self.applied = next(self.script, self.applied)
        statuses = (
            replace(replica("follower", 9, 0), applied=index, digest_tag=tag)
            for index, tag in zip(self.applied, self.tags, strict=True)
        )
        return {node: report(node, NodeState.RUNNING, None, status) for node, status in enumerate(statuses, 1)}

    def refresh(self) -> None:
        """The membership never changes."""

    def call_all(self, nodes: Mapping[int, Any], method: str, timeout_s: float) -> dict[int, Any]:
        self.asked.append(sorted(nodes))
        answers = {node: (self.applied[node - 1], b"\x01") for node in nodes}
        return answers | {3: self.wrong_answers.pop()} if self.wrong_answers else answers


EQUAL = dict.fromkeys((1, 2, 3), (9, "01"))


def test_no_digest_is_computed_while_followers_catch_up(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = ScriptedGroup(monkeypatch, (9, 7, 7), (9, 9, 8), (9, 9, 9))
    assert nodes.wait_until_equal() == EQUAL
    assert nodes.asked == [[1, 2, 3]]


def test_digest_is_recomputed_only_on_a_node_that_advanced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "CATCH_UP_STALL_SECONDS", 0.0)
    nodes = ScriptedGroup(monkeypatch, (9, 9, 8), (9, 9, 8), (9, 9, 9))
    assert nodes.wait_until_equal() == EQUAL
    assert nodes.asked == [[1, 2, 3], [], [3]]


def test_digest_request_is_retried_only_on_the_node_that_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = ScriptedGroup(monkeypatch, (9, 9, 9))
    nodes.wrong_answers.append(TimeoutError())
    assert nodes.wait_until_equal() == EQUAL
    assert nodes.asked == [[1, 2, 3], [3]]


def test_node_with_other_packages_is_not_taken_for_diverged(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = ScriptedGroup(monkeypatch, (9, 9, 9))
    nodes.tags, nodes.wrong_answers = ("old", "old", "new"), [(9, b"\x02")]
    assert nodes.wait_until_equal() == EQUAL | {3: (9, "02")}


def test_state_digests_are_requested_again_after_a_mismatch_at_the_same_log_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    nodes = ScriptedGroup(monkeypatch, (9, 9, 9))
    nodes.wrong_answers.append((9, b"\x02"))
    assert nodes.wait_until_equal() == EQUAL
    assert nodes.asked == [[1, 2, 3], [1, 2, 3]]


@pytest.mark.parametrize(("reported_index", "requests"), [(None, 3), (5, 3), (10, 1)], ids=["lost", "older", "done"])
def test_state_comparison_is_requested_again_until_the_nodes_report_the_divergence(
    monkeypatch: pytest.MonkeyPatch, reported_index: int | None, requests: int
) -> None:
    nodes = ScriptedGroup(monkeypatch, (9, 9, 9))
    nodes.wrong_answers += [(9, b"\x02")] * 3
    reported = [] if reported_index is None else [Divergence(reported_index, (3,), True)]
    monkeypatch.setattr(group, "INITIAL_TRIGGER_BACKOFF", 0.0)
    monkeypatch.setattr(nodes, "_divergences", lambda: reported)
    monkeypatch.setattr(nodes, "_trigger_state_comparison", trigger := Mock())
    assert nodes.wait_until_equal() == EQUAL
    assert trigger.call_count == requests
