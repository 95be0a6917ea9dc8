"""A real Prometheus reads the metrics of a real Ray cluster."""

from __future__ import annotations

import importlib.util
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.disks.support import small_disk


@pytest.mark.slow
@pytest.mark.cluster
def test_dashboard_has_data_and_alerts_track_failures_on_a_real_cluster(tmp_path: Path) -> None:
    if importlib.util.find_spec("aiohttp") is None:
        pytest.skip("needs Ray's own metrics: pip install 'ray[default]'")
    if shutil.which("prometheus") is None:
        pytest.skip("needs prometheus (Debian: prometheus)")
    with small_disk(tmp_path / "data", 512 << 20):
        done = subprocess.run(
            [sys.executable, "-m", "tests.monitoring.live", str(tmp_path)],
            cwd=Path(__file__).parents[2],
            text=True,
            capture_output=True,
        )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == {
        "panels without data": [],
        "well": [],
        "leader killed": ["RayraftNodeDown"],
        "majority killed": ["RayraftNoLeader", "RayraftNodeDown"],
        "started again": [],
        "disk filled": ["RayraftDiskFull", "RayraftNoLeader"],
        "room made": [],
    }
