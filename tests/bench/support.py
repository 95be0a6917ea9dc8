"""Example results and a fake store, shared by the benchmark tests."""

import asyncio
import io
from collections.abc import Callable, Collection, Generator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from rich.console import Console

from rayraft.bench.harness.table import paired_results
from rayraft.bench.load import baselines
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.open_loop import OfferedLoadResult
from rayraft.bench.load.verifier import Verification
from rayraft.bench.peers.activity import Activity
from rayraft.bench.peers.systems import LoadShape, PeerSystem, Systems
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, Unit, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.archive.restore import RestoreTimes
from rayraft.bench.sections.archive.section import HistoryCost, RoundSamples, WriteCost, archive_results
from rayraft.bench.sections.breakdown import SpanBreakdown, breakdown_results
from rayraft.bench.sections.coordination import coordination_results
from rayraft.bench.sections.curve import Curve, curve_results
from rayraft.bench.sections.disk.table import DiskColumn, disk_results
from rayraft.bench.sections.failures import FailoverTimes, RecoverySample, recovery_results, snapshot_results
from rayraft.bench.sections.flows import workflow_rows
from rayraft.bench.sections.gateway import gateway_results
from rayraft.bench.sections.imports import import_results
from rayraft.bench.sections.latency import ReadModeResult, open_loop_results, read_mode_results, sequential_results
from rayraft.bench.sections.memory import ResourceUsageSample, memory_results
from rayraft.bench.sections.peer_comparison import peer_results, scenarios
from rayraft.bench.sections.processes import CombinedResult, process_results
from rayraft.bench.sections.programs.growth import growth_results
from rayraft.bench.sections.programs.large_calls import large_call_results
from rayraft.bench.sections.sharding import ScalingPoint, resharding_results, scaling_results
from rayraft.bench.sections.steady_state import SteadyRun, steady_results
from rayraft.bench.sections.throughput import ThroughputResult, group_size_results
from rayraft.bench.sections.tls import tls_results
from rayraft.bench.sections.workflow_scaling import scaling_rows
from rayraft.bench.sections.workflows import workflow_results
from rayraft.bench.sections.workloads import workload_results
from rayraft.client.trace import STEPS
from rayraft.machine.wire.spans import FOLLOWER_SPANS

GAPS = FailoverTimes([0.1, 0.3, 0.2], [1.0, 2.0, 3.0], 500)
FAILOVER = GAPS.results(Verification(keys=10))


def hide_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sections then measure rayraft alone. Comparing with etcd first compiles its client, which takes a minute."""
    monkeypatch.setattr("rayraft.bench.peers.etcd_binary.shutil", SimpleNamespace(which=lambda _: None))


def named(results: Results) -> dict[str, float]:
    return {figure.name: figure.value for figure in results.figures()}


def text(shown: object) -> str:
    console = Console(file=io.StringIO(), width=120)
    console.print(shown)
    printed = console.file
    assert isinstance(printed, io.StringIO)
    return printed.getvalue()


def example_archive_results(speed: float = 1.0, size: int = 10**9) -> Results:
    archived = RoundSamples([0.001 / speed], [9e4 * speed], [9.5e4], [constant(0.001 / speed)])
    plain = RoundSamples([0.001], [1e5], [1e5], [constant(0.001)])
    cost = WriteCost(archived, plain, Latency.from_samples([0.01] * 100), 1.1 / speed, 1.7 / speed)
    history = HistoryCost(10**6, (2.0, 2.0), (25 if speed >= 1 else 26, 25))
    return archive_results("a store", cost, RestoreTimes(size, 12 / speed, (9.0, 11.0), 2.0), history, True)


def quiet_stage() -> ProgressDisplay:
    return ProgressDisplay(Console(file=io.StringIO(), width=120))


def column_of(name: str, *, has_targets: bool = True, is_filled: bool = True, **values: float) -> DiskColumn:
    return DiskColumn(name, name, quiet_stage(), has_targets, values=values, is_filled=is_filled)


def example_disk_results(speed: float = 1.0) -> Results:
    ours = column_of("2gb", fill=30_000 * speed, fill_of_memory=1.2, snapshot=1.0, equal=1.0, replace_put=0.1)
    larger = column_of("10gb", fill=25_000 * speed, fill_of_memory=0.9, snapshot=1.5, equal=2.5)
    return disk_results([ours, larger, column_of("memory", has_targets=False, snapshot=100.0)])


def example_gateway_results(speed: float = 1.0, missing: Collection[str] = ()) -> Results:
    p50s = {
        "sequential": {"in the cluster": 0.001, "gateway": 0.002 / speed, "Ray Client": 0.02, "etcd": 0.0016},
        "batched": {"in the cluster": 0.04, "gateway": 0.05 / speed},
    }
    rounds = {
        (scenario, system): [CallStats.from_latencies([p50] * 100, 100 * p50, {})]
        for scenario, systems in p50s.items()
        for system, p50 in systems.items()
        if system not in missing
    }
    return gateway_results(Plan(), rounds, Systems(left_out=dict.fromkeys(missing, "install it")))


def peer_shapes(plan: Plan) -> dict[str, Mapping[str, LoadShape]]:
    return {scenario.key: scenario.shapes for scenario in scenarios(plan)}


def rounds_of(*latencies: float, samples: int = 2000, errors: int = 0) -> list[CallStats]:
    return [CallStats.from_latencies([each] * samples, each, {"failed": errors}) for each in latencies]


def metrics(results: Results) -> dict[str, float]:
    return {metric.name: metric.value for metric in results.figures()}


SURROUNDINGS = {
    "command": "rayraft bench --only all", "commit": "abc", "rayraft": "1", "ray": "2", "rocksdict": "3", "python": "3",
    "cores": 2, "processor": "one <of> them", "memory_bytes": 1 << 30, "system": "Linux", "load_average": 0.1,
    "niceness": -5, "RAY_worker_niceness": "15",
}  # fmt: skip


def constant(seconds: float) -> Latency:
    return Latency.from_samples([seconds] * 100)


def latency(seconds: float) -> Latency:
    return Latency.from_samples(seconds * (1 + step / 50) for step in range(100))


def throughput(rate: float, size: int = 256) -> ThroughputResult:
    put = {"update": latency(0.01)}
    return ThroughputResult(
        "put", "batched", 8, 100, size, 10, 100, 100, 1.0, rate, put, {}, 0, Verification(), rate * 1.25
    )


def kills(*gaps: float, lost: int = 0) -> Results:
    line = [(step / 50, 0.0 if 0 <= step < 5 else 400.0) for step in range(-25, 100)]
    events = [(0.0, "leader killed"), (0.1, "node 2 leads")]
    return FailoverTimes([*gaps], [2.0] * len(gaps), 500, line, events).results(Verification(lost=lost))


def plain(name: str, value: float, unit: Unit = Unit.SECONDS) -> Results:
    return Results(name, [Row("a row", {"p50": Metric(name, value, unit, False)})])


def everything(speed: float) -> dict[str, Results]:
    steps = [
        OfferedLoadResult(load, min(load, 70_000), latency(0.005 * (1 + load / 30_000)), 0, {})
        for load in (1e4, 5e4, 9e4)
    ]
    rounds = {
        (key, system): [CallStats(speed * (30_000 if system == "rayraft" else 10_000), latency(0.02), {})]
        for key, shapes in peer_shapes(Plan()).items()
        for system in shapes
    }
    kinds = [ReadModeResult(name, latency(0.002), 60_000, 300_000 * speed, 0) for name in Plan().read_kinds]
    one, good, versions = latency(0.001), Verification(), {"rayraft": "this", "etcd": "3.4", "PySyncObj": "0.3"}
    systems = [PeerSystem(name, version, [f"{name} --name m0"], Mock()) for name, version in versions.items()]
    cut = {name: factor * 0.0001 / speed for name, factor in (("p50", 1.0), ("p99", 4.0))}
    around = {
        name: SpanBreakdown(
            {step: each * place for place, step in enumerate(STEPS, 1)}, dict.fromkeys(FOLLOWER_SPANS, each)
        )
        for name, each in cut.items()
    }
    locks = coordination_results(
        one, one, latency(0.004), "ZooKeeper 3", one, [0.02] * 2, 0.003, 0.004, 6_000, 7_000, (0.2, 0.3), (0.1, 0.1)
    )
    paired = {system: [{"puts": rate_metric("put.rate", 2000 * speed)}] for system in ("rayraft", "etcd")}
    grown = [ScalingPoint(count, count // 3, speed * 5e3 * count, 1e4 * count, one, good) for count in (3, 12)]
    return {
        "sequential": sequential_results(256, [latency(0.0012 / speed), *[one] * 5]),
        "breakdown": breakdown_results(256, 64, {"sequential": around, "busy": around}, one, latency(0.003)),
        **dict.fromkeys(
            ("workers", "handles", "slow-disk", "queue", "durable"), paired_results("Paired", paired, [], True)
        ),
        "large-calls": large_call_results(Plan(), {name: [0.1, 0.2] for name in ("push", "disk", "pull", "actor")}, 0),
        "steady-state": steady_results(
            Plan(),
            {name: SteadyRun(rounds_of(0.002 / speed)[0], Activity(0, 3), True) for name in ("KeyValue", "etcd")},
            {},
        ),
        "growth": growth_results(1000, 1.0, [0.001, 0.2], 0),
        "links": plain("links.one.p50", 0.002 / speed),
        "batched": throughput(90_000 * speed).results(),
        "pipelined": throughput(60_000 * speed).results(),
        "threads": throughput(9_000 * speed).results(),
        "coroutines": throughput(9_500 * speed).results(),
        "open-loop": open_loop_results(256, 70_000, one, steps, good),
        "curve": curve_results(256, 2.0, [Curve(name, 3, steps) for name in ("rayraft", "etcd")], Systems()),
        "processes": process_results(
            256, [CombinedResult(count, 1, 100, 1e4 * count, 9e3, one, 0) for count in (1, 4)]
        ),
        "value-size": Results(
            "Sizes",
            [Row("1 MiB", throughput(300.0).batched_put_table_cells("1048576"))],
            [baselines.REPLICATED_WRITE_FOOTNOTE],
        ),
        "group-size": group_size_results({3: throughput(90_000), 5: throughput(60_000)}),
        "sharding": scaling_results(256, grown),
        "reshard": resharding_results(4, 1_000_000, 30.0, (3e3, 2e3), (one, one), 0, good),
        "idle": plain("cores", 0.03 / speed),
        "reads": read_mode_results(256, 100, latency(0.002), 60_000, 400_000, kinds),
        "ycsb": workload_results({name: replace(throughput(speed * 5e4), workload=name) for name in ("A", "D", "put")}),
        "write-amplification": plain("batched.amplification", 1.1, Unit.BYTES),
        "snapshots": snapshot_results(1000, 256, [1.0], [(0.03, 0.02)], 5e4, True),
        "recovery": recovery_results(256, 100, [RecoverySample(1000, 2.0, 0.1), RecoverySample(401_000, 3.0, 1.1)]),
        "failover": kills(0.1, 0.1),
        "memory": memory_results(
            256, 10, [ResourceUsageSample(step * 100, {1: 1 << 27, 2: 1 << 27}, 1 << 20, 10) for step in range(3)]
        ),
        "peers": peer_results(256, scenarios(Plan()), rounds, Systems(systems, {"Other": "is absent"})),
        "gateway": example_gateway_results(speed),
        "imports": import_results({"ray": [0.5, 1.0], "import": [0.05, 0.1], "help": [0.35, 0.7]}),
        "network": plain("1.p50", 0.01),
        "locality": plain("puts.rayraft.p50", 0.005),
        "coordination": replace(
            locks, rows=[*locks.rows, *workflow_rows([constant(0.001)], [constant(0.001)], [0.05] * 2, 0.5, [1.5] * 2)]
        ),
        "workflows": workflow_results(
            500,
            {"rayraft": [constant(0.001)], "DBOS": [constant(0.002)]},
            {"rayraft": [400], "DBOS": [100]},
            "DBOS 3",
            bulk_rates={"rayraft": [800], "DBOS": [200]},
            scaling=scaling_rows(100, [(0.1, 1.2, 0.3)], 1000, [(0.5, 0), (5.0, 0)], "rayraft"),
        ),
        "archive": example_archive_results(speed),
        "disk": example_disk_results(speed),
        "tls": tls_results(256, {"plain": [one], "tls": [latency(0.0011)]}, {"plain": [9e4], "tls": [8e4 * speed]}),
    }


@dataclass
class Answer:
    future: Future[Any]

    def result(self) -> Any:
        return self.future.result()

    def done(self) -> bool:
        return self.future.done()

    def __await__(self) -> Generator[Any, None, Any]:
        return asyncio.wrap_future(self.future).__await__()


@dataclass
class Call:
    """A method of the handle. Calling it waits for the result; ``remote`` returns one to wait for."""

    function: Callable[..., Any]
    pool: ThreadPoolExecutor

    def remote(self, *args: Any) -> Answer:
        return Answer(self.pool.submit(self.function, *args))

    def __call__(self, *args: Any) -> Any:
        return self.remote(*args).result()


@dataclass
class Batch:
    store: Store
    puts: list[tuple[str, bytes]] = field(default_factory=list)

    def __enter__(self) -> Batch:
        return self

    def __exit__(self, *_: object) -> None:
        for key, value in self.puts:
            self.store.write(key, value)

    def put(self, key: str, value: bytes) -> None:
        self.puts.append((key, value))

    @property
    def results(self) -> list[None]:
        return [None for _ in self.puts]


class Store:
    """A handle on a dictionary, with the methods of `rayraft.KeyValue` that the load uses."""

    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}
        self.pool = ThreadPoolExecutor(1)  # a single thread: calls take effect in the order in which they were made
        self.get = Call(self.read, self.pool)
        self.put = Call(self.write, self.pool)
        self.scan_range = Call(
            lambda start, end, limit: sorted(item for item in self.data.items() if item[0] >= start)[:limit], self.pool
        )
        self.get_many = Call(lambda keys: {key: self.data[key] for key in keys if key in self.data}, self.pool)
        self.commands: list[list[str]] = []  # of many puts: their keys
        self.put_many = Call(self.write_all, self.pool)

    def read(self, key: str) -> bytes | None:
        return self.data.get(key)

    def write(self, key: str, value: bytes) -> None:
        self.data[key] = value

    def write_all(self, items: dict[str, bytes]) -> None:
        self.commands.append(list(items))
        for key, value in items.items():
            self.write(key, value)

    def batch(self) -> Batch:
        return Batch(self)
