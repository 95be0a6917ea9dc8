"""The peers, other replicated stores that rayraft is compared with: etcd and PySyncObj, with three members each.

Each is started with its defaults, with its own ports and directory, on the machines and at the niceness of a group's
nodes. A peer that is not installed is left out, and the report says why. Their load generators are in `loads/`: a
compiled Go client for etcd, at this process's niceness like rayraft's own client; for PySyncObj the process of its
leader, which is its fastest way.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, Protocol
from urllib.request import Request, urlopen

import ray
from rich.markup import escape

from rayraft.client.handle import Handle
from rayraft.errors import RayraftError
from rayraft.lab.bench.figures import Latency
from rayraft.lab.bench.peer_processes import MEMBERS, Members, members
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.session import Disks, reports_of

SOURCES: Final = Path(__file__).parent / "loads"
GO_LIBRARIES: Final = Path("/usr/share/gocode")  # where Debian's golang-*-dev packages put their sources
START_SECONDS: Final = 60.0
BUILD_SECONDS: Final = 900.0


class NotInstalled(RayraftError):
    """A peer cannot be measured here; the message says what is missing."""


@dataclass(frozen=True, slots=True)
class Shape:
    """The shape of a load: ``clients`` calls under way, each with ``batch`` puts, or with one read."""

    clients: int
    batch: int = 1
    awaited: bool = False  # sent by coroutines, which matters for rayraft only
    reads: bool = False  # linearizable reads instead of puts

    def __str__(self) -> str:
        return f"{self.clients:,} x {self.batch:,}"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results of one load on one system."""

    operations: int
    seconds: float
    errors: int
    latency: Latency

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    @classmethod
    def of(cls, found: dict[str, Any]) -> Outcome:
        quantiles = [(seconds, percent) for seconds, percent in found["quantiles"] or []]
        at = {percent: seconds for seconds, percent in quantiles}
        p50, p95, p99, top = (at.get(percent, float("nan")) for percent in (50, 95, 99, 100))
        latency = Latency(found["operations"], found["mean"], p50, p95, p99, top, tuple(quantiles))
        return cls(found["operations"], found["seconds"], found["errors"], latency)


class Peer(Protocol):
    """A running store that can be put under load."""

    name: str
    version: str
    commands: list[str]  # the command lines of all processes that were started

    def put(self, shape: Shape, value_size: int, records: int, seconds: float) -> Outcome: ...


# --- etcd -------------------------------------------------------------------------------------------------------------


def leader_of(endpoints: list[str]) -> str:
    """Return the endpoint of the leader. Raises OSError, or ValueError while there is no leader."""
    for endpoint in endpoints:
        request = Request(f"{endpoint}/v3/maintenance/status", b"{}", {"Content-Type": "application/json"})
        with urlopen(request, timeout=5) as answer:
            status = json.load(answer)
        if status.get("leader") == status["header"]["member_id"]:
            return endpoint
    raise ValueError("etcd has no leader")


class Etcd:
    name: Final = "etcd"

    def __init__(self, endpoints: list[str], client: Path, commands: list[str]) -> None:
        self.version = _first_line("etcd", "--version")
        self.commands = commands
        self._endpoints, self._client = endpoints, client

    def put(self, shape: Shape, value_size: int, records: int, seconds: float) -> Outcome:
        options = {
            "endpoints": leader_of(self._endpoints),  # the other members are slower by up to a third
            "clients": shape.clients,
            "batch": shape.batch,
            "value-size": value_size,
            "records": records,
            "seconds": seconds,
        }
        command = [str(self._client), *(f"-{name}={value}" for name, value in options.items())]
        if shape.reads:
            command.append("-reads")
        if (line := shlex.join(command)) not in self.commands:
            self.commands.append(line)
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120 + 2 * seconds)
        if ended.returncode:
            raise RayraftError(f"the client of etcd failed: {ended.stderr.strip()}")
        return Outcome.of(json.loads(ended.stdout))


@contextlib.contextmanager
def etcd(directory: Path, hosts: Sequence[str] = ()) -> Iterator[Etcd]:
    """Start etcd on ``hosts``, as in `members`. Raises NotInstalled."""
    if not shutil.which("etcd"):
        raise NotInstalled("etcd is not installed (Debian: etcd-server)")
    client = build_client()
    with members(hosts, directory) as found:
        urls = [[f"http://{address}" for address in two] for two in found.addresses(2)]
        peers, clients = [list(each) for each in zip(*urls, strict=True)]
        peer = Etcd(clients, client, found.start(_etcd_commands(directory, peers, clients), directory))
        _await(lambda: bool(peer.put(Shape(1), 16, 1, 0.01).operations), "etcd")
        del peer.commands[MEMBERS:]
        yield peer


def _etcd_commands(directory: Path, peers: list[str], clients: list[str]) -> list[list[str]]:
    together = ",".join(f"m{number}={url}" for number, url in enumerate(peers))
    return [
        [
            "etcd",
            *("--name", f"m{number}", "--data-dir", str(directory / f"etcd-{number}"), "--log-level", "error"),
            *("--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number]),
            *("--listen-client-urls", clients[number], "--advertise-client-urls", clients[number]),
            *("--initial-cluster", together, "--initial-cluster-state", "new"),
            *("--quota-backend-bytes", str(8 << 30)),  # the default of 2 GiB is too little for old versions of keys
        ]
        for number in range(MEMBERS)
    ]


def build_client() -> Path:
    """Return the path of the compiled client. Build it if its source has changed; that needs no network.

    Raises NotInstalled.
    """
    source = SOURCES / "etcd_load.go"
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rayraft"
    binary = cache / f"etcd_load-{sha256(source.read_bytes()).hexdigest()[:16]}"
    if binary.exists():
        return binary
    if not shutil.which("go") or not (GO_LIBRARIES / "src/go.etcd.io/etcd/clientv3").is_dir():
        raise NotInstalled("etcd's Go client cannot be built (Debian: golang-go and golang-etcd-server-dev)")
    cache.mkdir(parents=True, exist_ok=True)
    environment = {**os.environ, "GO111MODULE": "off", "GOPATH": str(GO_LIBRARIES), "GOCACHE": str(cache / "go")}
    command = ["go", "build", "-o", str(binary), str(source)]
    built = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=BUILD_SECONDS)
    if built.returncode:
        raise NotInstalled(f"etcd's Go client cannot be built: {built.stderr.strip()[-500:]}")
    return binary


# --- PySyncObj --------------------------------------------------------------------------------------------------------


class PySyncObj:
    name: Final = "PySyncObj"

    def __init__(self, members: Members, commands: list[str]) -> None:
        self.version = f"PySyncObj {version('pysyncobj')}, journal, never synced to the disk"
        self.commands = commands
        self._members = members.actors

    def put(self, shape: Shape, value_size: int, records: int, seconds: float) -> Outcome:
        load = {"outstanding": shape.clients, "seconds": seconds, "value_size": value_size, "records": records}
        # By default a single put waits for two ticks, 0.1 s instead of 0.4 ms; with many under way that is faster.
        question = {"do": "load", "batches": shape.clients > 1, **load}
        return Outcome.of(ray.get(self.leader().ask.remote(question)))

    def leader(self) -> Any:
        for member in self._members:
            if ray.get(member.ask.remote({"do": "leads"}))["leads"]:
                return member
        raise RayraftError("PySyncObj has no leader")


@contextlib.contextmanager
def pysyncobj(directory: Path, hosts: Sequence[str] = ()) -> Iterator[PySyncObj]:
    """Start PySyncObj on ``hosts``, as in `members`. Raises NotInstalled."""
    if importlib.util.find_spec("pysyncobj") is None:
        raise NotInstalled("PySyncObj is not installed (pip install rayraft[peers])")
    with members(hosts, directory) as found:
        program, own = str(SOURCES / "pysyncobj_load.py"), [address for (address,) in found.addresses(1)]
        commands = [
            [sys.executable, program, address, *(other for other in own if other != address),
             "--journal", str(directory / f"pysyncobj-{number}")]
            for number, address in enumerate(own)
        ]  # fmt: skip
        peer = PySyncObj(found, found.start(commands, directory))
        _await(peer.leader, "PySyncObj")
        yield peer


# --- both -------------------------------------------------------------------------------------------------------------


def start_peers(
    stack: contextlib.ExitStack,
    stage: Stage,
    disks: Disks,
    handle: Handle,
    left_out: dict[str, str],
    wanted: Sequence[str] = ("etcd", "PySyncObj"),
) -> list[Peer]:
    """Start the peers on the machines of a group. ``left_out`` says why some are not started, and gets the others."""
    hosts = sorted({report.host for report in reports_of(handle)})
    directory, found = stack.enter_context(disks.directory()), list[Peer]()
    for name, start in (("etcd", etcd), ("PySyncObj", pysyncobj)):
        if name not in wanted or name in left_out:
            continue
        try:
            with stage.phase(f"Starting {name}"):
                found.append(stack.enter_context(start(directory / name, hosts)))  # type: ignore[arg-type]
        except NotInstalled as why:
            left_out[name] = str(why)
            stage.say(escape(f"{name} is not measured: {why}"))
    return found


def _await(condition: Any, name: str) -> None:
    deadline = time.monotonic() + START_SECONDS
    while True:
        with contextlib.suppress(RayraftError, ValueError, OSError):
            if condition():
                return
        if time.monotonic() > deadline:
            raise NotInstalled(f"{name} did not start within {START_SECONDS:.0f} s")
        time.sleep(0.1)


def _first_line(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, timeout=30).stdout.partition("\n")[0]
