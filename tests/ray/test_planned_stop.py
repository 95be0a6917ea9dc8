"""After each kind of planned stop, no command runs again, on real nodes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.long]

# A command that is replayed once its marker exists loses its value.
JOB = """
import os, shutil, sys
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
    return rayraft.start(Values, name="values", nodes=1, data_dir=root / "data", archive=root / "archive")

def add_and_forbid_replay(value):
    values.add(value, str(root / value))
    (root / value).touch()

ray.init(address="local", num_cpus=1, include_dashboard=False)
values = start()
"""
FIRST = """
values.tick()  # so that it is never idle
add_and_forbid_replay("restart")
values.cluster.restart_nodes(allow_downtime=True)
add_and_forbid_replay("shutdown")
values.cluster.shutdown()
values = start()
add_and_forbid_replay("exit")
"""
SECOND = """
add_and_forbid_replay("release")
values.cluster.shutdown()
shutil.rmtree(root / "data")
assert (found := start().all()) == ["restart", "shutdown", "exit", "release"], found
"""


def test_restart_shutdown_exit_and_archive_leave_nothing_to_replay(tmp_path: Path) -> None:
    for ending in (FIRST, SECOND):
        job = subprocess.run([sys.executable, "-c", JOB + ending, str(tmp_path)], capture_output=True, text=True)
        assert job.returncode == 0, job.stderr
        assert "was skipped" not in job.stderr
