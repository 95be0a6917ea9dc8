"""The systems that rayraft is compared with: etcd, PySyncObj and, for locks, ZooKeeper.

Each runs with its own ports and directory, on the same machines and at the same niceness as rayraft's nodes. The
settings are the defaults, except for etcd's compaction and quota. A peer that is not installed is skipped, and the
report says why.

The load generators are in `clients/`. etcd uses a compiled Go client, which runs at the niceness of
rayraft's callers. PySyncObj generates load inside its leader process, which is its fastest mode.
"""

import contextlib
import importlib.util
import json
import logging
import math
import os
import shlex
import shutil
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import ray
from rich.markup import escape

from rayraft.bench.load.bottleneck import LATE_SEND_SECONDS, check_late_sends
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.peers.activity import Activity
from rayraft.bench.peers.etcd_binary import etcd_version, find_etcd
from rayraft.bench.peers.etcd_client import build_etcd_client
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE, NotInstalled, PeerCluster, wait_until_up
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.bench.session import node_reports
from rayraft.client.handle import Handle
from rayraft.errors import RayraftError
from rayraft.lab.environment import RAY_DEFAULT_NICENESS, WORKER_NICENESS_ENV_VAR
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT

RAYRAFT, ETCD, PYSYNCOBJ = "rayraft", "etcd", "PySyncObj"
LOAD_GENERATOR_DIR: Final = Path(__file__).parent / "clients"
ETCD_COMPACTION_PERIOD: Final = "5m"  # as in Kubernetes; by default, etcd keeps every revision forever
ETCD_QUOTA_BYTES: Final = 64 << 30  # the history of two periods exceeds the default of 2 GiB
ETCD_TRANSACTION_BYTES: Final = 1 << 20  # etcd refuses requests above 1.5 MiB
PRELOAD_CLIENTS: Final = 16
CLIENT_TIMEOUT_SECONDS: Final = 120.0  # to connect and to finish the last calls
MIN_BULK_BYTES_PER_SECOND: Final = 1 << 16  # a preload or a verification that is slower than this has hung


@dataclass(frozen=True, slots=True)
class LoadShape:
    """The concurrency of a load: ``clients`` calls in flight, each with ``puts_per_call`` puts or one read."""

    clients: int
    puts_per_call: int = 1
    use_coroutines: bool = False  # use coroutines; only affects rayraft
    reads: float = 0  # the share of linearizable reads among the calls; only etcd takes a fraction
    pause_seconds: float = 0.0  # each caller pauses for a random time of up to this long before a call
    rate: float = 0.0  # puts per second in an open loop over ``clients`` connections; 0 means a closed loop
    use_threads: bool = False  # use one thread per client; only affects rayraft
    own_connections: bool = False  # each client has its own connection and, for rayraft, its own process
    as_workers: bool = False  # run at the niceness of Ray's workers instead of this process's; only affects etcd
    fill: bool = False  # put each record once and then stop; only affects etcd
    verify: bool = False  # read all records back afterward, and raise if a write is lost; only affects etcd

    @property
    def concurrency(self) -> tuple[int, int]:
        return self.clients, self.puts_per_call

    def __str__(self) -> str:
        return f"{self.clients:,} x {self.puts_per_call:,}"


class PeerSystem(NamedTuple):
    """A running system in a comparison, such as etcd or rayraft itself."""

    name: str
    version: str
    command_lines: list[str]  # command lines of all started processes
    run_load: Callable[[LoadShape, int, int, float], CallStats]  # takes shape, value size, record count and seconds
    leader_cpu_seconds: Callable[[], float] = lambda: math.nan
    activity: Callable[[], dict[str, Activity]] = dict  # by member
    move_leader: Callable[[str], None] = lambda _: None  # takes the address of a machine

    def run_callers(
        self, plan: Plan, count: int, seconds: float, reads: float = 0, as_workers: bool = False
    ) -> CallStats:
        """Run closed-loop callers, each with its own connection."""
        shape = LoadShape(count, reads=reads, own_connections=True, as_workers=as_workers)
        return self.run_load(shape, plan.put_value_bytes, plan.record_count, seconds)


@dataclass(frozen=True, slots=True)
class Systems:
    """The systems of a comparison. Iteration yields those that started."""

    started: list[PeerSystem] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)  # the reason, by name

    def __iter__(self) -> Iterator[PeerSystem]:
        return iter(self.started)

    def led_by(self, ours: PeerSystem) -> Systems:
        return replace(self, started=[ours, *self])

    def notes(self, fsync: bool = True) -> list[str]:
        """Return the notes below the table. ``fsync`` is rayraft's setting."""
        unequal = [f"{system.name} syncs, but rayraft does not" for system in self if not fsync]
        return unequal + [f"{name} was not measured: {why}" for name, why in self.left_out.items()]

    def details(self) -> dict[str, Any]:
        """Describe the systems for the JSON. Call it after the loads, which add their command lines."""
        commands = [line for system in self for line in system.command_lines]
        return {"versions": {one.name: one.version for one in self}, "commands": commands, "left_out": self.left_out}


def parse_stats(printed: dict[str, Any], shape: LoadShape) -> CallStats:
    """Parse a load generator's output. Every put in a transaction is counted, with the transaction's latency."""
    puts = shape.puts_per_call
    buckets = {int(nanoseconds): count * puts for nanoseconds, count in printed["histogram"].items()}
    latency = Latency.of(Histogram(buckets, printed["total"] * puts, printed["max"]))
    return CallStats(latency.count / printed["seconds"], latency, {"failed": printed["errors"]}, printed.get("late", 0))


@contextlib.contextmanager
def start_peers(
    handle: Handle | None,
    plan: Plan,
    stage: ProgressDisplay,
    *names: str,
    size: int = PEER_CLUSTER_SIZE,
    sync_delay: float = 0.0,
    records: int = 0,
) -> Iterator[Systems]:
    """Start the systems to compare with on the same machines as rayraft's nodes. The keywords apply to etcd.

    etcd is preloaded with ``records``, or with the plan's. Without a ``handle``, the systems use any machines.
    """
    places = alive_machines(UNCONSTRAINED_PLACEMENT.label) if handle is None else node_reports(handle)
    hosts = sorted({place.host for place in places})
    with plan.disks.directory() as directory:
        known = {
            ETCD: start_etcd(plan.etcd, directory / ETCD, hosts, size, sync_delay=sync_delay),
            PYSYNCOBJ: start_pysyncobj(directory / PYSYNCOBJ, hosts),
        }
        with start_systems(plan, stage, {name: known[name] for name in names}, records or plan.record_count) as peers:
            yield peers


@contextlib.contextmanager
def start_systems(
    plan: Plan, stage: ProgressDisplay, starts: Mapping[str, AbstractContextManager[PeerSystem]], records: int
) -> Iterator[Systems]:
    """Start each system, or skip it if it is not installed. etcd is preloaded with ``records``."""
    systems = Systems()
    with contextlib.ExitStack() as stack:
        for name, start in starts.items():
            try:
                system = stack.enter_context(stage.enter_with_progress(f"Starting {name}", start))
                if name == ETCD:
                    with stage.phase(f"Loading {records:,} records into etcd"):
                        preload_etcd(system, plan, records)
                systems.started.append(system)
            except NotInstalled as why:
                systems.left_out[name] = str(why)
                stage.print_line(escape(f"Skipping {name}: {why}"))
        yield systems


# --- etcd -------------------------------------------------------------------------------------------------------------


def _ask_etcd(url: str, ca_file: Path | None, body: bytes | None = None) -> str:
    context = ssl.create_default_context(cafile=ca_file) if ca_file else None
    request = Request(url, body, {"Content-Type": "application/json"})
    with urlopen(request, timeout=10, context=context) as response:
        return str(response.read().decode())


def _etcd_status(endpoint: str, ca_file: Path | None) -> Any:
    return json.loads(_ask_etcd(f"{endpoint}/v3/maintenance/status", ca_file, b"{}"))


def etcd_leader(endpoints: list[str], ca_file: Path | None = None) -> str:
    """Return the endpoint of the leader. Raises OSError, or ValueError while there is no leader."""
    for endpoint in endpoints:
        status = _etcd_status(endpoint, ca_file)
        if status.get("leader") == status["header"]["member_id"]:
            return endpoint
    raise ValueError("etcd has no leader")


def move_etcd_leader(endpoints: list[str], ca_file: Path | None, address: str) -> None:
    """Make the member at ``address`` the leader. Do nothing if there is none, as when all members use loopback."""

    def is_leader(endpoint: str) -> bool:
        if (leader := etcd_leader(endpoints, ca_file)) != endpoint:
            body = json.dumps({"targetID": _etcd_status(endpoint, ca_file)["header"]["member_id"]})
            _ask_etcd(f"{leader}/v3/maintenance/transfer-leadership", ca_file, body.encode())
        return leader == endpoint

    if wanted := next((each for each in endpoints if urlsplit(each).hostname == address), None):
        wait_until_up(f"etcd's leader on {address}", partial(is_leader, wanted))


def _etcd_activity(endpoints: list[str], ca_file: Path | None) -> dict[str, Activity]:
    return {
        at: Activity.of_etcd(int(_etcd_status(at, ca_file)["raftTerm"]), _ask_etcd(f"{at}/metrics", ca_file))
        for at in endpoints
    }


def _bulk_seconds(records: int, value_size: int) -> float:
    """Return the time limit for writing or reading every record."""
    return CLIENT_TIMEOUT_SECONDS + records * (len(key_name(0)) + value_size) / MIN_BULK_BYTES_PER_SECOND


def preload_etcd(etcd: PeerSystem, plan: Plan, records: int) -> None:
    """Write the keys that rayraft is preloaded with. Raises NotInstalled if etcd cannot hold them."""
    size = plan.put_value_bytes
    batch = max(1, min(plan.peer_batch, records, ETCD_TRANSACTION_BYTES // size))
    try:
        calls = etcd.run_load(LoadShape(PRELOAD_CLIENTS, batch, fill=True), size, records, _bulk_seconds(records, size))
    except RayraftError as error:
        raise NotInstalled(f"etcd cannot be preloaded: {error}") from None
    if calls.latency.count < records:
        raise NotInstalled(f"etcd stored only {calls.latency.count:,} of {records:,} records within the time limit")


def parse_etcd_stats(printed: dict[str, Any], shape: LoadShape, seconds: float) -> CallStats:
    """Parse the Go client's output, which also has the completions in each second."""
    whole_seconds = int(min(seconds, printed["seconds"]))
    completions = (printed["completions"] + [0] * whole_seconds)[:whole_seconds]
    return replace(parse_stats(printed, shape), per_second=tuple(count * shape.puts_per_call for count in completions))


def run_etcd_load(
    endpoints: list[str],
    commands: list[str],
    shape: LoadShape,
    value_size: int,
    records: int,
    seconds: float,
    *flags: str,
    ca_file: Path | None = None,
) -> CallStats:
    """Run the etcd load generator, and append its command line to ``commands``."""
    options = {
        "endpoints": etcd_leader(endpoints, ca_file),  # going through a follower is up to a third slower
        "clients": shape.clients,
        "batch": shape.puts_per_call,
        "value-size": value_size,
        "records": records,
        "seconds": seconds,
    }
    if ca_file:
        options["ca-file"] = str(ca_file)
    if shape.own_connections:
        options["connections"] = shape.clients
    if shape.reads:
        options["reads"] = float(shape.reads)
    if shape.pause_seconds:
        options["pause"] = shape.pause_seconds
    if shape.rate:
        options |= {"rate": shape.rate, "late": LATE_SEND_SECONDS}
    command = [
        *(["nice", "-n", os.environ.get(WORKER_NICENESS_ENV_VAR, str(RAY_DEFAULT_NICENESS))] * shape.as_workers),
        str(build_etcd_client()),
        *(f"-{name}={value}" for name, value in options.items()),
        *["-fill"] * shape.fill,
        *["-verify"] * shape.verify,
        *flags,
    ]
    if (line := shlex.join(command)) not in commands:
        commands.append(line)
    timeout = 2 * seconds + (_bulk_seconds(records, value_size) if shape.verify else CLIENT_TIMEOUT_SECONDS)
    ended = subprocess.run(command, capture_output=True, text=True, timeout=timeout)
    if ended.returncode:
        raise RayraftError(f"the etcd client failed: {ended.stderr.strip()[-500:]}")
    calls = parse_etcd_stats(json.loads(ended.stdout), shape, seconds)
    check_late_sends(calls.late, calls.latency.count + calls.error_count, shape.rate, "etcd's load generator")
    return calls


@contextlib.contextmanager
def start_etcd(
    path: str | None,
    directory: Path,
    hosts: Sequence[str],
    size: int = PEER_CLUSTER_SIZE,
    certificate: Path | None = None,
    sync_delay: float = 0.0,
) -> Iterator[PeerSystem]:
    """Start an etcd cluster on ``hosts``, or locally if there are too few. Raises NotInstalled.

    With ``certificate``, a file that holds a self-signed certificate and its key, clients connect with TLS.
    """
    binary = find_etcd(path)
    build_etcd_client()
    with contextlib.closing(PeerCluster(hosts, directory, size)) as members:
        scheme = "https" if certificate else "http"
        urls = [(f"http://{peer}", f"{scheme}://{client}") for peer, client in members.addresses(2)]
        peers, clients = [list(each) for each in zip(*urls, strict=True)]
        tls = [f"--cert-file={certificate}", f"--key-file={certificate}"] if certificate else []
        commands = members.start(
            [command + tls for command in etcd_commands(binary, directory, peers, clients)], sync_delay
        )
        run_load = partial(run_etcd_load, clients, ca_file=certificate)
        wait_until_up("etcd", lambda: run_load([], LoadShape(1, reads=True), 16, 1, 0.01).rate)

        def leader_cpu_seconds() -> float:
            leader = members.actors[clients.index(etcd_leader(clients, certificate))]
            return float(ray.get(leader.cpu_seconds.remote()))

        title, activity = f"etcd {etcd_version(binary)}", partial(_etcd_activity, clients, certificate)
        move_leader = partial(move_etcd_leader, clients, certificate)
        yield PeerSystem(ETCD, title, commands, partial(run_load, commands), leader_cpu_seconds, activity, move_leader)


def etcd_commands(
    binary: str, directory: Path, peers: list[str], clients: list[str], quota: int = ETCD_QUOTA_BYTES
) -> list[list[str]]:
    together = ",".join(f"m{number}={url}" for number, url in enumerate(peers))
    return [
        [
            binary,
            *("--name", f"m{number}", "--data-dir", str(directory / f"etcd-{number}"), "--log-level", "error"),
            *("--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number]),
            *("--listen-client-urls", clients[number], "--advertise-client-urls", clients[number]),
            *("--initial-cluster", together, "--initial-cluster-state", "new"),
            *("--quota-backend-bytes", str(quota)),
            *("--auto-compaction-mode", "periodic", "--auto-compaction-retention", ETCD_COMPACTION_PERIOD),
        ]
        for number in range(len(peers))
    ]


# --- PySyncObj --------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def start_pysyncobj(directory: Path, hosts: Sequence[str]) -> Iterator[PeerSystem]:
    """Start a three-member PySyncObj cluster on ``hosts``, or locally if there are too few. Raises NotInstalled."""
    if importlib.util.find_spec("pysyncobj") is None:
        raise NotInstalled("PySyncObj is not installed (pip install rayraft[peers])")

    def leader() -> Any:
        for member in members.actors:
            if ray.get(member.ask.remote({})):
                return member
        raise RayraftError("PySyncObj has no leader")

    def put(shape: LoadShape, value_size: int, records: int, seconds: float) -> CallStats:
        load = {"outstanding": shape.clients, "seconds": seconds, "value_size": value_size, "records": records}
        return parse_stats(ray.get(leader().ask.remote(load)), shape)

    with contextlib.closing(PeerCluster(hosts, directory)) as members:
        program = [sys.executable, str(LOAD_GENERATOR_DIR / "pysyncobj_load.py")]
        addresses = [address for (address,) in members.addresses(1)]
        journals = [str(directory / f"pysyncobj-{number}") for number in range(PEER_CLUSTER_SIZE)]
        commands = members.start([[*program, *own, *addresses] for own in zip(journals, addresses, strict=True)])
        wait_until_up("PySyncObj", leader)
        yield PeerSystem(PYSYNCOBJ, f"PySyncObj {version('pysyncobj')}, journal without fsync", commands, put)


# --- ZooKeeper --------------------------------------------------------------------------------------------------------

# From Debian's package; its manifest lists its dependencies.
ZOOKEEPER_JAR: Final = Path("/usr/share/java/zookeeper.jar")
ZOOKEEPER_MAIN_CLASS: Final = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
ZOOKEEPER_TICK_MS: Final = 2000  # from ZooKeeper's sample configuration, like the two limits below


@contextlib.contextmanager
def kazoo_lock(directory: Path) -> Iterator[tuple[Callable[[], None], str]]:
    """Start ZooKeeper locally. Yield a kazoo lock-and-unlock function and the versions. Raises NotInstalled."""
    if importlib.util.find_spec("kazoo") is None:
        raise NotInstalled("kazoo is not installed (pip install rayraft[peers])")
    if not ZOOKEEPER_JAR.is_file() or not shutil.which("java"):
        raise NotInstalled("ZooKeeper is not installed (Debian: zookeeper)")
    with contextlib.closing(PeerCluster((), directory)) as members:
        ports = [[address.rpartition(":")[2] for address in three] for three in members.addresses(3)]
        members.start(
            [
                _configure_zookeeper_server(directory / f"zookeeper-{number}", number, ports)
                for number in range(PEER_CLUSTER_SIZE)
            ]
        )
        client = wait_until_up(
            "ZooKeeper", lambda: _connect_kazoo(",".join(f"127.0.0.1:{port}" for port, _, _ in ports))
        )
        try:
            lock = client.Lock("/rayraft-bench")

            def once() -> None:
                with lock:
                    pass

            server = ".".join(map(str, client.server_version()))
            yield once, f"ZooKeeper {server}, kazoo {version('kazoo')}"
        finally:
            client.stop()
            client.close()


def _connect_kazoo(hosts: str) -> Any:
    from kazoo.client import KazooClient
    from kazoo.handlers.threading import KazooTimeoutError

    quiet = logging.Logger("kazoo")  # kazoo would log every attempt until the servers are up
    quiet.addHandler(logging.NullHandler())
    client = KazooClient(hosts, logger=quiet)
    try:
        client.start(timeout=10)
    except KazooTimeoutError:
        client.close()
        return None
    return client


def _configure_zookeeper_server(directory: Path, number: int, ports: list[list[str]]) -> list[str]:
    """Write one server's configuration files and return its command."""
    directory.mkdir(parents=True)
    (directory / "myid").write_text(f"{number + 1}\n")
    servers = "".join(f"server.{at}=127.0.0.1:{peer}:{election}\n" for at, (_, peer, election) in enumerate(ports, 1))
    (directory / "zoo.cfg").write_text(
        f"dataDir={directory}\nclientPortAddress=127.0.0.1\nclientPort={ports[number][0]}\n"
        f"tickTime={ZOOKEEPER_TICK_MS}\ninitLimit=10\nsyncLimit=5\nadmin.enableServer=false\n4lw.commands.whitelist=envi\n{servers}"
    )
    return ["java", "-cp", str(ZOOKEEPER_JAR), ZOOKEEPER_MAIN_CLASS, str(directory / "zoo.cfg")]
