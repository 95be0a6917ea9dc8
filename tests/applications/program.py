"""A user's program with its own Ray: ``python -m tests.applications.program STAGE DIRECTORY``.

The directory has the module ``hosted``, which defines the class. After each event the program runs one round of calls,
and appends the answers to ``results.jsonl``, beside those of a plain instance.
"""

import json
import os
import shutil
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from rayraft.machine.sharding.routing_table import Table
from rayraft.ray import settings
from tests.ray.local_machines import retry_startup
from tests.support import until

ROUNDS = 12  # at least the number of events in a group's life
STEPS_PER_ROUND = 3
TIMEOUT_S = 180
OPTIONS = {
    "supervise": False,  # a supervisor would repair what the test looks for
    "settings": rayraft.Settings(digest_entries=20, snapshot_trailing=0, max_replay_time=None),  # keeps the log
    "timeout": TIMEOUT_S,
    "start_timeout": TIMEOUT_S,
}


class Part:
    """Makes one application of `Tenants` look like its own handle."""

    def __init__(self, call: Callable[..., Any], *address: str) -> None:
        self._call = partial(call, *address)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._call, method)


def run_round(name: str, number: int, reader: Any, writer: Any) -> dict[str, Any]:
    client = import_module(f"tests.applications.classes.{name}")
    steps = range(number * STEPS_PER_ROUND, (number + 1) * STEPS_PER_ROUND)
    return {
        "after the event": client.read(reader),
        "replies": [client.write(writer, step) for step in steps],
        "after further commands": client.read(reader),
    }


class Deployment:
    """A replicated object and the answers that it owes. These are in a file, so a later program can take over."""

    def __init__(self, root: Path, name: str) -> None:
        self.root = root
        self.hosted = import_module("hosted")
        self.cls = self.hosted.Application
        self.checkpoint = root / f"{name}-checkpoint.txt"
        self.expected = root / f"{name}-expected.json"
        self.options = OPTIONS | {"name": name, "nodes": 1, "data_dir": root / name}
        self.migrations = 0
        self.handle: Any = None

    @property
    def cluster(self) -> rayraft.Cluster:
        return self.handle.cluster

    def create(self) -> None:
        self.checkpoint.write_text("".join(f"{number}.5\n" for number in range(8)))
        self.start()
        seed = self.handle.initial_seed()
        plain = {name: cls(str(self.checkpoint), seed) for name, cls in self.cls.classes.items()}
        rounds = [{name: run_round(name, number, app, app) for name, app in plain.items()} for number in range(ROUNDS)]
        self.expected.write_text(json.dumps(list(enumerate(rounds))))
        self.checkpoint.write_text("100.0\n" * 8)  # exposes a constructor that runs again

    def start(self) -> None:
        self.handle = rayraft.start(self.cls, args=(str(self.checkpoint),), **self.options)

    def restore(self, source: Path, name: str) -> None:
        """Continue on a restored copy that has an archive, and stop the original."""
        original = self.cluster
        self.options |= {
            "name": name,
            "data_dir": self.root / name,
            "archive": self.root / f"{name}-archive",
        }
        self.handle = rayraft.restore(source, **self.options)
        original.shutdown(TIMEOUT_S)

    def kill(self) -> None:
        """Kill the processes of all nodes, and wait until Ray has restarted them."""
        killed = {report.pid for report in self.cluster.status(TIMEOUT_S).values()}
        for pid in killed:
            os.kill(pid, signal.SIGKILL)

        def is_back(report: Any) -> bool:
            return not isinstance(report, Exception) and report.pid not in killed and (report.replica or report.error)

        until(lambda: all(map(is_back, self.cluster.status().values())), "the killed nodes")

    def lead_from(self, node: int) -> None:
        """A node that is still loading its state, and importing packages for it, cannot take over."""
        until(lambda: node in self.cluster.wait_until_equal(TIMEOUT_S), f"the state of node {node}")
        self.cluster.transfer_leadership(node, timeout=TIMEOUT_S)

    def check(self, event: str) -> None:
        (number, expected), *later = json.loads(self.expected.read_text())
        self.expected.write_text(json.dumps(later))
        for name, answers in expected.items():
            for tenant in self.cls.names:
                reader, writer = Part(self.handle.read, tenant, name), Part(self.handle.write, tenant, name)
                try:
                    actual: Any = run_round(name, number, reader, writer)
                except rayraft.CommandTimeout, rayraft.NoQuorum:
                    raise  # every other application would wait as long
                except Exception:
                    actual = traceback.format_exc()
                with (self.root / "results.jsonl").open("a") as results:
                    print(json.dumps([event, f"{name} of {tenant}", actual, answers]), file=results)
        self.check_shards(event)
        print(f"checked: {event}", flush=True)

    def check_replicas_are_equal(self) -> None:
        assert len(self.cluster.wait_until_equal(TIMEOUT_S)) > 1
        for report in self.cluster.status(TIMEOUT_S).values():
            assert report.replica.divergence is None, report.replica.divergence

    def check_shards(self, event: str) -> None:
        shards = self.handle.describe()
        assert {each[:2] for each in shards} == {(self.cls.__name__, self.migrations)}, f"after {event}: {shards}"
        assert sum(each[2] for each in shards) == len(self.cls.names) * len(self.cls.classes), (
            f"after {event}: {shards}"
        )

    def reshard(self, shards: int) -> None:
        self.cluster.reshard(shards, timeout=3 * TIMEOUT_S)
        sizes = [size for *_, size in self.handle.describe()]
        assert len(sizes) == shards
        assert shards == 1 or any(sizes[1:]), "no application has moved"

    def interrupt_reshard(self, shards: int) -> None:
        def press_ctrl_c(table: Table) -> None:
            if table.to_move() < HASH_SLOT_COUNT // 4:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            self.cluster.reshard(shards, timeout=3 * TIMEOUT_S, on_progress=press_ctrl_c)

    def upgrade(self, cls: type) -> None:
        self.cls = cls
        self.migrations += hasattr(cls, "__rayraft_migrate__")
        self.cluster.upgrade(cls, timeout=TIMEOUT_S)


def lifecycle(root: Path) -> None:
    """Each node that starts spends seconds on importing PyTorch, so the events start as few as possible."""
    app = Deployment(root, "app")
    app.create()
    app.check("start")

    app.kill()
    app.check("kill")

    # Only the new node loads this snapshot. It answers the calls, and must stay equal to the first.
    assert not app.cluster.take_snapshot()
    app.lead_from(app.cluster.add_node(timeout=TIMEOUT_S))
    app.check("new node")
    app.check_replicas_are_equal()

    app.upgrade(app.hosted.Migrated)
    app.upgrade(app.hosted.Upgraded)
    assert rayraft.connect("app").is_upgraded()
    app.check("two class upgrades")
    app.check_replicas_are_equal()

    app.cluster.backup(root / "backup")
    app.restore(root / "backup", "from-backup")
    app.check("backup restore")

    app.interrupt_reshard(2)
    app.check("interrupted reshard")

    app.reshard(2)
    app.check("two shards")

    # One shard restarts from its disk, and the other from the archive.
    app.cluster.shutdown(TIMEOUT_S)
    shutil.rmtree(app.options["data_dir"] / "shard-1")
    app.start()
    app.check("restart with a lost disk")

    app.reshard(1)
    app.check("one shard")
    app.cluster.shutdown(TIMEOUT_S)


def old_packages(root: Path) -> None:
    stopped = Deployment(root, "stopped")
    stopped.create()
    stopped.check("start before a shutdown")
    stopped.cluster.shutdown(TIMEOUT_S)

    killed = Deployment(root, "killed")
    killed.create()
    killed.check("start before a kill")
    ray.kill(killed.cluster.actor(1), no_restart=True)
    until(lambda: isinstance(killed.cluster.status()[1], Exception), "the node's death")


def new_packages(root: Path) -> None:
    stopped = Deployment(root, "stopped")
    stopped.start()
    stopped.check("package upgrade after a shutdown")
    stopped.cluster.shutdown(TIMEOUT_S)

    with pytest.raises(rayraft.ReplayRefused, match=r"numpy|pandas"):
        Deployment(root, "killed").start()


if __name__ == "__main__":
    stages = {stage.__name__: stage for stage in (lifecycle, old_packages, new_packages)}
    settings.IDLE_SNAPSHOT_DELAY_SECONDS = None  # a killed node always has a log to replay
    no_metrics = {"enable_metrics_collection": False}
    retry_startup(lambda: ray.init("local", num_cpus=1, include_dashboard=False, _system_config=no_metrics))
    stages[sys.argv[1]](Path(sys.argv[2]))
