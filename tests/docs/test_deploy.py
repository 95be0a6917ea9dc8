"""The configurations in docs/deploy*.md are valid, and their programs run on a cluster with labelled workers."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
from functools import cache, partial
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import ray
import yaml

from tests.docs.support import (
    FILES,
    cluster_spec,
    documents,
    labelled_cluster,
    node_worker_groups,
    use_own_environment,
)
from tests.ray.machines import alone

KINDS = ("RayCluster", "RayJob", "RayService")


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


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_documented_kuberay_manifest_validates_against_its_crd_schema(kind: str) -> None:
    (manifest,) = documents(kind)
    assert manifest["apiVersion"] == "ray.io/v1"
    crd_validator(kind).validate(manifest)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_crd_validation_rejects_unknown_fields(kind: str) -> None:
    (manifest,) = documents(kind)
    cluster_spec(manifest)["workerGroupSpecs"][0]["template"]["spec"]["containers"][0]["volumeMount"] = []
    with pytest.raises(jsonschema.ValidationError, match="'volumeMount' was unexpected"):
        crd_validator(kind).validate(manifest)


@pytest.mark.parametrize("kind", ["RayCluster", "RayJob"])
def test_kuberay_manifest_has_three_labelled_workers_and_declares_their_volume_claims(kind: str) -> None:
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
def test_example_programs_run_under_ray_serve_ray_jobs_and_tune(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="rr-", ignore_cleanup_errors=True) as short:  # socket paths must be short
        alone(partial(run_programs, short), tmp_path)


def resume_pipeline(ray_tmpdir: str, home: Path) -> None:
    use_own_environment(ray_tmpdir, home)
    # Step 50 blocks while stdin is open, so the first job cannot finish before a late kill.
    program = FILES["pipeline.py"].replace("flush=True)", "flush=True); part == 50 and sys.stdin.read()")
    (home / "pipeline.py").write_text(program)
    command = ["python", "pipeline.py", str(home / "data"), str(home / "archive")]
    with (
        labelled_cluster(dashboard=False),
        subprocess.Popen(command, cwd=home, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job,
    ):
        assert job.stdout is not None
        assert "processing 10\n" in job.stdout
        job.kill()
        first = ["processing 10", *(line for line in job.stdout.read().splitlines() if line.startswith("processing"))]
    shutil.rmtree(home / "data")
    with labelled_cluster(dashboard=False):
        output = subprocess.check_output(command, cwd=home, text=True, stdin=subprocess.DEVNULL)
    assert f"total {sum(part * part for part in range(100))}" in output
    second = [line for line in output.splitlines() if line.startswith("processing")]
    assert second[-1] == "processing 99"
    assert int(second[0].split()[1]) - int(first[-1].split()[1]) in (0, 1), "only the step in flight may run again"


@pytest.mark.long
@pytest.mark.cluster
def test_the_rayjob_resumes_its_workflow_on_a_new_cluster(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="rr-", ignore_cleanup_errors=True) as short:
        alone(partial(resume_pipeline, short), tmp_path)
