"""A sharded object starts, serves and fails over by Ray calls where links are blocked."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.links.support import in_own_network

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]

PROGRAM = """
import os, signal, subprocess, sys
import ray, rayraft

data_dir, *commands = sys.argv[1:]
for command in commands:
    subprocess.run(command.split(), check=True)
ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
try:
    settings = rayraft.Settings(link_ports=(7000, 7100))
    kv = rayraft.start(rayraft.KeyValue, name="kv", shards=2, data_dir=data_dir, supervise=False, settings=settings)
    for key in range(8):
        kv.put(str(key), 0)
    shard = kv.cluster.groups[0]
    reports = shard.status()
    assert not any(report.callers for report in reports.values())
    os.kill(reports[shard.leader()].pid, signal.SIGKILL)
    for key in range(8):
        kv.put(str(key), 1)
    print("served", kv.count(), flush=True)
finally:
    ray.shutdown()
"""


def assert_serves(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    assert "served 8" in done.stdout, done.stderr[-3000:]


@pytest.mark.release
def test_sharded_object_serves_when_a_firewall_blocks_direct_links(tmp_path: Path) -> None:
    rule = "iptables -w -A INPUT -p tcp --dport 7000:7100 -j DROP"
    assert_serves(in_own_network(sys.executable, "-c", PROGRAM, str(tmp_path), "ip link set lo up", rule))
