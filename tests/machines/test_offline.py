"""No Ray that the tests or the lab start connects to a cloud metadata address."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from rayraft.lab.chaos.machines import why_not
from rayraft.lab.offline import BOOTSTRAP_CONFIG
from tests.machines import offline_probe

CAN_TRACE = os.geteuid() == 0 and all(map(shutil.which, ("strace", "unshare", "ip")))
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.long,
    pytest.mark.skipif(not CAN_TRACE, reason="needs root, strace, unshare and ip"),
]


def metadata_connections(kind: str, trace: Path, home: Path) -> list[str]:
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment.pop("RAY_ADDRESS", None)
    strace = ["strace", "--follow-forks", "--seccomp-bpf", "--trace=connect", f"--output={trace}"]
    with tempfile.TemporaryDirectory(prefix="ray", dir="/tmp") as directory:
        subprocess.run(
            [
                "unshare",
                "--net",
                "--pid",
                "--kill-child",
                "--mount-proc",
                *strace,
                sys.executable,
                "-m",
                offline_probe.__name__,
                kind,
            ],
            env=environment | {"HOME": str(home), "RAY_TMPDIR": directory},
            cwd=Path(__file__).parents[2],
            check=True,
        )
    connections = [line for line in trace.read_text().splitlines() if "AF_INET" in line]
    assert connections, "strace saw none of Ray's own connections"
    return [
        line for line in connections if f'htons(80), sin_addr=inet_addr("{offline_probe.METADATA_ADDRESS}")' in line
    ]


def test_home_directory_used_by_tests_stops_ray_from_contacting_cloud_metadata(tmp_path: Path) -> None:
    assert not metadata_connections("plain", tmp_path / "trace", Path.home())
    assert metadata_connections("plain", tmp_path / "trace", tmp_path)


@pytest.mark.parametrize("kind", ["tool", "machines"])
def test_lab_tools_do_not_contact_cloud_metadata_with_an_empty_home(kind: str, tmp_path: Path) -> None:
    if kind == "machines" and (reason := why_not()):
        pytest.skip(reason)
    assert not metadata_connections(kind, tmp_path / "trace", tmp_path)
    assert not (tmp_path / BOOTSTRAP_CONFIG).exists()
