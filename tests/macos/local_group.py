"""A local group's life, run by `test_macos.py` as a program of its own."""

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import ray

import rayraft


class Probed(rayraft.KeyValue):
    @rayraft.query(merge=any)
    def has_linux_calls(self) -> bool:
        return hasattr(select, "epoll") or hasattr(os, "fdatasync")


def main(address: str, data: Path) -> None:
    kv = rayraft.start(Probed, name="kv", nodes=1, data_dir=data / "kv", supervise=False)
    assert not hasattr(select, "epoll")
    assert not kv.has_linux_calls(), "nodes must not have them either"
    large = os.urandom(5 << 20)  # more than a socket takes at once, and than a snapshot writes between two syncs
    kv.put("large", large)
    assert not any(kv.cluster.take_snapshot().values())
    kv.cluster.backup(data / "backup")
    os.kill(kv.cluster.leader_report()[0].pid, signal.SIGKILL)
    kv.put("after", "the kill")
    assert kv.scan() == [("after", "the kill"), ("large", large)]

    coord = rayraft.start(rayraft.Coordinator, name="coord", nodes=1, data_dir=data / "coord", supervise=False)
    die = "import os, rayraft; held = rayraft.Lock(rayraft.connect('coord'), 'nightly').acquire(); os._exit(0)"
    subprocess.run([sys.executable, "-c", die], env={**os.environ, "RAY_ADDRESS": address}, check=True)
    assert rayraft.Lock(coord, "nightly").acquire(timeout=60), "a dead holder is noticed before it is given up"


if __name__ == "__main__":
    ray.init(sys.argv[1], runtime_env={"env_vars": {"PYTHONPATH": os.environ["PYTHONPATH"]}})
    main(sys.argv[1], Path(sys.argv[2]))
