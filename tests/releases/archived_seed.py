"""Store a header with a seed, and a node restored from it: ``python -m tests.releases.archived_seed COMMIT``."""

import sys
from pathlib import Path

from rayraft.archive.records import ArchivedSnapshot, RecordHeader, RecordKind, encode_record
from rayraft.ray.process.hash_seed import hash_seed, restored_key, seed_number
from rayraft.ray.process.node_disk import NodeDisk
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec

DIRECTORY, RECORD_FILE, SEED_FILE = "restored-node", "record", "seed.txt"
RECORD_NUMBER = 5


def spec_for(directory: Path, node: int, **fields: str) -> NodeSpec:
    return NodeSpec("crawler", node, str(directory), b"", Settings().replica_config(node), **fields)


if __name__ == "__main__":
    directory = Path(__file__).with_name(sys.argv[1]) / DIRECTORY
    writer = spec_for(directory, 3, cluster_id="6b3f9a10c4d2e87a5b01")
    base = ArchivedSnapshot(20, 2, 1, 100, 100, seed_number=seed_number(writer))
    header = RecordHeader(
        number=RECORD_NUMBER,
        kind=RecordKind.NOTE,
        group="crawler",
        epoch=1,
        cluster_id=writer.cluster_id,
        time=0.0,
        base=base,
    )
    key = restored_key(writer.cluster_id, base.seed_number)
    restored = spec_for(directory, 1, cluster_id="6b3f9a20d5e3f98b6c12", seed_key=key)
    NodeDisk(restored).format(restored.cluster_id, (1,), (), awaiting=False)
    (directory / RECORD_FILE).write_bytes(encode_record(header))
    (directory / SEED_FILE).write_text(f"{hash_seed(writer)}\n")
