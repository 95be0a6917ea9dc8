"""Groups on clusters with Ray's own autoscaler."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from contextlib import redirect_stderr
from functools import partial
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.lab.bench.session import reserve_machines
from rayraft.ray.placement import MACHINE_LABEL, NODE_ID_LABEL
from tests.clusters.support import BIN, WAIT_TIMEOUT, WORKERS, autoscaled, homes, live_actors
from tests.ray.machines import alone
from tests.ray.support import Ledger, Marker
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
# The fake provider gives all its workers one address, so each is named by its id, and never comes back.
BY_ID = rayraft.Placement(label=NODE_ID_LABEL)


def has_demand() -> bool:
    return "RayraftMachineRequest" in live_actors()


@pytest.mark.parametrize("version", [1, 2])
def test_autoscaler_adds_machines_for_a_group_up_to_its_limit(tmp_path: Path, version: int) -> None:
    alone(partial(grow, version), tmp_path)


def grow(version: int, path: Path) -> None:
    from ray.autoscaler.sdk import request_resources

    types = {"raft": {"max_workers": 3}, "other": {"resources": {"own": 1}, "max_workers": 1}}
    with autoscaled(types, version=version) as cluster, redirect_stderr(io.StringIO()) as said:
        request_resources(bundles=[{"own": 1}])
        until(cluster.workers)
        ledger = rayraft.start(
            Ledger, name="bank", data_dir=path, placement=BY_ID, supervise=False, start_timeout_s=WAIT_TIMEOUT
        )
        assert "'bank' is waiting for 2 more machines from the autoscaler" in said.getvalue()
        assert "the autoscaler removes an idle worker" in said.getvalue()
        assert set(homes(ledger.cluster).values()) <= cluster.workers(), "the head is left alone"
        until(lambda: not has_demand(), what="the withdrawal of the demand")

        with pytest.raises(rayraft.NotEnoughMachines):  # an error of the timeout would come after the test's own
            ledger.cluster.scale(7, timeout_s=3000)
        assert ledger.cluster.configuration().members() == [1, 2, 3]
        with reserve_machines(7, print):
            assert len(cluster.workers()) == 4
        until(lambda: not has_demand(), what="the withdrawal of the demand")
        assert requested_bundles(version) == [{"own": 1}]


def requested_bundles(version: int) -> list[dict[str, float]]:
    """Return what the autoscaler has from `request_resources`."""
    from ray.autoscaler.v2.sdk import get_cluster_resource_state

    head = ray._private.worker.global_worker.gcs_client
    if version == 1:
        return json.loads(head.internal_kv_get(b"autoscaler_resource_request", None))
    (constraint,) = get_cluster_resource_state(head).cluster_resource_constraints
    return [dict(each.request.resources_bundle) for each in constraint.resource_requests]


def test_placement_controls_which_machines_the_autoscaler_adds_and_removes(tmp_path: Path) -> None:
    alone(obey_placement, tmp_path)


def obey_placement(path: Path) -> None:
    types = {
        "raft": {"labels": {MACHINE_LABEL: "raft", **WORKERS}},
        "gpu": {"labels": {MACHINE_LABEL: "gpu"}, "resources": {"GPU": 1}},
    }
    with autoscaled(types, version=2, idle_s=8) as cluster:
        training = ray.remote(num_gpus=1)(type("Training", (), {})).remote()
        ray.get(training.__ray_ready__.remote(), timeout=WAIT_TIMEOUT)
        (gpu,) = cluster.workers()
        options = {"name": "coord", "nodes": 1, "data_dir": path / "{machine}", "placement": WORKERS}
        coordinator = rayraft.start(rayraft.Coordinator, **options)
        assert rayraft.Flow(coordinator, "report", lambda: "done").start().result(WAIT_TIMEOUT) == "done"
        assert homes(coordinator.cluster) == {1: "raft"}
        ray.kill(training)
        until(lambda: gpu not in cluster.workers(), "the end of the GPU machine")

        coordinator.cluster.shutdown()
        until(lambda: not cluster.workers(), "the end of the idle worker")
        (path / "raft").rename(path.with_name(f"{path.name}-deleted-with-the-worker"))
        with pytest.raises(rayraft.LostDisk, match=r"last ran it in .*/raft/node-1 on raft, .*`rayraft forget coord`"):
            rayraft.start(rayraft.Coordinator, **options)
        assert rayraft.forget("coord")
        assert rayraft.Flow(rayraft.start(rayraft.Coordinator, **options), "report").status()["state"] == "not begun"


JOB = """
import rayraft
from tests.ray.support import Ledger

placement = rayraft.Placement(label="ray.io/node-id", where={{"pool": "workers"}})
rayraft.start(Ledger, name="bank", data_dir={data!r}, placement=placement, start_timeout_s=300).deposit("ann", 5)
"""


@pytest.mark.slow
def test_autoscaled_group_survives_losing_each_machine_in_turn(tmp_path: Path) -> None:
    alone(whole_scenario, tmp_path)


def whole_scenario(path: Path) -> None:
    (path / "job").mkdir()
    (path / "job" / "job.py").write_text(JOB.format(data=str(path / "volume")))
    with autoscaled({"raft": {"max_workers": 6, "labels": WORKERS}}, version=2, jobs=True) as cluster:
        environment = f'{{"env_vars": {{"PYTHONPATH": "{Path(__file__).parents[2]}"}}}}'
        submit = [BIN / "ray", "job", "submit", "--address", cluster.dashboard, "--runtime-env-json", environment]
        job = subprocess.run(
            [*submit, "--working-dir", path / "job", "--", sys.executable, "job.py"], capture_output=True
        )
        assert job.returncode == 0, job.stdout.decode() + job.stderr.decode()
        assert len(cluster.workers()) == 3

        subprocess.run([BIN / "rayraft", "scale", "bank", "5", "--address", cluster.address], check=True)
        ledger = rayraft.connect("bank", timeout_s=WAIT_TIMEOUT)
        old = cluster.workers()
        assert set(homes(ledger.cluster).values()) == old

        def is_whole() -> bool:
            return len(set(homes(ledger.cluster).values()) & cluster.workers()) == 5

        with Marker(ledger, "load") as load:
            for worker in sorted(old):
                load.wait_for_more(20)
                cluster.terminate(worker)
                until(is_whole, "a machine in its place")
            load.wait_for_more(20)
        load.assert_exactly_once()
        assert ledger.balance_of("ann") == 5
        assert old.isdisjoint(cluster.workers())
        assert ledger.cluster.configuration().voters == (1, 2, 3, 4, 5), "no node was rebuilt"
        until(lambda: not has_demand(), what="the withdrawal of the demand")
