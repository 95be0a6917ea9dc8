"""The `steady-state` section."""

import json
from dataclasses import replace

import pytest

from rayraft.bench.peers.activity import Activity
from rayraft.bench.plan import Plan
from rayraft.bench.sections.steady_state import SteadyRun, steady_results, system_order
from tests.bench.support import metrics, rounds_of


def run(latency: float, per_second: tuple[int, ...], activity: Activity, intact: bool = True) -> SteadyRun:
    return SteadyRun(replace(rounds_of(latency)[0], per_second=per_second), activity, intact)


def test_each_system_goes_first_once_in_three_repeats() -> None:
    orders = [system_order(repeat) for repeat in range(3)]
    assert [order[0] for order in orders] == orders[0] == ["KeyValue", "DiskKeyValue", "etcd"]
    assert all({*order} == {*orders[0]} for order in orders)


def test_references_select_the_systems_beside_the_disk_store() -> None:
    assert [system_order(repeat, ["etcd"]) for repeat in (0, 1)] == [["DiskKeyValue", "etcd"], ["etcd", "DiskKeyValue"]]
    assert system_order(1, []) == ["DiskKeyValue"]


def test_results_show_stalls_lost_writes_and_a_run_without_a_compaction() -> None:
    runs = {
        "etcd": run(0.002, (4, 8), Activity(0, 3, 1, 0)),
        "KeyValue": run(0.001, (9, 0, 9), Activity(2, 5), intact=False),
    }
    results = steady_results(Plan(), runs, {})
    values = metrics(results)
    assert results.columns == ["KeyValue", "etcd", "KeyValue / etcd"]
    assert (values["memory.slowest_second"], values["memory.leader_changes"]) == (0, 2)
    assert values["memory.of_etcd.p999"] == pytest.approx(0.5)
    assert "periodic work of etcd:" in results.notes[-1]
    assert not results.intact
    assert json.loads(json.dumps(results.as_json()))["order"] == ["etcd", "KeyValue"]


def test_uneven_cpu_steal_is_reported() -> None:
    quiet = replace(run(0.001, (9, 9), Activity(0, 5)), steal=0.01)
    assert not steady_results(Plan(), {"KeyValue": quiet, "etcd": quiet}, {}).warnings
    [warning] = steady_results(Plan(), {"KeyValue": quiet, "etcd": replace(quiet, steal=0.06)}, {}).warnings
    assert "KeyValue 1%, etcd 6%" in warning


def test_activity_is_the_largest_increase_on_a_node_that_kept_running() -> None:
    before = {"a": Activity(2, 10), "b": Activity(2, 1), "stopped": Activity(2, 0)}
    after = {"a": Activity(3, 12), "b": Activity(3, 4), "restarted": Activity(4, 9)}
    assert Activity.between(before, after) == Activity(2, 3)
