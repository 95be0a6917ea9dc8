"""Manage the processes of a peer system that is benchmarked alongside rayraft.

They run either all on this machine, or one on each machine that hosts a rayraft node.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import ray

from rayraft.bench.load.bottleneck import warn
from rayraft.bench.sync_delay import command_prefix
from rayraft.errors import RayraftError
from rayraft.lab.cpu import process_cpu_seconds
from rayraft.lab.environment import node_niceness
from rayraft.lab.janitor import Janitor
from rayraft.lab.ports import reserve_port
from rayraft.ray.machines.placement import MACHINE_LABEL, machines_of

PEER_CLUSTER_SIZE: Final = 3
LOOPBACK: Final = "127.0.0.1"
START_TIMEOUT_SECONDS: Final = 60.0
STOP_TIMEOUT_SECONDS: Final = 15.0


class NotInstalled(RayraftError):
    """A system to compare with, such as etcd, cannot be run here. The message says what is missing."""


def wait_until_up[T](name: str, attempt: Callable[[], T]) -> T:
    """Retry ``attempt`` until it returns a truthy value, and return it. Raises NotInstalled on timeout."""
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(RayraftError, ValueError, OSError):
            if result := attempt():
                return result
        time.sleep(0.1)
    raise NotInstalled(f"{name} did not start within {START_TIMEOUT_SECONDS:.0f} s")


class PeerProcess:
    """Starts and stops one server process of a compared system, such as etcd, on the local machine."""

    _process: Any = None
    _janitor: Janitor

    def free_addresses(self, address: str, count: int) -> list[str]:
        """Return addresses whose ports are reserved for as long as this process runs."""
        return [f"{address}:{reserve_port()}" for _ in range(count)]

    def start(
        self,
        command: list[str],
        log: Path,
        *,
        as_client: bool = False,
        env: dict[str, str] | None = None,
        sync_delay: float = 0.0,
    ) -> str:
        """Start the member and return its command line. Its stderr goes to ``log``.

        The member runs at node priority, or at this process's priority if ``as_client`` is set.
        """
        log.parent.mkdir(parents=True, exist_ok=True)
        if sync_delay:
            command = [*command_prefix(sync_delay), *command]
        words = command if as_client else ["nice", "-n", str(node_niceness() - os.nice(0)), *command]
        self._janitor, self._log = Janitor(), log
        with open(log, "w") as file:
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=file, text=True, env=env)
        self._janitor.signal_if_orphaned(self._process.pid, signal.SIGKILL)
        return shlex.join(words)

    def ask(self, question: dict[str, Any]) -> Any:
        """Send a JSON line to the member's stdin and return its reply. Raises RayraftError if it has exited."""
        try:
            print(json.dumps(question), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())
        except OSError, ValueError:
            raise RayraftError(f"{self._log.parent.name} failed: {self._log.read_text().strip()[-500:]}") from None

    def pid(self) -> int:
        return int(self._process.pid)

    def cpu_seconds(self) -> float:
        return process_cpu_seconds(self.pid())

    def send_stop_signal(self, *, gracefully: bool) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM if gracefully else signal.SIGKILL)

    def wait_until_stopped(self) -> None:
        """Wait until the member has exited, and keep its data. Kill it if that takes too long."""
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.communicate(timeout=STOP_TIMEOUT_SECONDS)
        self._kill()

    def end(self, directory: Path) -> None:
        """Kill the member, and remove ``directory``."""
        self._kill()
        shutil.rmtree(directory, ignore_errors=True)

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._janitor.close()
            self._process = None


class PeerCluster:
    """The server processes of a compared system, such as etcd.

    Ray actors run them on ``hosts``, or all on this machine if there are too few hosts. With three or more
    hosts, members beyond that number share them. ``directory`` must hold nothing else, because `close` removes it from
    all machines.
    """

    def __init__(self, hosts: Sequence[str], directory: Path, size: int = PEER_CLUSTER_SIZE) -> None:
        self._directory = directory
        machines = machines_of(ray.nodes(), MACHINE_LABEL)
        apart = [machine for machine in machines if machine.host in hosts][:size]
        local = [machine for machine in machines if machine.host == os.uname().nodename][:1]  # none under Ray Client
        separate = not local or (len(apart) >= min(size, PEER_CLUSTER_SIZE) and apart != local)
        if not separate and {*hosts} - {local[0].host}:
            warn("peer placement", "The compared system runs on the client's machine, but rayraft's nodes do not.")
        chosen = [apart[number % len(apart)] if separate else local[0] for number in range(size)]
        self._addresses = [machine.address if separate else LOOPBACK for machine in chosen]
        self.actors = [
            ray.remote(num_cpus=0)(PeerProcess).options(**machine.place.options()).remote() for machine in chosen
        ]

    def addresses(self, count: int) -> list[list[str]]:
        """Return ``count`` free addresses for each member."""
        members = zip(self._addresses, self.actors, strict=True)
        return list(ray.get([actor.free_addresses.remote(address, count) for address, actor in members]))

    def start(self, commands: Sequence[list[str]], sync_delay: float = 0.0) -> list[str]:
        """Start each member with its command, adding ``sync_delay`` seconds to its syncs; return the command lines."""
        logs = [self._directory / f"member-{number}.log" for number in range(len(self.actors))]
        asked = zip(self.actors, commands, logs, strict=True)
        lines: list[str] = ray.get(
            [actor.start.remote(command, log, sync_delay=sync_delay) for actor, command, log in asked]
        )
        return lines

    def close(self) -> None:
        for actor in self.actors:
            with contextlib.suppress(ray.exceptions.RayError):  # its machine may be down
                ray.get(actor.end.remote(self._directory))
            ray.kill(actor)
