"""The shards of an object share their requests for machines, and take turns in surveying them. Without Ray."""

from collections.abc import Sequence

import pytest

from rayraft.ray.admin import relocation
from rayraft.ray.admin.relocation import DiskFinder
from rayraft.ray.machines import survey_tasks
from rayraft.ray.machines.autoscaler import MachineRequest, SharedMachineRequest
from rayraft.ray.machines.survey_tasks import BackgroundSurvey
from tests.clusters.support import record
from tests.ray.machines.survey_support import M1, NOTHING, Workers


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> Workers:
    monkeypatch.setattr(survey_tasks, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(BackgroundSurvey, "_latest_tasks", {})
    return Workers(monkeypatch)


def test_shards_share_one_pending_disk_scan_on_a_slow_machine(workers: Workers) -> None:
    shards = [BackgroundSurvey() for _ in range(20)]
    assert not any(shard.poll("/data", [M1]).results_by_machine for shard in shards * 3)
    assert (len(workers.tasks), workers.cancelled) == (1, [])
    workers.tasks[0], workers.answers = NOTHING, [NOTHING] * 19
    assert sum(bool(shard.poll("/data", [M1]).results_by_machine) for shard in [*shards, *shards[1:]]) == 20


def test_hung_disk_scan_is_cancelled_and_retried(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey_tasks, "HANG_SECONDS", 0.0)
    workers.answers, survey = [None, NOTHING], BackgroundSurvey()
    assert [bool(survey.poll("/data", [M1]).results_by_machine) for _ in range(3)] == [False, False, True]
    assert workers.cancelled == [0]


def test_search_for_a_moved_disk_waits_for_an_unresponsive_machine_until_a_timeout(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    finder = DiskFinder()
    assert finder.find_moves(record({1: "gone"}), [1], [M1]) == {}
    assert (finder.is_searching(1), finder.is_searching(2)) == (True, False)
    monkeypatch.setattr(relocation, "DISK_SEARCH_TIMEOUT_SECONDS", 0.0)
    assert not finder.is_searching(1)


def test_rescanning_a_slow_machine_does_not_delay_a_rebuild(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relocation, "INITIAL_BACKOFF", 0.0)
    workers.answers, finder = [NOTHING], DiskFinder()
    for _ in range(3):
        finder.find_moves(record({1: "gone"}), [1], [M1])
    assert (len(workers.tasks), finder.is_searching(1)) == (2, False)


def test_shards_share_one_autoscaler_request_per_lost_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []

    def ask(request: MachineRequest, selectors: Sequence[dict[str, str]], _resources: object) -> None:
        request._selectors = list(selectors)
        calls.append(request.count)

    monkeypatch.setattr(MachineRequest, "submit", ask)
    monkeypatch.setattr(MachineRequest, "withdraw", lambda _: calls.append(0))
    request = SharedMachineRequest()
    for shard in ("kv#0", "kv#1"):
        request.update(shard, {"a"}, [{}])
    request.update("kv#0")
    assert calls == [1], "the other shard still needs it"
    request.update("kv#1", {"b"}, [{}])
    assert calls == [1, 1], "the next machine of a rolling replacement"
    request.update("kv#1")
    assert calls == [1, 1, 0]
