"""After a crash, a package that computes other values is refused from disk and from the archive."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.urls import open_bucket
from rayraft.ray import settings
from tests.ray.local_machines import alone
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]


def crash_and_upgrade(root: Path) -> None:
    class Readings:
        def __init__(self) -> None:
            self.areas: list[int] = []

        @rayraft.command
        def add(self, width: int) -> None:
            import curves

            self.areas.append(width * curves.HEIGHT)

        @rayraft.query
        def total(self) -> int:
            return sum(self.areas)

    def start(height: int, **more: Any) -> rayraft.Handle:
        (packages / "curves.py").write_text(f"HEIGHT = {height}\n")
        options = {"nodes": 1, "data_dir": root / "data", "archive": root / "archive", "supervise": False}
        return rayraft.start(Readings, name="readings", takeover=True, **options, **more)

    def archived_snapshot_term() -> int:
        head = Chain(open_bucket(str(root / "archive"))).head()
        return head.base.term if head and head.base else 0

    (packages := root / "site-packages").mkdir()
    os.environ["PYTHONPATH"] = os.pathsep.join([str(packages), os.environ.get("PYTHONPATH", "")])
    settings.IDLE_SNAPSHOT_DELAY_SECONDS = None
    ray.init("local", num_cpus=1, include_dashboard=False)
    try:
        readings = start(1)
        readings.cluster.flush_archive()
        readings.add(7)
        readings.cluster.flush_archive()
        readings.cluster._terminate()
        for _ in ("from disk", "from the archive"):
            with pytest.raises(rayraft.ReplayRefused, match=r"add\(7\).* other packages: curves"):
                start(100)
            shutil.rmtree(root / "data")
        assert start(1).total() == 7
        rayraft.connect("readings").cluster.shutdown()
        shutil.rmtree(root / "data")
        readings = start(100)
        assert readings.total() == 7

        readings.add(1)
        readings.cluster._terminate()
        readings = start(100_000, settings=rayraft.Settings(replay_check="outcomes"))
        readings.add(0)
        last = readings.cluster.leader_report()[1]
        until(lambda: archived_snapshot_term() == last.term)
        readings.cluster._terminate()
        shutil.rmtree(root / "data")
        assert start(100_000).total() == 100_007
    finally:
        ray.shutdown()


@pytest.mark.release
def test_old_package_restores_everything_and_a_shutdown_then_allows_the_upgrade(tmp_path: Path) -> None:
    alone(crash_and_upgrade, tmp_path)
