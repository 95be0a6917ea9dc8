"""Start or resume a group on the machines with the Ray label `pool=raft`. The argument is its `data_dir`."""

import sys

import ray

import rayraft

ray.init()
kv = rayraft.start(rayraft.KeyValue, name="kv", data_dir=sys.argv[1], placement={"pool": "raft"}, start_timeout=600)
print("run", kv.increment("runs"))
