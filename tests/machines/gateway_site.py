"""Three machines: a Ray cluster with gateways, a load balancer, and a laptop that can reach only the balancer."""

from __future__ import annotations

import os
import re
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any

from rayraft.lab.chaos.machines import HEAD, BedError, Machine, Machines, RayOptions, paused, wait_for
from tests.conftest import LIGHT_RAY
from tests.machines import gateway_agents, gateway_balancer
from tests.machines.other_python import client_python
from tests.machines.support import STEADY

CLUSTER, BALANCER, LAPTOP = HEAD, 2, 3
PUBLIC_PORT, GATEWAY_PORTS = 7450, (7451, 7452)
WAIT_SECONDS = 120.0


class Agent:
    """Calls the methods of an object from `gateway_agents`, which lives in a process on one of the machines."""

    def __init__(self, site: Site, machine: int, python: str, cls: type) -> None:
        address = site.shared / f"{cls.__name__}-{secrets.token_hex(4)}"
        self._site, self._machine = site, machine
        self._command = [python, "-m", gateway_agents.__name__, cls.__name__, str(address)]
        self.process = site.spawn(machine, self._command, address.name, ready="listening")
        self._connection = Client(str(address))

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._call, method)

    def _call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        self._connection.send((method, args, kwargs))
        if not self._connection.poll(WAIT_SECONDS):
            raise BedError(f"{method} did not return within {WAIT_SECONDS:g} s")
        result, error = self._connection.recv()
        assert error is None, error
        return result

    def exit(self) -> None:
        """Make the process exit normally, and wait until it has."""
        self._connection.close()
        assert self.process.wait(WAIT_SECONDS) == 0

    @contextmanager
    def suspended(self) -> Iterator[None]:
        (process,) = self._site.processes(self._machine, " ".join(self._command))
        try:
            with paused(process):
                yield
        finally:
            os.kill(self.process.pid, signal.SIGCONT)  # nsenter stops along with its child


class Site(Machines):
    """Each machine has its own network and PID namespaces, so the nodes cannot check on the laptop's processes."""

    def __init__(self) -> None:
        super().__init__(3, ray=RayOptions(durable_head=False, environment=LIGHT_RAY | STEADY))
        self.token = secrets.token_hex(32)
        self.gateways: dict[int, subprocess.Popen[bytes]] = {}
        self._logs: list[Path] = []
        self._fingerprint = ""

    def __enter__(self) -> Site:
        super().__enter__()
        self.cut(LAPTOP, CLUSTER)
        (self.shared / "token").write_text(self.token)
        return self

    def __exit__(self, *exception: object) -> None:
        for log in self._logs:  # pytest shows them after a failure
            print(f"--- {log.name}\n{log.read_text(errors='replace')[-4000:]}")
        self.close()

    def _start_ray(self, machine: Machine, options: RayOptions) -> Any:
        return super()._start_ray(machine, options) if machine.index == CLUSTER else None

    def spawn(self, machine: int, command: Sequence[str], name: str, ready: str) -> subprocess.Popen[bytes]:
        """Start a process, and wait until it prints ``ready``."""
        self._logs.append(log := self.shared / f"{len(self._logs)}-{name}.log")
        environment = {"XDG_STATE_HOME": str(self.shared), "PYTHONUNBUFFERED": "1"}
        process = self.popen(machine, command, environment=environment, log=log, cwd="/")
        wait_for(lambda: ready in log.read_text() or process.poll() is not None, WAIT_SECONDS, f"{name} did not start")
        assert process.poll() is None, log.read_text()
        return process

    def agent(self, machine: int, cls: type) -> Agent:
        return Agent(self, machine, client_python() if machine == LAPTOP else sys.executable, cls)

    def start_gateway(self, port: int = GATEWAY_PORTS[0]) -> None:
        options = ["--host", "0.0.0.0", "--port", str(port), "--token-file", str(self.shared / "token")]
        command = [sys.executable, "-c", "from rayraft.cli import app; app()", "gateway", *options]
        self.gateways[port] = self.spawn(CLUSTER, command, "gateway", ready="fingerprint=")
        self._fingerprint = re.findall(r"fingerprint=(sha256:\w+)", self._logs[-1].read_text())[0]

    def kill_gateway(self, port: int) -> None:
        gateway = self.gateways.pop(port)
        gateway.kill()
        gateway.wait()
        wait_for(lambda: port not in self.listening_ports(CLUSTER), WAIT_SECONDS, "the gateway is still listening")

    def start_balancer(self, *options: str) -> None:
        addresses = [self.address(BALANCER), str(PUBLIC_PORT), self.address(CLUSTER), *map(str, GATEWAY_PORTS)]
        command = [sys.executable, "-m", gateway_balancer.__name__, *addresses, *options]
        self.spawn(BALANCER, command, "balancer", ready="listening")

    def address(self, machine: int) -> str:
        return self.machines[machine].address

    def url(self, name: str) -> str:
        return f"rayraft://{self.address(BALANCER)}:{PUBLIC_PORT}/{name}?fingerprint={self._fingerprint}"

    def listening_ports(self, machine: int) -> set[int]:
        tables = [Path(f"/proc/{self.machines[machine].init}/net/{name}") for name in ("tcp", "tcp6")]
        rows = [line.split() for table in tables if table.exists() for line in table.read_text().splitlines()[1:]]
        return {int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == "0A"}

    def laptop_bytes(self) -> int:
        """Return how many bytes the laptop has sent and received."""
        devices = Path(f"/proc/{self.machines[LAPTOP].init}/net/dev").read_text()
        counters = devices.partition("eth0:")[2].split()
        return int(counters[0]) + int(counters[8])

    def replace_ray_cluster(self) -> None:
        """Power the cluster off, and start a new Ray cluster and gateway with the same disk and address."""
        self.kill_machine(CLUSTER)
        self.start_machine(CLUSTER)
        self.run(BALANCER, ["ip", "neigh", "flush", "all"])  # the MAC address has changed
        self.start_gateway()

    @contextmanager
    def dropping(self, source: int, target: int) -> Iterator[None]:
        """Drop packets silently. Unlike `heal`, the end of the block keeps the laptop away from the cluster."""
        rule = ["INPUT", "-s", self.address(source), "-j", "DROP"]
        self.run(target, ["iptables", "-w", "-A", *rule])
        yield
        self.run(target, ["iptables", "-w", "-D", *rule])

    @contextmanager
    def laptop_offline(self) -> Iterator[None]:
        """Cut the laptop's network. Replies stop first, so some commands are applied but not acknowledged."""
        with self.dropping(BALANCER, LAPTOP), self.dropping(LAPTOP, BALANCER):
            yield
