"""The configurations in docs/deploy.md are valid, and its programs run on a cluster with labelled workers."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import ray
import yaml

from rayraft.lab.offline import offline_environment
from rayraft.ray.placement import MACHINE_LABEL
from tests.docs.pages import ROOT, blocks
from tests.ray.machines import alone, patiently

FILES = {block.title: block.text for block in blocks(ROOT / "docs" / "deploy.md") if block.title}
FILES["raycluster.yaml"] += FILES.pop("raycluster.yaml (continued)")
KINDS = ("RayCluster", "RayJob", "RayService")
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


def strict(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a CRD schema that rejects the unknown fields which Kubernetes would prune."""
    result = dict(schema)
    if "properties" in schema:
        result["properties"] = {name: strict(child) for name, child in schema["properties"].items()}
        result.setdefault("additionalProperties", schema.get("x-kubernetes-preserve-unknown-fields", False))
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            result[keyword] = strict(schema[keyword])
    return result


@cache
def crd_validator(kind: str) -> jsonschema.Draft4Validator:
    if not (directory := os.environ.get("KUBERAY_CRDS")):
        pytest.skip("set KUBERAY_CRDS to KubeRay's ray-operator/config/crd/bases")
    text = Path(directory, f"ray.io_{kind.lower()}s.yaml").read_text()
    crd = yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    (version,) = [version for version in crd["spec"]["versions"] if version["name"] == "v1"]
    return jsonschema.Draft4Validator(strict(version["schema"]["openAPIV3Schema"]))


@pytest.mark.parametrize("kind", KINDS)
def test_manifest_matches_the_crd(kind: str) -> None:
    (manifest,) = documents(kind)
    assert manifest["apiVersion"] == "ray.io/v1"
    crd_validator(kind).validate(manifest)


@pytest.mark.parametrize("kind", KINDS)
def test_crd_validation_rejects_unknown_fields(kind: str) -> None:
    (manifest,) = documents(kind)
    cluster_spec(manifest)["workerGroupSpecs"][0]["template"]["spec"]["containers"][0]["volumeMount"] = []
    with pytest.raises(jsonschema.ValidationError, match="'volumeMount' was unexpected"):
        crd_validator(kind).validate(manifest)


@pytest.mark.parametrize("kind", ["RayCluster", "RayJob"])
def test_manifest_has_three_labelled_workers_with_declared_claims(kind: str) -> None:
    claims = {claim["metadata"]["name"]: claim["spec"] for claim in documents("PersistentVolumeClaim")}
    (manifest,) = documents(kind)
    groups = node_worker_groups(manifest)
    assert sum(group["maxReplicas"] for group in groups) >= 3
    mounted = []
    for group in groups:
        assert group["labels"]["pool"] == "raft"
        assert "labels" not in group.get("rayStartParams", {}), "the operator refuses it"
        (volume,) = group["template"]["spec"]["volumes"]
        if "emptyDir" in volume:
            assert "s3://" in manifest["spec"]["entrypoint"], "scratch disks need an archive"
        else:
            mounted += [volume["persistentVolumeClaim"]["claimName"]] * group["maxReplicas"]
    for name in mounted:
        assert claims[name]["accessModes"] == ["ReadWriteMany" if mounted.count(name) > 1 else "ReadWriteOnce"]


def test_cluster_launcher_config_matches_rays_schema() -> None:
    schema = json.loads((Path(ray.__file__).parent / "autoscaler" / "ray-schema.json").read_text())
    config = yaml.safe_load(FILES["cluster.yaml"])
    jsonschema.validate(config, schema)
    assert config["head_node_type"] in config["available_node_types"]
    assert sum(each.get("min_workers", 0) for each in config["available_node_types"].values()) <= config["max_workers"]


def test_slurm_script_is_valid_bash() -> None:
    subprocess.run(["bash", "-n"], input=FILES["kv.sbatch"], text=True, check=True)


# --- the programs -----------------------------------------------------------------------------------------------------

CALL_SERVE = """
import sys

from ray import serve

import app

serve.start(proxy_location="Disabled")
handle = serve.run(app.build({"data_dir": sys.argv[1]}))
print("visits", [handle.remote(None).result() for _ in range(3)])
serve.shutdown()
"""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@contextlib.contextmanager
def labelled_cluster(*, dashboard: bool, workers: bool = True) -> Iterator[str]:
    """Run a head and the RayCluster's workers, and kill them all on exit. Yield the head's address."""
    from ray.cluster_utils import Cluster

    cluster = Cluster()
    try:
        ports = {name: free_port() for name in ("gcs_server_port", "dashboard_port", "dashboard_agent_listen_port")}
        patiently(partial(cluster.add_node, num_cpus=2, include_dashboard=dashboard, **ports))
        for index, group in enumerate(node_worker_groups(documents("RayCluster")[0]) if workers else ()):
            labels = {**group["labels"], MACHINE_LABEL: f"m{index}"}  # they share one address here
            patiently(partial(cluster.add_node, num_cpus=0, labels=labels, dashboard_agent_listen_port=free_port()))
        os.environ["RAY_ADDRESS"] = cluster.address
        yield cluster.address
    finally:
        os.environ.pop("RAY_ADDRESS", None)
        cluster.shutdown()


def use_own_environment(ray_tmpdir: str, home: Path) -> None:
    os.environ.update(offline_environment(home), RAY_TMPDIR=ray_tmpdir, RAY_AUTH_MODE="disabled")
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


def run_programs(ray_tmpdir: str, home: Path) -> None:
    code, data = home / "code", str(home / "data")
    code.mkdir()
    for name in ("main.py", "tuning.py", "app.py"):
        (code / name).write_text(FILES[name])
    use_own_environment(ray_tmpdir, home)

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=code, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert done.returncode == 0, done.stdout
        return done.stdout

    with labelled_cluster(dashboard=True):
        assert "visits [1, 2, 3]" in run("python", "-c", CALL_SERVE, data)
        run("python", "-m", "rayraft.cli", "shutdown", "kv")
        assert "run 1" in run("ray", "job", "submit", "--working-dir", ".", "--", "python", "main.py", data)
        assert "run 2" in run("python", "main.py", data)
        assert "scores 4 9" in run("python", "tuning.py", data)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_programs_run_from_serve_a_job_and_tune(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="rr-", ignore_cleanup_errors=True) as short:  # socket paths must be short
        alone(partial(run_programs, short), tmp_path)


def resume_pipeline(ray_tmpdir: str, home: Path) -> None:
    use_own_environment(ray_tmpdir, home)
    (home / "pipeline.py").write_text(FILES["pipeline.py"])
    command = ["python", "pipeline.py", str(home / "data"), str(home / "archive")]
    with (
        labelled_cluster(dashboard=False),
        subprocess.Popen(command, cwd=home, text=True, stdout=subprocess.PIPE) as job,
    ):
        assert job.stdout is not None
        assert "processing 10\n" in job.stdout
        job.kill()
        first = ["processing 10", *(line for line in job.stdout.read().splitlines() if line.startswith("processing"))]
    shutil.rmtree(home / "data")
    with labelled_cluster(dashboard=False):
        output = subprocess.check_output(command, cwd=home, text=True)
    assert f"total {sum(part * part for part in range(100))}" in output
    second = [line for line in output.splitlines() if line.startswith("processing")]
    assert second[-1] == "processing 99"
    assert int(second[0].split()[1]) - int(first[-1].split()[1]) in (0, 1), "only the step in flight may run again"


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_the_rayjob_resumes_its_workflow_on_a_new_cluster(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="rr-", ignore_cleanup_errors=True) as short:
        alone(partial(resume_pipeline, short), tmp_path)
