"""Store two successive backups of a `KeyValue` with two shards. The files of each have their own backup ID."""

import sys
import tempfile

import ray

import rayraft
from tests.releases.calls import HERE

SAMPLE_NAME = "sharded-backups"
NIGHTS = "monday", "tuesday"
KEYS = [f"key-{number}" for number in range(10)]


if __name__ == "__main__":
    ray.init(num_cpus=2, include_dashboard=False)
    with tempfile.TemporaryDirectory() as directory:
        store = rayraft.start(rayraft.KeyValue, name="kv", shards=2, nodes=1, data_dir=directory)
        for night in NIGHTS:
            for key in KEYS:
                store.put(key, night)
            store.cluster.backup(HERE / sys.argv[1] / SAMPLE_NAME / night)
        store.cluster.shutdown()
