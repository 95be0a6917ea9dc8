"""Store a node's identity and the hash seed that it stands for: ``python -m tests.releases.hash_seed COMMIT``."""

import sys
from pathlib import Path

from rayraft.ray.process.hash_seed import hash_seed
from rayraft.ray.process.node_disk import NodeDisk
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec

DIRECTORY, SEED_FILE = "seeded-node", "seed.txt"


def spec_for(directory: Path, **fields: str) -> NodeSpec:
    return NodeSpec("crawler", 2, str(directory), b"", Settings().replica_config(2), **fields)


if __name__ == "__main__":
    directory = Path(__file__).with_name(sys.argv[1]) / DIRECTORY
    spec = spec_for(directory, cluster_id="6b3f9a10c4d2e87a5b01")
    NodeDisk(spec).format(spec.cluster_id, (2,), (), awaiting=False)
    (directory / SEED_FILE).write_text(f"{hash_seed(spec)}\n")
