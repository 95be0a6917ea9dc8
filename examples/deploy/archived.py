"""Like `main.py`, for disks that end with the job. The arguments are `data_dir` and the archive."""

import sys

import ray

import rayraft

ray.init()
data_dir, archive = sys.argv[1:]
kv = rayraft.start(
    rayraft.KeyValue, name="kv", data_dir=data_dir, archive=archive, placement={"pool": "raft"}, start_timeout=600
)
durable = kv.options(durability="archive")
print("run", durable.increment("runs"))
kv.cluster.shutdown()
