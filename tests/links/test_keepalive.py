"""An idle link survives a lost keepalive probe, and ends when all are lost."""

import socket
import subprocess
import sys

import pytest

from rayraft.links.handshake import DEAD_CONNECTION_SECONDS, configure_socket
from tests.links.support import in_own_network

# The kernel drops exactly the first probe, however late this script runs. The second rule counts the later probes.
OUTAGE = """
import select, socket, subprocess
from rayraft.links.handshake import configure_socket

def run(command):
    return subprocess.check_output(command.split(), text=True)

def probes():
    return int(run("iptables -w -nvxL INPUT 2").split()[0])

def stays_open_until(count):
    while probes() < count:
        if select.select([client], [], [], 0.05)[0]:
            return False
    return True

run("ip link set lo up")
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted, _ = server.accept()
to_server = f"-p tcp --dport {server.getsockname()[1]}"
run(f"iptables -w -A INPUT {to_server} -m limit --limit 1/hour --limit-burst 1 -j DROP")
run(f"iptables -w -A INPUT {to_server} -j ACCEPT")
configure_socket(client)
assert stays_open_until(3), "one lost probe has closed the link"
assert run("iptables -w -nvxL INPUT 1").split()[0] == "1", "no probe was dropped"
run(f"iptables -w -R INPUT 2 {to_server} -j DROP")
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
