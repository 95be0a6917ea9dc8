"""The manifests of the deployment pages, and a local cluster that matches them."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from rayraft.lab.offline import offline_environment
from rayraft.ray.placement import MACHINE_LABEL
from tests.docs.pages import ROOT, blocks
from tests.ray.machines import retry_startup

PAGES = ROOT / "docs/operations/deploy.md", ROOT / "docs/reference/clusters/deploy-reference.md"
FILES = {block.title: block.text for page in PAGES for block in blocks(page) if block.title}
FILES["raycluster.yaml"] += FILES.pop("raycluster.yaml (continued)")

CLUSTER_SPEC_FIELD = {"RayJob": "rayClusterSpec", "RayService": "rayClusterConfig"}


def documents(kind: str) -> list[dict[str, Any]]:
    texts = [text for name, text in FILES.items() if name.endswith(".yaml")]
    found = [document for text in texts for document in yaml.safe_load_all(text) if document.get("kind") == kind]
    return json.loads(json.dumps(found))  # expands YAML aliases into separate objects


def cluster_spec(manifest: dict[str, Any]) -> dict[str, Any]:
    field = CLUSTER_SPEC_FIELD.get(manifest["kind"])
    return manifest["spec"][field] if field else manifest["spec"]


def node_worker_groups(manifest: dict[str, Any]) -> list[dict[str, Any]]:
    return [group for group in cluster_spec(manifest)["workerGroupSpecs"] if group["groupName"] != "gateway"]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@contextlib.contextmanager
def labelled_cluster(*, dashboard: bool, workers: bool = True) -> Iterator[str]:
    """Run a head and the RayCluster's workers, and kill them all on exit. Yield the head's address."""
    from ray.cluster_utils import Cluster

    cluster = Cluster()

    def add_head() -> None:
        # Each attempt needs new ports, because the GCS of one that timed out keeps running.
        ports = {name: free_port() for name in ("gcs_server_port", "dashboard_port", "dashboard_agent_listen_port")}
        cluster.add_node(num_cpus=2, include_dashboard=dashboard, **ports)

    try:
        retry_startup(add_head)
        for index, group in enumerate(node_worker_groups(documents("RayCluster")[0]) if workers else ()):
            labels = {**group["labels"], MACHINE_LABEL: f"m{index}"}  # they share one address here
            retry_startup(partial(cluster.add_node, num_cpus=0, labels=labels, dashboard_agent_listen_port=free_port()))
        os.environ["RAY_ADDRESS"] = cluster.address
        yield cluster.address
    finally:
        os.environ.pop("RAY_ADDRESS", None)
        cluster.shutdown()


def use_own_environment(ray_tmpdir: str, home: Path) -> None:
    os.environ.update(offline_environment(home), RAY_TMPDIR=ray_tmpdir, RAY_AUTH_MODE="disabled")
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
