"""The steps of the `disk` section on a local etcd cluster."""

import base64
import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.request import Request, urlopen

from rayraft.bench.peers.etcd_binary import find_etcd
from rayraft.bench.peers.etcd_client import build_etcd_client
from rayraft.bench.peers.processes import LOOPBACK, PeerProcess
from rayraft.bench.peers.systems import ETCD_QUOTA_BYTES, LoadShape, etcd_commands, run_etcd_load
from rayraft.bench.plan import Plan
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.disk.group import FILL_BATCH_KEYS, FILL_BATCHES_IN_FLIGHT, batch_count, scattered_key
from rayraft.bench.sections.disk.process_memory import MemorySampler
from rayraft.bench.sections.disk.table import DISK_VALUE_BYTES, DiskColumn, allocated_bytes
from rayraft.lab.stats import clock

# etcd keeps all entries since its last snapshot in memory. With its default of 100,000, that is the entire fill.
ETCD_SNAPSHOT_ENTRIES: Final = 1000
ETCD_POLL_SECONDS: Final = 0.02
ETCD_LATENCY_SECONDS: Final = 2.0


class GrowingEtcd:
    """An etcd cluster on this machine. Each ``measure_`` method records its rows in a column."""

    def __init__(self, plan: Plan, size: float, directory: Path, sampler: MemorySampler) -> None:
        self._plan, self._directory, self._sampler = plan, directory, sampler
        self._members = [PeerProcess() for _ in range(plan.nodes)]
        urls = [f"http://{address}" for address in self._members[0].free_addresses(LOOPBACK, 2 * plan.nodes)]
        self._endpoints = urls[plan.nodes :]
        quota = max(ETCD_QUOTA_BYTES, round(4 * size))
        commands = etcd_commands(find_etcd(plan.etcd), directory, urls[: plan.nodes], self._endpoints, quota)
        self._commands = [[*command, "--snapshot-count", str(ETCD_SNAPSHOT_ENTRIES)] for command in commands]
        self._keys = batch_count(size) * FILL_BATCH_KEYS
        self._first_term = 0

    def _start(self, timeout: float) -> float:
        """Start all members, and return the time until the first read."""
        begin = clock()
        for number, (member, command) in enumerate(zip(self._members, self._commands, strict=True)):
            member.start(command, self._directory / f"member-{number}.log")
        self._sampler.watch(member.pid() for member in self._members)
        while clock() < begin + timeout:
            for endpoint in self._endpoints:
                with contextlib.suppress(OSError):
                    self._first_term = int(self._read(endpoint, timeout=0.5)["header"]["raft_term"])
                    return clock() - begin
            time.sleep(ETCD_POLL_SECONDS)
        raise TimeoutError(f"etcd served no read within {timeout:.0f} s")

    def _read(self, endpoint: str, timeout: float) -> Any:
        body = json.dumps({"key": base64.b64encode(scattered_key(0).encode()).decode()}).encode()
        with urlopen(Request(f"{endpoint}/v3/kv/range", body), timeout=timeout) as response:
            return json.load(response)

    def stop(self, *, gracefully: bool) -> None:
        self._sampler.watch(())
        for member in self._members:
            member.send_stop_signal(gracefully=gracefully)
        for member in self._members:
            member.wait_until_stopped()

    def _run(self, shape: LoadShape, seconds: float, *flags: str) -> tuple[Latency, float]:
        calls = run_etcd_load(self._endpoints, [], shape, DISK_VALUE_BYTES, self._keys, seconds, "-scatter", *flags)
        return calls.latency, calls.latency.count / calls.rate

    def measure_empty_start(self, column: DiskColumn) -> None:
        self._start(column.timeout)
        self.stop(gracefully=False)
        column.record("empty_start", self._start(column.timeout))

    def measure_fill(self, column: DiskColumn) -> None:
        """Write all keys within the time limit, and record the rate. Later phases use only the keys written."""
        batch = self._plan.peer_batch
        keys_in_flight = FILL_BATCHES_IN_FLIGHT * FILL_BATCH_KEYS  # as many as rayraft has
        shape = LoadShape(clients=keys_in_flight // batch, puts_per_call=batch)
        for endpoint in self._endpoints:  # a member may still be starting
            with contextlib.suppress(OSError):
                self._read(endpoint, column.timeout)
        latency, seconds = self._run(shape, column.timeout, "-fill")
        written_keys = latency.count
        column.is_filled = written_keys >= self._keys
        self._keys = min(self._keys, written_keys)
        column.record_fill(total=self._keys, added=self._keys, seconds=seconds, sampler=self._sampler)
        if not column.is_filled:
            column.warn(f"the fill reached its time limit after {self._keys:,} keys")

    def measure_latency(self, column: DiskColumn) -> None:
        for key in ("put", "get"):
            shape = LoadShape(1, reads=key == "get")
            seconds = min(ETCD_LATENCY_SECONDS, self._plan.seconds)
            self._run(shape, seconds / 4)  # a warm-up, as rayraft has
            column.record(key, self._run(shape, seconds)[0].p50)

    def measure_usage(self, column: DiskColumn) -> None:
        column.record("memory_final", self._sampler.sample().resident)
        column.record("disk", max(map(allocated_bytes, self._directory.glob("etcd-*"))))
        term = int(self._read(self._endpoints[0], column.timeout)["header"]["raft_term"])
        column.record("elections", term - self._first_term)

    def measure_restart(self, column: DiskColumn) -> None:
        self.stop(gracefully=True)
        column.record("start", self._start(column.timeout))
        column.record_ratio("start_of_empty", column.values["start"], column.values.get("empty_start"))

    def record_totals(self, column: DiskColumn) -> None:
        self._sampler.sample()
        column.record("memory_peak", self._sampler.peak)


@contextlib.contextmanager
def growing_etcd(plan: Plan, size: float) -> Iterator[GrowingEtcd]:
    """Yield a cluster that is not started yet. On exit, kill it and delete its data. Raises NotInstalled."""
    find_etcd(plan.etcd)
    build_etcd_client()
    with plan.disks.directory() as directory, MemorySampler().running() as sampler:
        cluster = GrowingEtcd(plan, size, directory, sampler)
        try:
            yield cluster
        finally:
            cluster.stop(gracefully=False)
