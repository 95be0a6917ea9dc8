"""The files of the deployment recipes."""

import json
from typing import Any

import yaml

from tests.docs.pages import ROOT, blocks

PLATFORMS_PAGE = ROOT / "docs/operations/platforms.md"
RECIPES = ROOT / "examples/deploy"
FILES = {path.name: path.read_text() for path in sorted(RECIPES.iterdir()) if path.is_file()}
# The lines that the manual substitutes for the last one of kv.sbatch, by the titles of their blocks.
SBATCH_ENDINGS = {block.title: block.text for block in blocks(PLATFORMS_PAGE) if block.language == "bash"}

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
