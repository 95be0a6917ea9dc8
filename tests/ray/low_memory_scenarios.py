"""Scenarios for `test_memory`. They run in a mount namespace, and set the usage that Ray and nodes see."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.errors import UpgradeFailed
from tests.ray.support import report, signal_node
from tests.support import until

CGROUP = Path("/sys/fs/cgroup")
LIMIT = 2000 << 20


def use(share: float) -> None:
    used = int(share * LIMIT)
    stat = f"anon {used}\nfile 0\nshmem 0\ninactive_file 0\nactive_file 0"
    for name, content in {"memory.max": LIMIT, "memory.stat": stat, "memory.current": used}.items():
        (CGROUP / "new").write_text(f"{content}\n")
        (CGROUP / "new").replace(CGROUP / name)


def events(data: Path) -> str:
    return "".join(file.read_text() for file in data.glob("node-*/events"))


class Blobs:
    def __init__(self) -> None:
        self.blobs: list[bytes] = []

    @rayraft.command
    def grow(self, count: int) -> int:
        self.blobs += [bytes([number]) * (1 << 20) for number in range(count)]
        return len(self.blobs)


class MoreBlobs(Blobs):
    @rayraft.query
    def count(self) -> int:
        return len(self.blobs)


def no_room_to_fork(group: rayraft.Handle, data: Path) -> None:
    group.grow(100)
    starts = events(data).count("started on")
    use(0.9)
    for _ in range(12):
        group.grow(0)
    until(lambda: all(each.replica and each.replica.snapshot > 1 for each in group.cluster.status().values()))
    until(lambda: events(data).count("too little free memory to fork") == 1)
    until(group.cluster.digests)
    group.cluster.backup(data.with_name("backup"))
    with pytest.raises(UpgradeFailed, match="too little memory for an upgrade"):
        group.cluster.upgrade(MoreBlobs)
    use(0.1)
    group.cluster.upgrade(MoreBlobs)
    assert events(data).count("started on") == starts
    copy = rayraft.restore(data.with_name("backup"), name="copy", nodes=1, data_dir=f"{data}-copy", supervise=False)
    assert copy.grow(0) == 100
    copy.cluster.shutdown()


def killed_by_ray(group: rayraft.Handle, data: Path) -> None:
    first = signal_node(group, 1)
    second = until(lambda: (found := report(group, 1)) and found.replica and found.pid != first and found.pid)
    assert "memory" not in events(data)
    assert Path(f"/proc/{second}/oom_score_adj").read_text() == Path("/proc/self/oom_score_adj").read_text()
    use(0.99)
    until(lambda: not Path(f"/proc/{second}").exists())
    use(0.1)
    until(lambda: f"killed by Ray's memory monitor (process {second})" in events(data))


if __name__ == "__main__":
    if os.readlink("/proc/self/ns/mnt") == os.readlink(f"/proc/{os.getppid()}/ns/mnt"):
        sys.exit(
            "this hides the cgroups, so it needs a mount namespace of its own: run tests/ray/process/test_memory.py"
        )
    subprocess.run(["mount", "-t", "tmpfs", "none", str(CGROUP)], check=True)
    use(0.1)
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 << 20)
    try:
        data_dir, settings = Path(sys.argv[1]) / "data", rayraft.Settings(snapshot_entries=8)
        blobs = rayraft.start(Blobs, name="blobs", nodes=1, data_dir=data_dir, settings=settings, supervise=False)
        killed_by_ray(blobs, data_dir)
        no_room_to_fork(blobs, data_dir)
    finally:
        ray.shutdown()
