"""A group does not depend on the trial, the replica or the job that has created it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.ray.names import find_supervisor
from tests.clusters.support import BIN, WAIT_TIMEOUT, free_port, pods
from tests.ray.machines import alone
from tests.ray.support import report
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def count(path: Path) -> int:
    counter = rayraft.start(rayraft.KeyValue, name="counter", data_dir=path / "counter", allow_colocated=True)
    return int(counter.increment("calls"))


def assert_outlives_its_placement_group(calls: int) -> None:
    until(lambda: all(group["state"] == "REMOVED" for group in ray.util.placement_group_table().values()))
    counter = rayraft.connect("counter")
    assert counter.increment("calls") == calls + 1
    assert counter.cluster.supervision(WAIT_TIMEOUT).error is None


def test_tune_trials_share_a_group_that_outlives_them(tmp_path: Path) -> None:
    pytest.importorskip("ray.tune")
    alone(in_trials, tmp_path)


def in_trials(path: Path) -> None:
    from ray import tune

    with pods(0, cpus=2):
        run = tune.RunConfig(storage_path=str(path / "tune"), verbose=0)
        tuner = tune.Tuner(lambda _: {"calls": count(path)}, tune_config=tune.TuneConfig(num_samples=2), run_config=run)
        assert sorted(result.metrics["calls"] for result in tuner.fit()) == [1, 2]
        assert_outlives_its_placement_group(2)


def test_a_group_outlives_the_serve_replica_that_has_started_it(tmp_path: Path) -> None:
    pytest.importorskip("ray.serve")
    alone(in_a_replica, tmp_path)


def in_a_replica(path: Path) -> None:
    from ray import serve

    with pods(0, cpus=2):
        serve.start(proxy_location="Disabled", http_options={"port": free_port()})
        deployment = serve.deployment(placement_group_bundles=[{"CPU": 1}], name="count")(lambda: count(path))
        assert serve.run(deployment.bind()).remote().result() == 1
        serve.shutdown()
        assert_outlives_its_placement_group(1)


JOB = """
import os, sys
import ray, rayraft

address, data, shards = sys.argv[1:]
packages = f"{data}/site-packages"
ray.init(address, runtime_env={"working_dir": f"{data}/v1", "env_vars": {"STAGE": "first", "PYTHONPATH": packages}})
sys.path.append(packages)
import rates

class Account:
    def __init__(self, table):
        self.table, self.rates = table, rates.Rates()

    @rayraft.command(key="who")
    def open(self, who):
        pass

    @rayraft.query(merge=max)
    def size(self):
        return len(self.table)

options = {"shards": 2} if shards == "True" else {}
table = os.urandom(300_000)  # more than Ray copies into a call
rayraft.start(Account, name="bank", data_dir=f"{data}/bank", args=(table,), allow_colocated=True, **options)
"""


def environments(bank: Any) -> set[tuple[Any, ...]]:
    """Return what the actors of all nodes, and the supervisor, see of their environment."""
    groups = list(bank.cluster) if hasattr(bank.cluster, "groups") else [rayraft.connect("bank").cluster]
    actors = [getattr(group.actor(node), "host", group.actor(node)) for group in groups for node in group.nodes]
    calls = [
        actor.__ray_call__.remote(lambda _: (os.getenv("STAGE"), os.getenv("LEAK"), Path("version").read_text()))
        for actor in (*actors, find_supervisor("bank"))
    ]
    return set(ray.get(calls, timeout=WAIT_TIMEOUT))


@pytest.mark.parametrize("sharded", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_new_nodes_inherit_the_runtime_env_of_the_group_until_a_restart_sets_another(
    tmp_path: Path, sharded: bool
) -> None:
    alone(partial(change_environment, sharded), tmp_path)


def change_environment(sharded: bool, path: Path) -> None:
    for version in ("v1", "v2", "broken"):
        (path / version).mkdir()
        (path / version / "version").write_text(version)
        packages = path / ("nothing" if version == "broken" else "site-packages")
        variables = f"{{STAGE: {version}, PYTHONPATH: {packages}}}"
        (path / f"{version}.yaml").write_text(f"working_dir: {path / version}\nenv_vars: {variables}\n")
    (path / "site-packages").mkdir()  # with more than a group stores of its modules, like an installed package
    (path / "site-packages" / "rates.py").write_text("class Rates:\n    pass\n" + "# padding\n" * 200_000)
    (path / "job.py").write_text(JOB)
    with pods(0) as cluster:
        subprocess.run([sys.executable, path / "job.py", cluster.address, path, str(sharded)], check=True)
        bank = rayraft.connect("bank", timeout_s=WAIT_TIMEOUT)
        group = rayraft.connect("bank#0") if sharded else bank
        killed = report(group, 1).pid
        os.kill(killed, signal.SIGKILL)
        until(lambda: (now := report(group, 1)) and now.pid != killed and now.replica, "a restart")

        adding = ray.remote(num_cpus=0, runtime_env={"env_vars": {"LEAK": "operator"}})(
            lambda: group.cluster.add_node()
        )
        assert ray.get(adding.remote()) == 4
        assert environments(bank) == {("first", None, "v1")}

        restart = [BIN / "rayraft", "restart", "bank", "--address", cluster.address, "--runtime-env"]
        refused = subprocess.run([*restart, path / "broken.yaml"], capture_output=True, text=True)
        assert (refused.returncode, "rates" in refused.stderr) == (2, True), refused.stderr
        assert environments(bank) == {("first", None, "v1")}
        subprocess.run([*restart, path / "v2.yaml"], check=True)
        assert environments(bank) == {("v2", None, "v2")}
        assert bank.size() == 300_000
