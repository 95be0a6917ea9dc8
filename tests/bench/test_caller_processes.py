"""The comparison with etcd in which every caller has its own process."""

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft import KeyValue
from rayraft.bench.load.caller_processes import Caller, CallerProcesses, start_callers
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.peers import systems
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.peers.stores import PeerStore, start_plain_actor, start_valkey
from rayraft.bench.plan import Plan
from rayraft.bench.report.html_report import comparison_results
from rayraft.bench.report.report import Report
from rayraft.errors import Overloaded
from tests.bench.support import everything, peer_shapes, text


def test_both_systems_get_32_callers_unless_the_load_is_turned_off() -> None:
    shapes = peer_shapes(Plan())["processes"]
    assert {system: str(shape) for system, shape in shapes.items()} == {"rayraft": "32 x 1", "etcd": "32 x 1"}
    assert "processes" not in peer_shapes(Plan.from_options(caller_processes=0))


@pytest.mark.parametrize(("scenario", "flags"), [("processes", ["-connections=32"]), ("threads", [])])
def test_etcd_gets_a_connection_per_caller_and_a_workers_niceness_only_beside_caller_processes(
    monkeypatch: pytest.MonkeyPatch, scenario: str, flags: list[str]
) -> None:
    printed = '{"seconds": 1, "errors": 0, "histogram": {}, "total": 0, "max": 0, "completions": [], "late": 0}'
    run = Mock(return_value=subprocess.CompletedProcess([], 0, printed))
    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.setattr(systems, "build_etcd_client", lambda: "etcd_load")
    monkeypatch.setattr(systems, "etcd_leader", lambda *_: "leader")
    monkeypatch.setenv("RAY_worker_niceness", "7")
    systems.run_etcd_load([], [], peer_shapes(Plan())[scenario]["etcd"], 256, 64, 1)
    assert [word for word in run.call_args.args[0] if word.startswith("-connections")] == flags
    assert (run.call_args.args[0][:3] == ["nice", "-n", "7"]) is bool(flags)


def test_report_tells_separate_processes_from_a_shared_handle() -> None:
    results = everything(1.0)["peers"]
    for label in ("closed loop, separate processes", "coroutines (one handle)", "threads (one handle)"):
        assert label in text(results.table())
    assert "closed loop, threads: etcd" in dict(results.labeled_rows())  # the name in exported files
    figures = Report({}, {}, [{"peers": results}]).figures()
    assert {f"peers.{name}.etcd.rayraft_ratio" for name in ("processes", "callers", "threads")} <= figures.keys()
    assert "put throughput, separate processes" in [row.name for row in comparison_results(figures).rows]


def test_failed_put_counts_as_an_error_and_has_no_latency() -> None:
    handle = Mock(put=Mock(side_effect=Overloaded("the queue is full")))
    latencies, errors = Caller(handle, range(1), 16, 0).run(0)
    assert not latencies
    assert errors == {"Overloaded": 1}


def test_callers_write_their_own_keys_and_detect_a_lost_write(start_group: Callable[..., Any], tmp_path: Path) -> None:
    store = start_group(KeyValue, "callers", nodes=1)
    with start_callers(store, 2, range(16, 18), 32, 0) as callers:
        for _ in range(2):
            stats = callers.run(0)
            assert (stats.latency.count, stats.errors) == (2, {})
        assert [key for key in range(20) if store.get(key_name(key))] == [16, 17]
        assert callers.is_intact()
        store.delete(key_name(17))
        assert not callers.is_intact()

        with start_plain_actor(store.cluster.leader_report()[0].home) as actor:
            check_peer_store(callers, actor)
        try:
            with start_valkey(tmp_path / "valkey", [], 3) as valkey:
                check_peer_store(callers, valkey)
                assert "2 of 3 servers have synced" in valkey.note
        except NotInstalled as why:
            pytest.skip(str(why))
        assert not (tmp_path / "valkey").exists()


def check_peer_store(processes: CallerProcesses, store: PeerStore) -> None:
    callers = processes.for_store("peer", store.client)
    assert (callers.run(0).latency.count, callers.first().run(0, reads=True).latency.count) == (2, 1)
    assert callers.is_intact()
    assert store.leader_cpu_seconds() > 0
    store.client.put(key_name(17), b"")
    assert not callers.is_intact()
