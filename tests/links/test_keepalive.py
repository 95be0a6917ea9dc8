"""An idle link survives a lost keepalive probe, and ends when all are lost."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from rayraft.links.handshake import DEAD_CONNECTION_SECONDS, configure_socket
from tests.links.support import in_own_network

# Drops everything until the rule has counted a probe. A link that is still open afterwards sends further probes.
OUTAGE = """
import select, socket, subprocess
from rayraft.links.handshake import configure_socket

def run(command):
    return subprocess.check_output(command.split(), text=True)

def probes():
    return int(run("iptables -w -nvxL INPUT 1").split()[0])

def stays_open_until(count):
    while probes() < count:
        if select.select([client], [], [], 0.05)[0]:
            return False
    return True

run("ip link set lo up")
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted, _ = server.accept()
configure_socket(client)
rule = f"iptables -w -R INPUT 1 -p tcp --dport {server.getsockname()[1]} -j "
run("iptables -w -A INPUT -j ACCEPT")
run(rule + "DROP")
assert stays_open_until(1)
run(rule + "ACCEPT")
assert stays_open_until(3), "one lost probe has closed the link"
run(rule + "DROP")
assert not stays_open_until(10), "the link outlives its peer"
"""


def test_at_least_three_keepalive_probes_fit_in_the_dead_connection_timeout() -> None:
    with socket.socket() as sock:
        configure_socket(sock)
        idle = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        interval = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL)
    assert len(range(idle, DEAD_CONNECTION_SECONDS, interval)) >= 3


@pytest.mark.long
def test_an_idle_link_survives_a_short_outage() -> None:
    command = in_own_network(sys.executable, "-c", OUTAGE)
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
