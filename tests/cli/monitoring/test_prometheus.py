"""A real Prometheus reads the metrics of a real Ray cluster."""

import importlib.util
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.cluster
@pytest.mark.release
def test_dashboard_has_data_and_no_alert_fires_on_a_real_cluster(tmp_path: Path) -> None:
    if importlib.util.find_spec("aiohttp") is None:
        pytest.skip("needs Ray's own metrics: pip install 'ray[default]'")
    if shutil.which("prometheus") is None:
        pytest.skip("needs prometheus (Debian: prometheus)")
    done = subprocess.run(
        [sys.executable, "-m", "tests.cli.monitoring.live", str(tmp_path)],
        cwd=Path(__file__).parents[3],
        text=True,
        capture_output=True,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == {"panels without data": [], "alerts": []}
