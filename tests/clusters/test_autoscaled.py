"""A group on a cluster with Ray's own autoscaler."""

import io
from contextlib import redirect_stderr
from pathlib import Path

import pytest

import rayraft
from rayraft.ray.machines.placement import NODE_ID_LABEL
from tests.clusters.support import WAIT_TIMEOUT, WORKERS, autoscaled, homes, live_actors
from tests.ray.local_machines import alone
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]
# The fake provider gives all its workers one address, so each is named by its id, and never comes back.
PLACEMENT = rayraft.Placement(label=NODE_ID_LABEL, where=WORKERS)


@pytest.mark.release
def test_autoscaler_adds_a_machine_that_matches_the_placement(tmp_path: Path) -> None:
    alone(grow, tmp_path)


def grow(path: Path) -> None:
    with autoscaled({"other": {}, "raft": {"labels": WORKERS, "max_workers": 2}}) as cluster:
        timeouts = {"timeout": WAIT_TIMEOUT, "start_timeout": WAIT_TIMEOUT}
        options = {"name": "kv", "nodes": 1, "data_dir": path, "placement": PLACEMENT, "allow_ephemeral": True}
        with redirect_stderr(io.StringIO()) as said:
            kv = rayraft.start(rayraft.KeyValue, **options, **timeouts)
        assert "'kv' is waiting for 1 more machine from the autoscaler" in said.getvalue()
        (first,) = cluster.workers()
        assert homes(kv.cluster) == {1: first}
        assert kv.increment("calls") == 1
        until(lambda: "RayraftMachineRequest" not in live_actors(), what="the withdrawal of the demand")
