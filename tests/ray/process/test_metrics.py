"""A node reports its metrics through Ray: what has changed, with what Prometheus needs."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import StorageError
from rayraft.ray.process import metrics
from rayraft.ray.process.metrics import FOLLOWER_LAG_METRIC, GAUGES, Metrics
from rayraft.ray.process.runtime import RayRuntime
from rayraft.replica import Replica
from rayraft.replica.durations import BUCKET_BOUNDS_SECONDS
from tests.replica.support import Caller, Group

Tags = tuple[tuple[str, str], ...]


class Heard:
    """Stands for Ray's metrics: what was set, and what counters have by now."""

    def __init__(self) -> None:
        self.values: Counter[tuple[str, Tags]] = Counter()
        self.calls = 0

    def make(self, name: str, text: str, keys: tuple[str, ...]) -> Any:
        def at(tags: dict[str, str]) -> tuple[str, Tags]:
            assert set(tags) == set(keys)
            assert text
            self.calls += 1
            return name, tuple(tags.items())

        def set_to(value: float, tags: dict[str, str]) -> None:
            self.values[at(tags)] = value  # type: ignore[assignment]

        def inc(value: float, tags: dict[str, str]) -> None:
            assert value > 0, "Ray refuses it"
            self.values[at(tags)] += value  # type: ignore[assignment]

        return SimpleNamespace(set=set_to, inc=inc)

    def key_set(self, name: str, **more: str) -> float:
        return self.values[name, (("group", "kv"), ("node", "1"), *more.items())]


@pytest.fixture
def heard(monkeypatch: pytest.MonkeyPatch) -> Heard:
    found = Heard()
    monkeypatch.setattr(RayRuntime, "gauge", staticmethod(found.make))
    monkeypatch.setattr(RayRuntime, "counter", staticmethod(found.make))
    return found


def reporter(replica: Replica, directory: Path) -> Metrics:
    stopped = threading.Event()
    loop = SimpleNamespace(
        run=lambda read: read(replica),
        link_count=2,
        timing=replica.latencies,
        leader_changes=1,
        stopped=stopped,
        wait=stopped.wait,
    )
    spec = SimpleNamespace(group="kv", node_id=1, directory=str(directory))
    return Metrics(spec, loop, RayRuntime())  # type: ignore[arg-type]


def test_a_node_reports_what_it_has_done(heard: Heard, tmp_path: Path) -> None:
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
    assert heard.key_set("rayraft_memory_bytes") > 1 << 20
    counts = [
        heard.key_set("rayraft_commit_seconds_bucket", le=str(bound)) for bound in (*BUCKET_BOUNDS_SECONDS, "+Inf")
    ]
    assert counts == sorted(counts)
    assert counts[-1] == leader.counters.requests, "each bucket has what is in the smaller ones"


def test_nothing_new_is_no_call_of_a_counter(heard: Heard, tmp_path: Path) -> None:
    found = reporter(Group().elect(), tmp_path)
    found.report()
    before = heard.calls
    found.report()
    assert heard.calls - before == len(GAUGES) + 2  # and the lag of two followers


def test_a_disk_that_hangs_for_a_while_is_not_the_end_of_the_metrics(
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


def test_a_node_without_metrics_goes_on(
    heard: Heard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Ray may change them: they are not a stable interface."""
    found = reporter(Group()[1], tmp_path)
    monkeypatch.setattr(metrics, "EXPORT_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(found, "report", lambda: 1 / 0)
    with caplog.at_level(logging.WARNING):
        found._run()
    assert "node 1 of 'kv' stopped reporting metrics: division by zero" in caplog.text
