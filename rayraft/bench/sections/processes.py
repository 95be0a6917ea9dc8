"""The `processes` section: the same load from a growing number of client processes across all machines."""

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import batched
from operator import methodcaller
from typing import Any, Final

import ray

from rayraft.bench.load.barrier import TimedRun, in_event_loop, run_actors
from rayraft.bench.load.baselines import start_baseline_actor
from rayraft.bench.load.bottleneck import check_cpu, warn
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.run import prepare_load, run_load
from rayraft.bench.load.verifier import HISTORY_SAMPLE_INTERVAL, Verification, WriteVerifier
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency, count_metric, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.session import node_reports
from rayraft.client.config import ClientConfig
from rayraft.connecting import connect
from rayraft.lab.stats import clock
from rayraft.links.descriptors import raise_open_files_limit
from rayraft.ray.typed_handles import Handle
from rayraft.util.text import counted

MAX_CONCURRENT_CLIENTS: Final = 2_000
CONNECTING_AT_ONCE: Final = 50  # each needs several Ray calls, and thousands of those can outlast a call's timeout
UNPOOLED: Final = ClientConfig(max_open_calls=1)  # a handle with its own limits has its own client


@dataclass(frozen=True, slots=True)
class ClientProcessResult:
    """The results of one client process. Times are seconds since the common start of all processes."""

    began: float
    ended: float
    latencies: Histogram
    verification: Verification
    cpu_seconds: float = 0.0
    errors: int = 0

    @property
    def rate(self) -> float:
        return len(self.latencies) / (self.ended - self.began)


class Clients:
    """The clients in one process. Each writes one key in a closed loop."""

    def __init__(self, group: str, verifier: WriteVerifier) -> None:
        raise_open_files_limit()  # each client has a link to every node
        self._group, self.verifier = group, verifier
        self._handles: dict[int, Handle] = {}

    def connect(self, keys: Sequence[int]) -> None:
        """Add one client per key."""
        handles = {key: connect(self._group, config=UNPOOLED) for key in keys}
        self._write(handles, 0.0)  # the first call opens the session and the links
        self._handles |= handles

    def run(self, seconds: float) -> tuple[Histogram, float]:
        """Run every client for ``seconds``, and for at least one put. Return the latencies and the elapsed time."""
        return self._write(self._handles, seconds)

    def _write(self, handles: Mapping[int, Handle], seconds: float) -> tuple[Histogram, float]:
        run, latencies = TimedRun(seconds), Histogram()

        async def write(key: int, handle: Handle) -> None:
            while True:
                version, value = self.verifier.next_value(key)
                begin = clock()
                await handle.put.remote(key_name(key), value)
                latencies.add(clock() - begin)
                self.verifier.record_write(key, version, begin)
                if run.is_over():
                    return

        return latencies, run.run_threads([in_event_loop(write(key, handle) for key, handle in handles.items())])


class LoadGeneratorActor:
    """An actor that serves as one client process. It writes its own keys and reads them back."""

    def __init__(self, group: str) -> None:
        self._handle = connect(group)

    def host(self) -> str:
        return str(ray.get_runtime_context().get_node_id())

    def prepare(self, load: Load, value_size: int) -> None:
        """Make the first calls, which find the leader and open the session, and build the puts."""
        run_load(self._handle, replace(load, operations=load.width), WriteVerifier(16, load.seed))
        self._verifier = WriteVerifier(value_size, load.seed, HISTORY_SAMPLE_INTERVAL)
        self._run_load = prepare_load(self._handle, load, self._verifier)

    def run(self) -> tuple[Histogram, float, float, int]:
        """Return the latencies, the elapsed time, the CPU time and the number of failed puts."""
        result = self._run_load()
        return result.latencies(), result.seconds, result.cpu_seconds, result.recorder.errors.total()

    def prepare_clients(self, value_size: int, seed: int) -> None:
        self._verifier = WriteVerifier(value_size, seed, HISTORY_SAMPLE_INTERVAL)
        self._clients = Clients(self._handle.name, self._verifier)

    def connect_clients(self, keys: Sequence[int]) -> int:
        self._clients.connect(keys)
        return len(keys)

    def run_clients(self, seconds: float) -> tuple[Histogram, float, float, int]:
        used = time.process_time()
        return *self._clients.run(seconds), time.process_time() - used, 0  # a failed put raises

    def verify(self) -> Verification:
        return self._verifier.verify(self._handle)


def processes(plan: Plan, stage: ProgressDisplay) -> Results:
    """Puts from many client processes, and from 2,000 clients."""
    max_processes, crowds = max(plan.processes), []
    records = plan.records_for(16 * max_processes)
    with plan.preloaded_group(stage, records) as target, ExitStack() as stack:
        group = target.handle.name
        loaders = [stack.enter_context(start_baseline_actor(LoadGeneratorActor, group)) for _ in range(max_processes)]
        with stage.phase(f"Starting {counted(max_processes, 'client process')}", max_processes):
            hosts: list[str] = ray.get([loader.host.remote() for loader in loaders])
        for count in plan.processes:
            each = max(1, plan.outstanding // count)
            plan.adjust("outstanding", each * count, "the calls are divided evenly among the client processes")
            load = target.put_only_load(ClientStyle.PIPELINED, each, seconds=plan.seconds, among=count)
            with stage.phase(counted(count, "client process")):
                if plan.warmup:
                    _run_load_in_processes(loaders[:count], replace(load, seconds=plan.warmup), plan.put_value_bytes)
                parts = _run_load_in_processes(loaders[:count], load, plan.put_value_bytes)
            crowds.append(CombinedResult.from_process_results(parts, len(set(hosts[:count])), each))
        count = min(MAX_CONCURRENT_CLIENTS, plan.outstanding)
        parts = _run_clients(plan, stage, loaders[:count], range(records, records + count))
        links = max(report.callers for report in node_reports(target.handle))
        crowd = CombinedResult.from_process_results(parts, len(set(hosts[:count])), 1)
    return process_results(plan.put_value_bytes, [*crowds, replace(crowd, clients=count, links=links)])


def prepare_in_processes(loaders: Sequence[Any], load: Load, value_size: int) -> None:
    """Give each `LoadGeneratorActor` its share of the keys."""
    ray.get([one.prepare.remote(replace(load, first=number), value_size) for number, one in enumerate(loaders)])


def _run_load_in_processes(loaders: list[Any], load: Load, value_size: int) -> list[ClientProcessResult]:
    prepare_in_processes(loaders, load, value_size)
    return _run_and_verify(loaders, methodcaller("run"))


def _run_and_verify(loaders: list[Any], work: methodcaller) -> list[ClientProcessResult]:
    """Verify only after every process has finished, so that the reads do not compete with the load."""
    runs, parts = run_actors(loaders, work), []
    for run, verification in zip(runs, ray.get([loader.verify.remote() for loader in loaders]), strict=True):
        latencies, seconds, cpu_seconds, errors = run.result
        parts.append(ClientProcessResult(run.began, run.began + seconds, latencies, verification, cpu_seconds, errors))
    return parts


def _run_clients(plan: Plan, stage: ProgressDisplay, loaders: list[Any], keys: range) -> list[ClientProcessResult]:
    """Measure one client per key, divided evenly among the processes."""
    with stage.phase(f"Connecting {counted(len(keys), 'client')}", len(keys)) as phase:
        ray.get([loader.prepare_clients.remote(plan.put_value_bytes, plan.seed) for loader in loaders])
        shares = [(loader, keys[number :: len(loaders)]) for number, loader in enumerate(loaders)]
        connected = 0
        pending = [
            loader.connect_clients.remote(some)
            for loader, own in shares
            for some in batched(own, CONNECTING_AT_ONCE, strict=False)
        ]
        while pending:
            [finished], pending = ray.wait(pending)
            connected += ray.get(finished)
            phase.advance(connected, operations=0)
    with stage.phase(counted(len(keys), "client")):
        return _run_and_verify(loaders, methodcaller("run_clients", plan.seconds))


@dataclass(frozen=True, slots=True)
class CombinedResult:
    """The combined results of several client processes."""

    processes: int
    machines: int
    outstanding: int  # calls in flight per client
    rate: float  # total throughput, from the first start to the last finish
    slowest: float  # throughput of the slowest process
    latency: Latency
    lost: int  # acknowledged writes that were lost, corrupted or not visible to a read
    clients: int = 0  # total across processes; 0 means one per process
    links: int = 0  # highest count on any node; set only with ``clients``

    @classmethod
    def from_process_results(
        cls, parts: Sequence[ClientProcessResult], machines: int, outstanding: int
    ) -> CombinedResult:
        for part in parts:
            check_cpu(part.cpu_seconds, part.ended - part.began, counted(len(parts), "client process"))
        if errors := sum(part.errors for part in parts):
            load = counted(len(parts), "client process")
            warn(f"errors of {load}", f"{counted(errors, 'put')} failed with {load}. The figures leave them out.")
        latency = Latency.of(Histogram.merged(part.latencies for part in parts))
        span = max(part.ended for part in parts) - min(part.began for part in parts)
        verifications = [part.verification for part in parts]
        lost = sum(each.lost + each.damaged or not each.intact for each in verifications)
        slowest = min(part.rate for part in parts)
        return cls(len(parts), machines, outstanding, latency.count / span, slowest, latency, lost)


def process_results(value_size: int, crowds: Sequence[CombinedResult]) -> Results:
    rows, lost = [], sum(crowd.lost for crowd in crowds)
    for crowd in crowds:
        name = f"clients_{crowd.clients}" if crowd.clients else f"{crowd.processes}"
        label = f"{crowd.processes} with {counted(crowd.clients, 'client')}" if crowd.clients else name
        rates = {"total": rate_metric(f"{name}.rate", crowd.rate), "slowest": rate_metric("", crowd.slowest)}
        cells = {"in flight": count_metric(crowd.outstanding), **rates, **crowd.latency.table_cells(name)}
        rows.append(Row(f"{label} ({counted(crowd.machines, 'machine')})", cells))
    notes = (
        "in flight: puts per client; total, slowest: ops/s of all processes and of the slowest one",
        *(
            f"links to one node with {counted(each.clients, 'client')}: {each.links:,}"
            for each in crowds
            if each.clients
        ),
        f"acknowledged writes lost: {lost}",
    )
    title = f"Puts from multiple client processes, {value_size}-byte values"
    details = {"value_size": value_size, "rows": crowds}
    return Results(title, rows, notes, "processes", details=details, intact=not lost)
