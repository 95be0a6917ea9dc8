"""The manifests of the deployment pages."""

from __future__ import annotations

import json
from typing import Any

import yaml

from tests.docs.pages import ROOT, blocks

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
