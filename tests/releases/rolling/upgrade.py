"""Run groups under load on a release, install this version, and restart their nodes (`tests/ray/test_released.py`).

The arguments are the link from which rayraft is imported, this version's folder, the data directory, whether to run
`Weights`, and the number of shards of a `KeyValue`. This process stays a client of the release.
"""

import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import ray
from weights import Weights

import rayraft

OPTIONS = {"allow_colocated": True, "timeout_s": 120}
MANIFEST_PROTOCOL = 14  # the first whose nodes store the manifest of a sharded object


class WeightsLoad:
    """Compares every answer with that of a plain instance."""

    name = "weights"

    def __init__(self, data):
        settings = rayraft.Settings(digest_entries=10, snapshot_entries=40, snapshot_trailing=5)
        self.handle = rayraft.start(Weights, name=self.name, data_dir=data / self.name, settings=settings, **OPTIONS)
        self.plain, self.steps = Weights(), itertools.count()

    def step(self):
        def push(weights):
            try:
                return weights.push(gradient)
            except ValueError:
                return "rejected"

        gradient = np.full((4, 8), next(self.steps) % 7)
        assert push(self.handle) == push(self.plain)
        assert np.array_equal(self.handle.pull(), self.plain.pull())

    def watch(self):
        reports = self.handle.cluster.status().values()
        replicas = [report.replica for report in reports if getattr(report, "replica", None)]
        assert not any(replica.divergence or replica.snapshot_error for replica in replicas), replicas
        return replicas

    def settle(self):
        """Write until every node has compared its state and saved it."""
        index = self.handle.cluster.leader_report()[1].commit
        while sum(min(replica.checked, replica.snapshot) > index for replica in self.watch()) < 3:
            self.step()

    def check(self):
        self.settle()
        assert len(self.handle.cluster.wait_until_equal(120)) == 3


class CounterLoad:
    """Checks that every increment is applied exactly once."""

    name = "kv"

    def __init__(self, data, shards):
        self.handle = rayraft.start(
            rayraft.KeyValue, name=self.name, data_dir=data / self.name, shards=shards, **OPTIONS
        )
        self.counts = dict.fromkeys("abcd", 0)

    def step(self):
        for key in self.counts:
            self.counts[key] += 1
            assert self.handle.increment(key) == self.counts[key] == self.handle.get(key)

    settle = step

    def watch(self):
        """Do nothing: its answers show every fault."""

    def check(self):
        """The upgraded nodes link up, even if the release had no links under TLS."""
        groups, deadline = self.handle.cluster.groups.values(), time.monotonic() + 120
        while not all(report.callers >= 2 for group in groups for report in group.status().values()):
            assert time.monotonic() < deadline, "the nodes have no links"
            self.step()
        self.step()


def restart(address, data, *names):
    """Restart the groups from a process of this version."""
    from rayraft.ray.spec import PROTOCOL_VERSION

    def has_manifest_after_start():
        options = {"name": "kv", "data_dir": Path(data, "kv"), "upgrade": False}
        first = rayraft.start(rayraft.KeyValue, **options, **OPTIONS).cluster.groups[0]
        return bool(ray.get(first.actor(first.leader()).sharding.remote())[0].get("manifest"))

    def reports():
        return [report for group in groups for report in group.status().values()]

    ray.init(address, log_to_driver=False)
    for name in names:
        cluster = rayraft.connect(name).cluster
        groups = cluster.groups.values() if name == "kv" else [cluster]
        old = reports()
        if name == "kv":
            assert has_manifest_after_start() == (old[0].protocol >= MANIFEST_PROTOCOL)
        cluster.restart_nodes()
        assert {report.protocol for report in reports()} == {PROTOCOL_VERSION}
        assert {report.pid for report in reports()}.isdisjoint(report.pid for report in old)
        assert name != "kv" or has_manifest_after_start()


def upgrade(installed, newer, data, has_own_class, shards):
    def repeat(action, interval):
        count = 0
        while not stop.wait(interval):
            action()
            count += 1
        return count

    assert Path(rayraft.__file__).is_relative_to(installed)
    ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False)
    loads = [WeightsLoad(Path(data))] if int(has_own_class) else []
    loads += [CounterLoad(Path(data), int(shards))] if int(shards) else []
    for load in loads:
        load.settle()
    Path(installed).unlink()
    Path(installed).symlink_to(newer)
    stop, address = threading.Event(), ray.get_runtime_context().gcs_address
    with ThreadPoolExecutor(2 * len(loads)) as pool:
        writers = [pool.submit(repeat, load.step, 0.02) for load in loads]
        watchers = [pool.submit(repeat, load.watch, 0.2) for load in loads]  # a restart erases a node's report
        command = [sys.executable, __file__, "restart", address, data, *(load.name for load in loads)]
        restarted = subprocess.run(command, stdout=sys.stderr, check=False)
        stop.set()
    assert all(each.result() for each in writers + watchers)
    restarted.check_returncode()
    for load in loads:
        load.check()


if __name__ == "__main__":
    if sys.argv[1] == "restart":
        restart(*sys.argv[2:])
    else:
        upgrade(*sys.argv[1:])
