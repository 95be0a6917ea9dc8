"""On a Ray cluster with ``RAY_USE_TLS=1``, links are used and no packet shows a value."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.certificates import create_certificates
from tests.links.support import in_own_network

PROGRAM = """
import os, signal, socket, subprocess, sys, threading
import ray, rayraft
from rayraft.links import link
from rayraft.links.tls import TlsSocket
from tests.support import until

SECRET, CONTROL = b"a confidential value", b"the capture works"
subprocess.run("ip link set lo up".split(), check=True)
capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))  # all packets of this namespace
leaks, saw_control = [], threading.Event()

def inspect():
    while packet := capture.recv(1 << 17):
        if SECRET in packet:
            leaks.append(packet)
        if CONTROL in packet:
            saw_control.set()

def is_linked():
    kv.count()
    reports = kv.cluster.status().values()
    return all(report.callers >= 2 for report in reports) and link.link_thread().links

ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
threading.Thread(target=inspect, daemon=True).start()
try:
    kv = rayraft.start(rayraft.KeyValue, name="kv", data_dir=sys.argv[1], supervise=False)
    until(is_linked, what="links")
    for key in range(8):
        kv.put(str(key), SECRET * 10**(key % 6))
    assert {type(each._sock) for each in link.link_thread().links.copy().values()} == {TlsSocket}
    os.kill(kv.cluster.status()[kv.cluster.leader()].pid, signal.SIGKILL)
    for key in range(8):
        assert kv.get(str(key)) == SECRET * 10**(key % 6)
        kv.put(str(key), SECRET)
    with socket.socket(type=socket.SOCK_DGRAM) as control:
        control.bind(("127.0.0.1", 0))
        until(lambda: control.sendto(CONTROL, control.getsockname()) and saw_control.is_set(), what="the capture")
    print("leaks:", len(leaks), flush=True)
finally:
    ray.shutdown()
"""


@pytest.mark.cluster
@pytest.mark.usefixtures("light_ray")
@pytest.mark.release
def test_links_are_encrypted_and_survive_a_failover(tmp_path: Path) -> None:
    command = in_own_network(sys.executable, "-c", PROGRAM, str(tmp_path / "kv"))
    environment = os.environ | create_certificates(tmp_path / "tls").ray_environment()
    done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=Path(__file__).parents[3])
    assert "leaks: 0" in done.stdout, done.stdout + done.stderr[-3000:]
