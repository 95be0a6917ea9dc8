"""The stores that a Ray user would pick instead of rayraft: Valkey and a plain actor.

They have no load generator: the processes that call rayraft also call them, through a `StoreClient`.
"""

import contextlib
import importlib.util
import secrets
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import ray
from rich.markup import escape

from rayraft.bench.load.barrier import temporary_actor
from rayraft.bench.peers.processes import NotInstalled, PeerCluster, wait_until_up
from rayraft.bench.peers.systems import CLIENT_TIMEOUT_SECONDS
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.sections.programs.classes import Dictionary
from rayraft.bench.session import node_reports
from rayraft.client.handle import Handle
from rayraft.raft.quorum import majority
from rayraft.ray.machines.placement import Place
from rayraft.ray.process.priority import NICENESS, request_short_time_slices, set_niceness

VALKEY, ACTOR = "Valkey", "actor"


class StoreClient(ABC):
    """The methods of a `KeyValue` handle that a `Caller` uses. It is pickled to each caller's process."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> None: ...

    @abstractmethod
    def get(self, key: str) -> bytes | None: ...

    @abstractmethod
    def _put_many(self, items: dict[str, bytes]) -> None: ...

    @abstractmethod
    def _get_many(self, keys: list[str]) -> dict[str, bytes | None]: ...

    @property
    def put_many(self) -> Any:
        return _as_remote_method(self._put_many)

    @property
    def get_many(self) -> Any:
        return _as_remote_method(self._get_many)


def _as_remote_method(method: Callable[[Any], Any]) -> Any:
    """Return an object whose ``remote(argument).result()`` calls ``method``, as the preload and verification expect."""
    return SimpleNamespace(remote=lambda argument: SimpleNamespace(result=partial(method, argument)))


class PeerStore(NamedTuple):
    """A running store."""

    client: StoreClient | Handle
    note: str  # its version, and what it does not guarantee
    leader_cpu_seconds: Callable[[], float]


@contextlib.contextmanager
def start_stores(
    handle: Handle, plan: Plan, stage: ProgressDisplay
) -> Iterator[tuple[dict[str, PeerStore], dict[str, str]]]:
    """Start the stores on the machines of rayraft's nodes. Yield them, and the reason for each one that is skipped."""
    hosts, stores, left_out = sorted({node.host for node in node_reports(handle)}), {}, {}
    with plan.disks.directory() as directory, contextlib.ExitStack() as stack:
        starts = {
            VALKEY: start_valkey(directory / VALKEY, hosts, plan.nodes, plan.settings.fsync),
            ACTOR: start_plain_actor(handle.cluster.leader_report()[0].home),
        }
        for name, start in starts.items():
            try:
                stores[name] = stack.enter_context(stage.enter_with_progress(f"Starting {name}", start))
            except NotInstalled as why:
                left_out[name] = str(why)
                stage.print_line(escape(f"Skipping {name}: {why}"))
        yield stores, left_out


# --- Valkey -----------------------------------------------------------------------------------------------------------


@dataclass
class ValkeyClient(StoreClient):
    """One bare connection of redis-py, which is its fastest interface. A write waits for ``replicas`` replicas.

    With ``appendfsync always``, a server sends nothing between a write and its sync, so the acknowledgments that `WAIT`
    counts are durable. `WAITAOF` promises that, but it waits for a report that replicas send once per second.
    """

    address: str
    password: str
    replicas: int

    @cached_property
    def _connection(self) -> Any:
        from redis import Connection

        host, _, port = self.address.rpartition(":")
        return Connection(host=host, port=int(port), password=self.password, socket_timeout=CLIENT_TIMEOUT_SECONDS)

    def send(self, *commands: Sequence[object]) -> list[Any]:
        """Send the commands in one packet, and return their replies."""
        connection = self._connection
        connection.send_packed_command(connection.pack_commands(commands))
        return [connection.read_response() for _ in commands]

    def close(self) -> None:
        self._connection.disconnect()

    def put(self, key: str, value: bytes) -> None:
        self._write("SET", key, value)

    def get(self, key: str) -> bytes | None:
        value: bytes | None = self.send(("GET", key))[0]
        return value

    def _put_many(self, items: dict[str, bytes]) -> None:
        self._write("MSET", *(part for item in items.items() for part in item))

    def _get_many(self, keys: list[str]) -> dict[str, bytes | None]:
        return dict(zip(keys, self.send(("MGET", *keys))[0], strict=True))

    def _write(self, *command: object) -> None:
        self.send(command, ("WAIT", self.replicas, 0))  # without a timeout, `WAIT` cannot return early


@contextlib.contextmanager
def start_valkey(directory: Path, hosts: Sequence[str], size: int, fsync: bool = True) -> Iterator[PeerStore]:
    """Start a primary and its replicas on ``hosts``, or locally if there are too few. Raises NotInstalled."""
    if not (binary := shutil.which("valkey-server")):
        raise NotInstalled("valkey-server is not on the PATH (conda-forge or Debian 13: valkey-server)")
    if not all(map(importlib.util.find_spec, ("redis", "hiredis"))):
        raise NotInstalled("Valkey's client, redis[hiredis], is not installed (pip install rayraft[peers])")
    password = secrets.token_hex()  # without one, Valkey refuses connections from other machines
    with contextlib.closing(PeerCluster(hosts, directory, size)) as members:
        addresses = [address for (address,) in members.addresses(1)]
        members.start(valkey_commands(binary, directory, addresses, password, fsync))
        client = ValkeyClient(addresses[0], password, majority(size) - 1)
        server = wait_until_up(VALKEY, partial(_version_if_ready, ValkeyClient(addresses[0], password, size - 1)))
        note = (
            f"Valkey {server}, through a bare connection of redis-py {version('redis')}: a put waits until "
            f"{majority(size)} of {size} servers have {'synced' if fsync else 'written'} it. Reads are not "
            "linearizable, nothing elects a new primary, and a promoted replica may lack acknowledged writes"
        )
        yield PeerStore(client, note, lambda: ray.get(members.actors[0].cpu_seconds.remote()))


def valkey_commands(binary: str, directory: Path, addresses: list[str], password: str, fsync: bool) -> list[list[str]]:
    """Return the command of each server. The first is the primary."""
    places = [address.rsplit(":", 1) for address in addresses]
    return [
        [
            binary,
            *("--bind", host, "--port", port, "--requirepass", password, "--masterauth", password),
            *("--dir", str(directory), "--logfile", str(directory / f"valkey-{number}.log")),
            *("--dbfilename", f"valkey-{number}.rdb", "--save", "", "--repl-diskless-sync-delay", "0"),
            *("--appenddirname", f"valkey-{number}", "--appendonly", "yes"),
            *("--appendfsync", "always" if fsync else "no"),
            *(("--replicaof", *places[0]) if number else ()),
        ]
        for number, (host, port) in enumerate(places)
    ]


def _version_if_ready(client: ValkeyClient) -> str | None:
    """Return the server's version once all replicas log their writes, which begins some time after they connect."""
    from redis import RedisError

    with contextlib.closing(client), contextlib.suppress(RedisError):
        _, (_, logging), info = client.send(("SET", "ready", ""), ("WAITAOF", 0, client.replicas, 2000), ("INFO",))
        if logging >= client.replicas:
            return str(info.decode().partition("valkey_version:")[2].split()[0])
    return None


# --- a plain actor ----------------------------------------------------------------------------------------------------


class PlainActor(Dictionary):
    """A dictionary in a Ray actor, at a node's CPU priority."""

    def __init__(self) -> None:
        super().__init__()
        set_niceness(NICENESS)
        request_short_time_slices()

    def cpu_seconds(self) -> float:
        return time.process_time()


@dataclass
class ActorClient(StoreClient):
    """Blocking calls to a `PlainActor`."""

    actor: Any

    def put(self, key: str, value: bytes) -> None:
        ray.get(self.actor.put.remote(key, value))

    def get(self, key: str) -> bytes | None:
        value: bytes | None = ray.get(self.actor.get.remote(key))
        return value

    def _put_many(self, items: dict[str, bytes]) -> None:
        ray.get(self.actor.put_many.remote(items))

    def _get_many(self, keys: list[str]) -> dict[str, bytes | None]:
        return dict(ray.get(self.actor.get_many.remote(keys)))


@contextlib.contextmanager
def start_plain_actor(place: Place) -> Iterator[PeerStore]:
    note = "actor: a dictionary in one plain Ray actor. It has no replica and no disk, so a crash loses everything"
    with temporary_actor(PlainActor, **place.options()) as actor:
        yield PeerStore(ActorClient(actor), note, lambda: ray.get(actor.cpu_seconds.remote()))
