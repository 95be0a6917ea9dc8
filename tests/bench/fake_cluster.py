"""Fake groups, peers and load generators, with which the comparison sections run without Ray."""

import os
import sys
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.bench.load.definition import LatencyRecorder, Load, LoadResult
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.verifier import Verification
from rayraft.bench.load.ycsb import Operation
from rayraft.bench.peers.activity import Activity
from rayraft.bench.peers.stores import PeerStore
from rayraft.bench.peers.systems import PeerSystem
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.size_summary import SizeSummary

SAMPLES = 1_000_000  # enough for every percentile, and for every preload
READ_LATENCY = Latency.from_samples([0.001] * 100)
HOSTS = ("m2", "m3", "m4", os.uname().nodename)


class FakeCluster:
    """Answers each load at once, a little more slowly than the previous one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.loads: list[tuple[Any, ...]] = []  # the system and the arguments of each load
        self._ticks = count(1)
        handle, verifier = Mock(), Mock(verify=lambda *_: Verification(), next_value=lambda _: (1, b""))
        handle.name, handle.cluster.leader = "group", lambda: len(HOSTS)
        handle.cluster.leader_report = lambda: (Mock(), self._replica())
        nodes = [Mock(host=host, node_id=at, pid=at, replica=self._replica()) for at, host in enumerate(HOSTS, 1)]
        callers = Mock(run=lambda seconds, reads=False: self._run("callers", seconds, reads))
        callers.cpu_seconds, callers.is_intact = lambda: 1.0, lambda: True
        callers.first, callers.for_store = lambda: callers, lambda *_: callers
        callers.set_read_mode = lambda mode: self.loads.append(("read mode", mode))
        store = PeerStore(Mock(), "a store", self._cpu_seconds)
        reader = Mock(run=lambda *load: (self._latencies("reader", *load), Counter()), verify=Verification)
        placed = [*nodes]

        def preloaded_group(plan: Plan, stage: Any, records: int = 0, placement: Any = HOSTS) -> Any:
            placed[:] = [node for node in nodes if node.host in placement]
            return nullcontext(GroupUnderTest(handle, verifier, records or plan.record_count, plan.seed, stage))

        monkeypatch.setattr(Plan, "preloaded_group", preloaded_group)
        monkeypatch.setattr(Plan, "start_group", lambda *_: nullcontext(handle))
        fakes = {
            "ray": Mock(is_initialized=lambda: False, get_actor=lambda *_: SimpleNamespace(__ray_call__=Mock())),
            "connect": Mock(),
            "WRITER_MARGIN_SECONDS": 0,
            "alive_machines": lambda _: [SimpleNamespace(host=host, name=host, address=host) for host in HOSTS],
            "node_reports": lambda _: placed,
            "machine_count": lambda _: 1,
            "round_trip_to": lambda _: 0.005,
            "_put_latency": lambda _: 0.01,
            "call_on_node_host": lambda _node, _function, *pid: pid and self._cpu_seconds(),
            "run_load": self._run_load,
            "start_callers": lambda *_: nullcontext(callers),
            "measure_one_caller": lambda plan, *_: SizeSummary(
                plan.nodes, 1, 0.002, 0.004, SAMPLES, "m2", "m2", False, 0.001, 0.0005, read=READ_LATENCY
            ),
            "add_peak": lambda *given: (replace(given[-1], peak=5e4, is_lower_bound=False, limit="unknown"), True),
            "Caller": lambda *_: reader,
            "in_cluster": lambda _: self._peer("in the cluster"),
            "start_etcd": Mock(return_value=nullcontext(self._peer("etcd"))),
            "start_pysyncobj": lambda *_: nullcontext(self._peer("PySyncObj")),
            "start_valkey": lambda *_: nullcontext(store),
            "start_plain_actor": lambda *_: nullcontext(store),
            "start_gateway": lambda *_: nullcontext(self._peer("gateway")),
            "start_ray_client": lambda *_: nullcontext(self._peer("Ray Client")),
        }
        for module in {one for name, one in [*sys.modules.items()] if name.startswith("rayraft.bench.")}:
            for name in fakes.keys() & vars(module).keys():
                monkeypatch.setattr(module, name, fakes[name])

    def _latencies(self, *load: Any) -> Histogram:
        self.loads.append(load)
        latencies = Histogram()
        latencies.add_repeated(len(self.loads) / 1000, SAMPLES)
        return latencies

    def _run(self, *load: Any) -> CallStats:
        latency = Latency.of(self._latencies(*load))
        return CallStats(1 / latency.max, latency, {"failed": 0}, per_second=(len(self.loads),))

    def _run_load(self, _handle: Any, load: Load, *_: Any, writer_handles: Any = ()) -> LoadResult:
        latencies = self._latencies("rayraft", load, len(writer_handles))
        return LoadResult(load, 0.0, len(self.loads), LatencyRecorder({Operation.UPDATE: latencies}))

    def _peer(self, name: str) -> PeerSystem:
        activity = {"member": Activity(1, 1, 1, 1)}
        return PeerSystem(name, "1.0", [name], lambda *load: self._run(name, *load), self._cpu_seconds, activity.copy)

    def _cpu_seconds(self) -> float:
        return next(self._ticks) ** 2

    def _replica(self) -> SimpleNamespace:
        tick = next(self._ticks)
        return SimpleNamespace(term=1, counters=SimpleNamespace(requests=2 * tick, syncs=tick, snapshots=1))
