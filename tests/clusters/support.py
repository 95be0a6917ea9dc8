"""A Ray cluster with Ray's own autoscaler, and machines and records for tests without Ray."""

import contextlib
import json
import logging
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import psutil

import rayraft
from rayraft.lab.ports import reserve_port
from rayraft.ray.discovery.registry import GroupRecord, make_record
from rayraft.ray.machines.placement import MACHINE_LABEL, MARKET_LABEL, ZONE_LABEL, Machine, Placement
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeReport, NodeSpec
from tests.ray.machines.survey_support import at
from tests.support import until

WORKERS = {"pool": "workers"}
SMALL_STORE = 80 << 20
BIN = Path(sys.executable).parent
WAIT_TIMEOUT = 180.0


def homes(cluster: rayraft.Cluster) -> dict[int, str]:
    """Return the machine of each node that runs."""
    cluster.refresh()
    reports = cluster.status().items()
    return {node: str(each.home) for node, each in reports if isinstance(each, NodeReport) and each.replica is not None}


def live_actors() -> dict[str, str]:
    """Return the Ray node of each actor that runs or waits to, by its name or else its class."""
    import ray

    actors = [actor for actor in ray._private.state.actors().values() if actor["State"] != "DEAD"]
    return {actor["Name"] or actor["ActorClassName"]: actor["Address"]["NodeID"] for actor in actors}


@contextlib.contextmanager
def own_ray_directory() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="ray", dir="/tmp", ignore_cleanup_errors=True) as directory:
        os.environ.update(RAY_TMPDIR=directory)
        yield directory


class Autoscaled:
    """A head whose autoscaler starts workers on this computer."""

    def __init__(self, head: subprocess.Popen[bytes], address: str) -> None:
        self._head, self.address = psutil.Process(head.pid), address

    def workers(self) -> set[str]:
        """Return Ray's ids of the workers that are up."""
        import ray

        alive = [node for node in ray.nodes() if node["Alive"]]
        return {node["NodeID"] for node in alive if "node:__internal_head__" not in node["Resources"]}

    def end(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):  # the head has exited, and has ended its children
            for process in [*self._head.children(recursive=True), self._head]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            self._head.wait()


@contextlib.contextmanager
def autoscaled(node_types: Mapping[str, Mapping[str, Any]]) -> Iterator[Autoscaled]:
    """Start a head without CPUs, and connect to it."""
    os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex())
    import ray

    with own_ray_directory() as directory:
        cluster = _start_head(Path(directory), node_types)
        try:
            ray.init(cluster.address, log_to_driver=False, logging_level=logging.CRITICAL)
            yield cluster
        finally:
            ray.shutdown()
            cluster.end()


def _start_head(directory: Path, node_types: Mapping[str, Mapping[str, Any]]) -> Autoscaled:
    import ray

    port = reserve_port()
    address = f"{ray.util.get_node_ip_address()}:{port}"
    config, log = directory / "cluster.json", directory / "head.log"
    config.write_text(json.dumps(_autoscaling_config(node_types, address)))
    options = {
        "port": port,
        "num-cpus": 0,
        "autoscaling-config": config,
        "labels": f"{MACHINE_LABEL}=head",
        "include-dashboard": "false",
        "dashboard-agent-listen-port": reserve_port(),
        "ray-client-server-port": reserve_port(),
        "min-worker-port": 0,
        "max-worker-port": 0,
        "object-store-memory": SMALL_STORE,
    }
    environment = os.environ | {
        "RAY_FAKE_CLUSTER": "1",
        "AUTOSCALER_UPDATE_INTERVAL_S": "1",
        "RAY_enable_autoscaler_v2": "1",
        "RAY_CLOUD_INSTANCE_ID": f"{'f' * 51}00000",  # the fake provider's id of the head
    }
    command = [BIN / "ray", "start", "--head", "--block", *(f"--{name}={value}" for name, value in options.items())]
    with log.open("w") as output:
        head = subprocess.Popen(command, env=environment, stdout=output, stderr=output, start_new_session=True)
    cluster = Autoscaled(head, address)
    try:
        until(lambda: "Ray runtime started" in log.read_text() or head.poll() is not None, "the head")
        assert head.poll() is None, log.read_text()
    except BaseException:
        cluster.end()
        raise
    return cluster


def _autoscaling_config(node_types: Mapping[str, Mapping[str, Any]], address: str) -> dict[str, Any]:
    workers = {
        name: {"node_config": {}, "min_workers": 0, "max_workers": 1, **given}
        | {"resources": {"CPU": 1, "object_store_memory": SMALL_STORE, **given.get("resources", {})}}
        for name, given in node_types.items()
    }
    commands = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    return {
        "cluster_name": "test",
        "provider": {
            "type": "external",
            "module": "ray.autoscaler._private.fake_multi_node.node_provider.FakeMultiNodeProvider",
            "gcs_address": address,
            "launch_multiple": True,
            "use_node_id_as_ip": True,
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
        },
        "available_node_types": {"ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0}}
        | workers,
        "head_node_type": "ray.head.default",
        "max_workers": sum(worker["max_workers"] for worker in workers.values()),
        "idle_timeout_minutes": 10,
        "upscaling_speed": 10,
        "auth": {},
        "docker": {},
        "file_mounts": {},
        "cluster_synced_files": [],
        **{f"{kind}_commands": [] for kind in commands},
    }


def machine(name: str, zone: str = "", *, gpu: bool = False, spot: bool = False, head: bool = False) -> Machine:
    labels = {MACHINE_LABEL: name} | ({ZONE_LABEL: zone} if zone else {}) | ({MARKET_LABEL: "spot"} if spot else {})
    return Machine(at(name), f"ip-{name}", name, labels, (f"id-{name}",), None, head, gpu)


def record(places: Mapping[int, str], data_dir: str = "/data", group: str = "g", **rules: object) -> GroupRecord:
    template = NodeSpec(
        group, 1, "", b"", Settings().replica_config(1), placement=Placement(**rules), data_dir=data_dir
    )
    homes = {node: at(name) for node, name in places.items()}
    return make_record(template, "c", homes, [machine(name) for name in places.values()])
