"""A node reports its metrics through Ray: what has changed, with what Prometheus needs."""

import logging
from pathlib import Path

import pytest

from rayraft.errors import StorageError
from rayraft.ray.process import metrics
from rayraft.ray.process.metrics import FOLLOWER_LAG_METRIC, GAUGES
from rayraft.replica.histograms import BUCKET_BOUNDS_SECONDS
from tests.ray.process.support import Heard, heard, reporter
from tests.replica.support import Caller, Group

__all__ = ["heard"]  # fixtures


def test_node_exports_its_gauges_counters_and_histograms(heard: Heard, tmp_path: Path) -> None:
    group = Group()
    leader = group.elect()
    caller = Caller(group, leader)
    found = reporter(leader, tmp_path)
    for number in range(10):
        group.until(caller.submit(leader, "put", "key", number).copy)
        if number % 5 == 4:
            found.report()
    assert {name for name, _ in heard.values} >= {*GAUGES}
    assert (
        heard.key_set("rayraft_has_leader"),
        heard.key_set("rayraft_is_leader"),
        heard.key_set("rayraft_members"),
    ) == (1, 1, 3)
    assert heard.key_set("rayraft_applied") == heard.key_set("rayraft_committed") == leader.raft.log.applied
    assert heard.key_set("rayraft_commands") == leader.counters.requests >= 10
    assert heard.key_set(FOLLOWER_LAG_METRIC, peer=str(group.followers()[0].raft.id)) == 0
    assert heard.key_set("rayraft_method_calls", method="put") == 10
    assert heard.key_set("rayraft_method_longest_seconds", method="put") > 0
    assert heard.key_set("rayraft_memory_bytes") > 1 << 20
    counts = [
        heard.key_set("rayraft_commit_seconds_bucket", le=str(bound)) for bound in (*BUCKET_BOUNDS_SECONDS, "+Inf")
    ]
    assert counts == sorted(counts)
    assert counts[-1] == leader.counters.requests, "each bucket has what is in the smaller ones"


def test_unchanged_counters_are_not_exported_again(heard: Heard, tmp_path: Path) -> None:
    found = reporter(Group().elect(), tmp_path)
    found.report()
    before = heard.calls
    found.report()
    assert heard.calls - before == len(GAUGES) + 2  # and the lag of two followers


def test_metrics_export_continues_after_transient_disk_errors(
    heard: Heard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = reporter(Group()[1], tmp_path)
    monkeypatch.setattr(metrics, "EXPORT_INTERVAL_SECONDS", 0.0)
    errors = [StorageError("the node's thread was busy"), OSError(5, "Input/output error")]

    def report() -> None:
        if errors:
            raise errors.pop()
        found._loop.stopped.set()

    monkeypatch.setattr(found, "report", report)
    found._run()
    assert not errors


def test_unexpected_metrics_error_stops_the_export_with_a_warning(
    heard: Heard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Ray may change them: they are not a stable interface."""
    found = reporter(Group()[1], tmp_path)
    monkeypatch.setattr(metrics, "EXPORT_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(found, "report", lambda: 1 / 0)
    with caplog.at_level(logging.WARNING):
        found._run()
    assert "node 1 of 'kv' stopped reporting metrics: division by zero" in caplog.text
