"""A group does not depend on the placement group or the job that has created it."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import rayraft
from rayraft.ray.discovery.names import find_supervisor
from tests.clusters.support import WAIT_TIMEOUT
from tests.support import until


def test_group_outlives_the_placement_group_of_its_creator(start_group: Any, tmp_path: Path) -> None:
    """Tune trials and Serve replicas run in placement groups that capture the actors which they start."""

    def count() -> int:
        return int(rayraft.start(rayraft.KeyValue, name="counter", nodes=1, data_dir=tmp_path).increment("calls"))

    start_group.names.append("counter")
    trial = ray.util.placement_group([{"CPU": 1}])
    try:
        strategy = PlacementGroupSchedulingStrategy(trial, placement_group_capture_child_tasks=True)
        assert ray.get(ray.remote(count).options(scheduling_strategy=strategy).remote(), timeout=WAIT_TIMEOUT) == 1
    finally:
        ray.util.remove_placement_group(trial)
    until(lambda: ray.util.placement_group_table(trial)["state"] == "REMOVED")
    counter = rayraft.connect("counter")
    assert counter.increment("calls") == 2
    assert counter.cluster.supervision(WAIT_TIMEOUT).error is None


JOB = """
import os, sys
import ray, rayraft

address, data = sys.argv[1:]
packages = f"{data}/site-packages"
ray.init(address, runtime_env={"working_dir": f"{data}/v1", "env_vars": {"STAGE": "first", "PYTHONPATH": packages}})
sys.path.append(packages)
import rates

class Account:
    def __init__(self, table):
        self.table, self.rates = table, rates.Rates()

    @rayraft.command
    def size(self):
        return len(self.table)

table = os.urandom(300_000)  # more than Ray copies into a call
rayraft.start(Account, name="bank", nodes=1, data_dir=f"{data}/bank", args=(table,), allow_colocated=True)
"""


def environments(bank: Any) -> set[tuple[Any, ...]]:
    """Return what the actors of all nodes, and the supervisor, see of their environment."""
    bank.cluster.refresh()
    actors = [bank.cluster.actor(node) for node in bank.cluster.nodes]
    calls = [
        actor.__ray_call__.remote(lambda _: (os.getenv("STAGE"), os.getenv("LEAK"), Path("version").read_text()))
        for actor in (*actors, find_supervisor("bank"))
    ]
    return set(ray.get(calls, timeout=WAIT_TIMEOUT))


def test_new_nodes_inherit_the_runtime_env_of_the_group_until_a_restart_sets_another(
    start_group: Any, tmp_path: Path
) -> None:
    start_group.names.append("bank")
    write_environments(tmp_path)
    address = ray.get_runtime_context().gcs_address
    subprocess.run([sys.executable, tmp_path / "job.py", address, tmp_path], check=True)
    bank = rayraft.connect("bank", timeout=WAIT_TIMEOUT)

    adding = ray.remote(num_cpus=0, runtime_env={"env_vars": {"LEAK": "operator"}})(lambda: bank.cluster.add_node())
    assert ray.get(adding.remote()) == 2
    assert environments(bank) == {("first", None, "v1")}
    bank.cluster.remove_node(2)

    # The command passes the environment to `ray.init`, so it needs a process that is not connected yet.
    restart = [sys.executable, "-m", "rayraft.cli", "restart", "bank", "--address", address, "--allow-downtime"]
    subprocess.run(restart, check=True)  # the only node's new actor does not take over the command's environment
    assert environments(bank) == {("first", None, "v1")}
    refused = subprocess.run([*restart, "--runtime-env", tmp_path / "broken.yaml"], capture_output=True, text=True)
    assert (refused.returncode, "rates" in refused.stderr) == (2, True), refused.stderr
    assert environments(bank) == {("first", None, "v1")}
    subprocess.run([*restart, "--runtime-env", tmp_path / "v2.yaml"], check=True)
    assert environments(bank) == {("v2", None, "v2")}
    assert bank.size() == 300_000


def write_environments(path: Path) -> None:
    for version in ("v1", "v2", "broken"):
        (path / version).mkdir()
        (path / version / "version").write_text(version)
        packages = path / ("nothing" if version == "broken" else "site-packages")
        variables = f"{{STAGE: {version}, PYTHONPATH: {packages}}}"
        (path / f"{version}.yaml").write_text(f"working_dir: {path / version}\nenv_vars: {variables}\n")
    (path / "site-packages").mkdir()  # with more than a group stores of its modules, like an installed package
    (path / "site-packages" / "rates.py").write_text("class Rates:\n    pass\n" + "# padding\n" * 200_000)
    (path / "job.py").write_text(JOB)
