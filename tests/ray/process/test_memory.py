"""Nodes in a container with little memory: what they still do, what they refuse, and what their events say."""

import json
import os
import subprocess
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from rayraft.ray.process.hosting.guest import HostedRuntime
from rayraft.ray.process.oom import (
    LAST_PROCESS_FILE,
    MemoryPressureMonitor,
    record_clean_exit,
    record_low_memory,
    record_oom_kill,
)
from rayraft.replica.memory.headroom import MemoryUsage
from rayraft.storage.event_log import EventLog
from tests.ray.process.support import container, events
from tests.replica.containers import GB, Container

__all__ = ["container"]  # fixtures

LOWERED = """
from pathlib import Path
from rayraft.ray.process.priority import lower_oom_score
score = Path("/proc/self/oom_score_adj")
score.write_text("1000")
lower_oom_score()
print(score.read_text())
"""


def test_memory_pressure_is_logged_once_per_episode(container: Container, tmp_path: Path) -> None:
    watch = MemoryPressureMonitor(partial(record_low_memory, EventLog(tmp_path)))
    for used, noted in ((8, 0), (14, 1), (15, 1), (13, 1), (14, 1), (8, 1), (15, 2)):
        container.write("cgroup/memory.current", used * GB)
        watch.check()
        assert len(events(tmp_path)) == noted
    assert "is low on memory: 15,032 MB of 17,180 MB" in events(tmp_path)[0]


def test_hosted_node_gets_memory_warnings_from_its_start_until_it_stops(container: Container) -> None:
    runtime, stopped, warnings = HostedRuntime(Mock(), ""), threading.Event(), list[MemoryUsage]()
    from_host = MemoryUsage(14 * GB, 16 * GB)
    runtime.on_low_memory(from_host)
    container.write("cgroup/memory.current", 15 * GB)
    runtime.watch_memory(warnings.append, stopped)
    runtime.on_low_memory(from_host)
    stopped.set()
    runtime.on_low_memory(from_host)
    assert [each.used for each in warnings] == [15 * GB, 14 * GB]


@pytest.mark.parametrize(("kills", "stopped", "noted"), [(5, False, True), (4, False, False), (5, True, False)])
def test_oom_kill_is_logged_only_if_the_cgroup_counted_one_and_the_node_exited_uncleanly(
    container: Container, tmp_path: Path, kills: int, stopped: bool, noted: bool
) -> None:
    container.write("cgroup/memory.events", "oom 9\noom_kill 4")
    record_oom_kill(str(tmp_path))
    record = tmp_path / LAST_PROCESS_FILE
    record.write_text(json.dumps(json.loads(record.read_text()) | {"pid": 1}))
    if stopped:
        record_clean_exit(str(tmp_path))
    container.write("cgroup/memory.events", f"oom 9\noom_kill {kills}")
    record_oom_kill(str(tmp_path))
    for thread in threading.enumerate():
        if thread.name == "rayraft-oom":  # a slow lookup records its event in the background
            thread.join()
    assert ["run out of memory and killed 1 of" in what for what in events(tmp_path)] == [True] * noted


@pytest.mark.skipif(sys.platform != "linux", reason="oom_score_adj is Linux's")
def test_a_node_takes_the_oom_score_of_its_raylet() -> None:
    own = int(Path("/proc/self/oom_score_adj").read_text())
    lowered = subprocess.run([sys.executable, "-c", LOWERED], capture_output=True, check=True, timeout=120)
    if own == 1000:
        pytest.skip("this process has the highest score itself")
    assert int(lowered.stdout) == own


@pytest.mark.cluster
@pytest.mark.release
def test_node_with_little_memory_takes_snapshots_refuses_upgrades_and_reports_why_it_was_killed() -> None:
    """Run `tests.ray.low_memory_scenarios` where Ray and the nodes see cgroup files that it writes."""
    private = ["unshare", "--mount", "--propagation=private"]
    if os.geteuid() or subprocess.run([*private, "true"], check=False).returncode:
        pytest.skip("a mount namespace needs root")
    with tempfile.TemporaryDirectory(prefix="rr") as directory:
        done = subprocess.run(
            [*private, sys.executable, "-m", "tests.ray.low_memory_scenarios", directory],
            # The Ray of other tests runs without a memory monitor, and leaves that setting in the environment.
            env={**os.environ, "RAY_TMPDIR": directory, "RAY_memory_monitor_refresh_ms": "250"},
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
    assert done.returncode == 0, done.stderr
