"""The table of the `locality` section."""

import json

import pytest

from rayraft.bench.peers.systems import Systems
from rayraft.bench.sections.locality import locality_results
from tests.bench.support import metrics, rounds_of

BEFORE = rounds_of(0.011)[0].latency


def test_rayraft_is_compared_with_etcd_before_and_after_its_leader_moves() -> None:
    latencies = {"rayraft": 0.006, "etcd": 0.012, "etcd_moved": 0.008}
    rounds = {(load, system): rounds_of(each) for load in ("puts", "reads") for system, each in latencies.items()}
    results = locality_results(256, 0.005, BEFORE, 8.0, rounds, Systems())
    values = metrics(results)
    assert values["puts.over_etcd.p50"] == values["reads.over_etcd.p50"] == pytest.approx(0.5)
    assert values["puts.over_etcd_moved.p99"] == pytest.approx(0.75)
    assert (values["puts.before.p50"], values["moved_after"]) == pytest.approx((0.011, 8.0))
    json.dumps(results.as_json())


def test_report_notes_that_the_leader_did_not_move_and_that_etcd_was_not_measured() -> None:
    results = locality_results(
        256, 0.0, BEFORE, None, {("puts", "rayraft"): rounds_of(0.001)}, Systems([], {"etcd": "missing"})
    )
    assert "did not move" in results.notes[0]
    assert "etcd was not measured: missing" in results.notes
    assert not [name for name in metrics(results) if "etcd" in name or name == "moved_after"]
