"""After each kind of planned stop, no command is lost or runs again. Each job has a Ray cluster of its own."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rayraft.archive.chain import Chain
from rayraft.archive.restoring import archived_entries, point_of
from rayraft.archive.urls import open_bucket

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]

# A command that is replayed once its marker exists loses its value.
JOB = """
import os, shutil, signal, sys, threading
from pathlib import Path
import ray, rayraft

root = Path(sys.argv[1])

class Values:
    def __init__(self):
        self.values, self.ticks = [], 0

    @rayraft.command
    def add(self, value, marker):
        if not os.path.exists(marker):
            self.values.append(value)

    @rayraft.command
    def tick(self):
        self.ticks += 1
        rayraft.after(0.05, self.tick)

    @rayraft.query
    def all(self):
        return self.values

def start():
    archive = rayraft.Archive(root / "archive", interval_s=5)
    return rayraft.start(Values, name="values", nodes=1, data_dir=root / "data", archive=archive, supervise=False)

def add_and_forbid_replay(value):
    values.add(value, str(root / value))
    (root / value).touch()

ray.init(address="local", num_cpus=1, include_dashboard=False)
values = start()
"""
# The store is unreachable from before the last command until the job ends, so only the final upload can save it.
FIRST = """
values.tick()  # so that it is never idle
add_and_forbid_replay("restart")
values.cluster.restart_nodes(allow_downtime=True)
(root / "volume").rename(root / "unmounted")
add_and_forbid_replay("the last value")
try:
    signal.raise_signal(signal.SIGTERM)
finally:
    print("alarm:", signal.getitimer(signal.ITIMER_REAL)[0], flush=True)
    (root / "unmounted").rename(root / "volume")
"""
SECOND = """
add_and_forbid_replay("shutdown")
values.cluster.shutdown()
values = start()
add_and_forbid_replay("release")
values.cluster.shutdown()
shutil.rmtree(root / "data")
values = start()
assert (found := values.all()) == ["restart", "the last value", "shutdown", "release"], found
values.cluster.shutdown()
"""
SHUTDOWN_BESIDE_CALLING_THREADS = """
store = rayraft.start(rayraft.KeyValue, name="store", nodes=1, data_dir=root / "store", supervise=False)
ends, under_way = [], threading.Barrier(5)

def write():
    store.put("k", b"x")
    under_way.wait()
    try:
        while True:
            store.put("k", b"x")
    except rayraft.ClientClosed as error:
        ends.append(error)

threads = [threading.Thread(target=write) for _ in range(4)]
for thread in threads:
    thread.start()
under_way.wait()
ray.shutdown()
for thread in threads:
    thread.join()
assert len(ends) == 4 and not ray.is_initialized()
"""


def run_job(ending: str, root: Path, status: int) -> str:
    job = subprocess.run([sys.executable, "-c", JOB + ending, str(root)], capture_output=True, text=True)
    assert job.returncode == status, job.stderr
    assert "was skipped" not in job.stderr
    return job.stdout


def assert_released_with(value: bytes, archive: Path) -> None:
    chain = Chain(open_bucket(str(archive)))
    head = chain.head()
    assert head is not None
    assert not head.lease
    point = point_of(chain.url, head)
    restored = [entry.data for segment in archived_entries(chain, point) for entry in segment]
    restored += chain.snapshot_parts(point.base) if point.base.index else ()
    assert any(value in data for data in restored)


@pytest.mark.release
def test_restart_sigterm_shutdown_and_archive_leave_nothing_to_replay(tmp_path: Path) -> None:
    (tmp_path / "volume").mkdir()
    (tmp_path / "archive").symlink_to(tmp_path / "volume")
    assert "alarm: 0.0\n" in run_job(FIRST, tmp_path, signal.SIGTERM)  # or a slow upload would be aborted
    assert_released_with(b"the last value", tmp_path / "archive")
    run_job(SECOND + SHUTDOWN_BESIDE_CALLING_THREADS, tmp_path, 0)
