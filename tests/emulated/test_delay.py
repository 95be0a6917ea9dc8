"""Network delay between machines. Only lower bounds are checked, because a busy computer can add any delay."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from rayraft.lab.chaos.testbed import machines as machines_module
from rayraft.lab.chaos.testbed.delay import Delay, has_netem
from rayraft.lab.chaos.testbed.delay_line import TUN_DEVICE
from rayraft.lab.chaos.testbed.machines import BedError, Machines, wait_for
from tests.emulated.support import hears

pytestmark = pytest.mark.long

RECEIVE = """
import hashlib, socket
server = socket.create_server(("", 7000))
print(flush=True)
print(hashlib.sha256(server.accept()[0].makefile("rb").read()).hexdigest())
"""
SEND = """
import hashlib, os, socket, sys
data = os.urandom(16 << 20)
socket.create_connection((sys.argv[1], 7000)).sendall(data)
print(hashlib.sha256(data).hexdigest())
"""
ABANDON = """
import os
from rayraft.lab.chaos.testbed.delay_line import DelayLine
line = DelayLine()
line.attach(f"rrt{os.getpid()}", "02:77:00:00:00:01", 1, 0)
print(line.process.pid, flush=True)
input()
"""


@pytest.fixture(params=["netem", "delay line"])
def _each_mechanism(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if not (has_netem() if request.param == "netem" else os.path.exists(TUN_DEVICE)):
        pytest.skip(f"{request.param} is not available here")
    monkeypatch.setattr(machines_module, "has_netem", lambda: request.param == "netem")


def devices(prefix: str) -> list[str]:
    return [name for _, name in socket.if_nameindex() if name.startswith(prefix)]


@pytest.mark.usefixtures("_each_mechanism")
def test_simulated_network_delay_persists_across_machine_restarts_and_partitions() -> None:
    with Machines(3, ray=None, delay=Delay.parse("0,20,60")) as machines:
        assert machines.round_trip_ms(1, 2, 3) >= 10
        assert machines.round_trip_ms(3, 2, 3) >= 40
        machines.kill_machine(3)
        machines.start_machine(3)
        assert machines.round_trip_ms(1, 3, 3) >= 30
        machines.replace_machine(1)
        machines.replace_machine(3)
        assert machines.round_trip_ms(2, 1, 3) >= 10
        assert machines.round_trip_ms(2, 3, 3) >= 40
        machines.cut(1, 2)
        assert not hears(machines, 1, 2, 0.3)
        machines.heal()
        assert machines.round_trip_ms(1, 2, 3) >= 10
        with machines.machine_without_rayraft() as added:
            assert machines.round_trip_ms(added, 3, 3) >= 30
        machines.kill_machine(2)
        with pytest.raises(BedError, match="is unreachable"):
            machines.round_trip_ms(1, 2)
    wait_for(lambda: not devices(machines.network), 20, "a device was left behind")


@pytest.mark.usefixtures("_each_mechanism")
def test_large_transfer_over_a_delayed_link_arrives_intact() -> None:
    with Machines(2, ray=None, delay=Delay.parse(10, 5)) as machines:
        receiver = machines.popen(2, [sys.executable, "-S", "-c", RECEIVE], stdout=subprocess.PIPE)
        assert receiver.stdout is not None
        receiver.stdout.readline()
        sent = machines.run(1, [sys.executable, "-S", "-c", SEND, machines.machines[2].address])
        assert receiver.communicate(timeout=60)[0].decode() == sent


@pytest.mark.skipif(not os.path.exists(TUN_DEVICE), reason=f"needs {TUN_DEVICE}")
def test_delay_process_and_its_devices_are_removed_if_the_parent_dies() -> None:
    with subprocess.Popen([sys.executable, "-c", ABANDON], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        executable = Path(f"/proc/{int(parent.stdout.readline())}/exe")  # unlike its directory, gone for a zombie
        assert executable.exists()
        assert devices(f"rrt{parent.pid}")
        parent.kill()
    wait_for(lambda: not executable.exists() and not devices(f"rrt{parent.pid}"), 20, "the delay line is still there")
