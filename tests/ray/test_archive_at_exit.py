"""A job that does not end normally still archives its last commands."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rayraft.archive.chain import Chain
from rayraft.archive.restoring import archived_entries, point_of
from rayraft.archive.urls import open_bucket

pytestmark = pytest.mark.cluster

# The store is unreachable from before the last command until the job ends, so only the final upload can save it.
JOB = """
import signal, sys
from pathlib import Path
import ray, rayraft

root = Path(sys.argv[1])
(root / "volume").mkdir()
(root / "archive").symlink_to(root / "volume")
ray.init(address="local", num_cpus=1, include_dashboard=False)
archive = rayraft.Archive(root / "archive", interval_s=5)
kv = rayraft.start(rayraft.KeyValue, name="kv", nodes=1, data_dir=root / "data", archive=archive)
(root / "volume").rename(root / "unmounted")
kv.put("key", "the last value")
try:
    {ending}
finally:
    print("alarm:", signal.getitimer(signal.ITIMER_REAL)[0], flush=True)
    (root / "unmounted").rename(root / "volume")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("ending", "status"),
    [
        pytest.param("signal.raise_signal(signal.SIGTERM)", signal.SIGTERM, id="SIGTERM"),
        pytest.param("raise RuntimeError", 1, id="exception"),
    ],
)
def test_last_commands_are_archived_on_sigterm_or_an_exception(tmp_path: Path, ending: str, status: int) -> None:
    command = [sys.executable, "-c", JOB.format(ending=ending), str(tmp_path)]
    job = subprocess.run(command, capture_output=True, text=True)
    assert job.returncode == status, job.stderr
    assert "alarm: 0.0\n" in job.stdout  # or a slow upload would be aborted
    chain = Chain(open_bucket(str(tmp_path / "archive")))
    head = chain.head()
    assert head is not None
    assert not head.lease
    point = point_of(chain.url, head)
    restored = [entry.data for segment in archived_entries(chain, point) for entry in segment]
    restored += chain.snapshot_parts(point.base) if point.base.index else ()
    assert any(b"the last value" in data for data in restored)
