"""The configurations in `examples/deploy` are valid, and their programs run."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import ray
import yaml

from tests.docs.pages import ROOT, blocks, links
from tests.docs.session import run
from tests.docs.support import FILES, PLATFORMS_PAGE, cluster_spec, documents, node_worker_groups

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


def pods(kind: str) -> list[tuple[dict[str, str], dict[str, Any]]]:
    """Return the labels and the spec of each pod that KubeRay can create for a manifest."""
    (manifest,) = documents(kind)
    cluster = cluster_spec(manifest)
    found = []
    for group in cluster["headGroupSpec"], *cluster["workerGroupSpecs"]:
        labels = {
            **group["template"].get("metadata", {}).get("labels", {}),
            **group.get("labels", {}),
            "ray.io/cluster": manifest["metadata"]["name"],
            "ray.io/group": group.get("groupName", "headgroup"),
            "ray.io/node-type": "worker" if "groupName" in group else "head",
        }
        found += [(labels, group["template"]["spec"])] * group.get("maxReplicas", 1)
    return found


def selects(selector: dict[str, Any], labels: dict[str, str]) -> bool:
    return selector["matchLabels"].items() <= labels.items()


def test_a_drain_may_evict_one_node_and_one_gateway_but_not_the_head() -> None:
    budgets = [budget["spec"] for budget in documents("PodDisruptionBudget")]
    cluster = [labels for labels, _ in pods("RayCluster")]
    evictions = {}
    for labels in cluster:
        (budget,) = [each for each in budgets if selects(each["selector"], labels)]  # two would block every eviction
        covered = sum(selects(budget["selector"], other) for other in cluster)
        evictions[labels["ray.io/group"]] = covered - budget["minAvailable"]
    assert evictions == {"headgroup": 0, "raft-a": 1, "raft-b": 1, "raft-c": 1, "gateway": 1}


def test_anti_affinity_separates_only_the_pods_of_one_worker_group() -> None:
    everything = [pod for kind in KINDS for pod in pods(kind)]
    separated = [(labels, spec) for labels, spec in everything if "affinity" in spec]
    assert {labels["ray.io/group"] for labels, _ in separated} == {"gateway", "raft"}
    for labels, spec in separated:
        (term,) = spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        for other, _ in everything:
            assert selects(term["labelSelector"], other) == (other == labels)


@pytest.mark.parametrize("kind", ["RayCluster", "RayJob"])
def test_the_head_and_the_nodes_get_the_archives_credentials(kind: str) -> None:
    for labels, spec in pods(kind):
        if labels["ray.io/group"] != "gateway":
            (source,) = spec["containers"][0]["envFrom"]
            assert source["secretRef"]["name"] == "archive-credentials"


def test_prometheus_scrapes_every_pod_with_rays_token() -> None:
    (monitor,) = documents("PodMonitor")
    (cluster,) = documents("RayCluster")
    assert all(selects(monitor["spec"]["selector"], labels) for labels, _ in pods("RayCluster"))
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint["authorization"]["credentials"] == {"name": cluster["metadata"]["name"], "key": "auth_token"}


def test_the_manual_links_to_every_recipe_and_shows_the_real_main_program() -> None:
    assert {f"../../examples/deploy/{name}" for name in FILES if name != "Dockerfile"} <= {*links(PLATFORMS_PAGE)}
    (shown,) = [block.text for block in blocks(ROOT / "docs/operations/deploy.md") if block.title == "main.py"]
    assert FILES["main.py"].endswith(shown)


def test_cluster_launcher_config_matches_rays_schema() -> None:
    schema = json.loads((Path(ray.__file__).parent / "autoscaler" / "ray-schema.json").read_text())
    config = yaml.safe_load(FILES["cluster.yaml"])
    jsonschema.validate(config, schema)
    assert config["head_node_type"] in config["available_node_types"]
    assert sum(each.get("min_workers", 0) for each in config["available_node_types"].values()) <= config["max_workers"]


def test_slurm_script_is_valid_bash() -> None:
    subprocess.run(["bash", "-n"], input=FILES["kv.sbatch"], text=True, check=True)


# --- the programs -----------------------------------------------------------------------------------------------------

# Stands in for a Serve replica. tests/ray/test_applications.py runs a handle in a real one.
CALL_APP = """
import asyncio, sys

build({"data_dir": sys.argv[1]})
print("visits", asyncio.run(Visits.func_or_class(sys.argv[1])(None)))
"""


@pytest.fixture
def python(
    no_groups: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[..., str]:
    """Return a function that runs a program, with one node in place of the labeled workers, and returns its output."""

    def python(code: str, *arguments: Path) -> str:
        monkeypatch.setattr(sys, "argv", ["program.py", *map(str, arguments)])
        run(tmp_path / "program.py", code.replace('placement={"pool": "raft"}', "nodes=1"), monkeypatch)
        return capsys.readouterr().out

    return python


def test_job_serve_and_tune_programs_share_one_group(python: Callable[..., str], tmp_path: Path) -> None:
    data = tmp_path / "data"
    assert "run 1" in python(FILES["main.py"], data)
    assert "run 2" in python(FILES["main.py"], data)
    assert "visits 1" in python(FILES["app.py"] + CALL_APP, data)
    assert "scores 4 9" in python(FILES["tuning.py"], data)


def test_rayjob_program_repeats_no_step_after_its_disks_are_lost(python: Callable[..., str], tmp_path: Path) -> None:
    code, data, archive = FILES["pipeline.py"].replace("100", "3"), tmp_path / "data", tmp_path / "archive"
    assert "processing 2\ntotal 5" in python(code, data, archive)
    shutil.rmtree(data)
    again = python(code, data, archive)
    assert "total 5" in again
    assert "processing" not in again
