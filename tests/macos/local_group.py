"""A local group's life, run by `test_macos.py` as a program of its own."""

from __future__ import annotations

import os
import select
import subprocess
import sys
from pathlib import Path

import ray

import rayraft
from tests.ray.support import assert_equal_states, report, signal_node
from tests.support import until


class Probed(rayraft.KeyValue):
    @rayraft.query(merge=any)
    def has_linux_calls(self) -> bool:
        return hasattr(select, "epoll") or hasattr(os, "fdatasync")


def main(data: Path) -> None:
    address = ray.get_runtime_context().gcs_address
    kv = rayraft.start(Probed, name="kv", data_dir=data / "kv")
    assert not hasattr(select, "epoll")
    assert not kv.has_linux_calls(), "nodes must not have them either"
    large = os.urandom(5 << 20)  # more than a socket takes at once, and than a snapshot writes between two syncs
    kv.put("large", large)
    assert not any(kv.cluster.take_snapshot().values())
    kv.cluster.backup(data / "backup")
    leader = kv.cluster.leader()
    killed = signal_node(kv, leader)
    kv.put("after", "the kill")
    until(lambda: (found := report(kv, leader)) and found.pid != killed, what="the node's restart")
    assert_equal_states(kv)
    kv.cluster.shutdown()

    kv = rayraft.start(Probed, name="kv", data_dir=data / "kv", supervise=False)
    assert kv.scan() == [("after", "the kill"), ("large", large)]
    kv.cluster.shutdown()

    sharded = rayraft.start(Probed, name="sharded", nodes=1, shards=2, data_dir=data / "sharded", supervise=False)
    assert not sharded.has_linux_calls()
    coord = rayraft.start(rayraft.Coordinator, name="coord", nodes=1, data_dir=data / "coord", supervise=False)
    cli = [sys.executable, "-m", "rayraft.cli"]
    job = [*cli, "put", "--address", address, "sharded", "key", "value"]
    subprocess.run([*cli, "lock", "--address", address, "coord", "nightly", "--", *job], check=True)
    assert sharded.scan() == [("key", "value")]
    die = "import os, rayraft; held = rayraft.Lock(rayraft.connect('coord'), 'nightly').acquire(); os._exit(0)"
    subprocess.run([sys.executable, "-c", die], env={**os.environ, "RAY_ADDRESS": address}, check=True)
    assert rayraft.Lock(coord, "nightly").acquire(timeout=60), "a dead holder is noticed before it is given up"


if __name__ == "__main__":
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 << 20)
    try:
        main(Path(sys.argv[1]))
    finally:
        ray.shutdown()
