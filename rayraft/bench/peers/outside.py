"""Clients outside the Ray cluster, and the servers that they go through. Each is a process on loopback."""

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import ray

from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.clients import outside_load
from rayraft.bench.peers.processes import LOOPBACK, NotInstalled, PeerProcess, wait_until_up
from rayraft.bench.peers.systems import LoadShape, PeerSystem, parse_stats
from rayraft.client.handle import Handle
from rayraft.errors import RayraftError
from rayraft.gateway.tokens import CA_FILE_VARIABLE, TOKEN_VARIABLE, new_token
from rayraft.gateway.url import SCHEME
from rayraft.lab.chaos.testbed.certificates import create_certificate
from rayraft.ray.private import CLIENT_SERVER_MODULE

IN_CLUSTER, GATEWAY, RAY_CLIENT = "in the cluster", "gateway", "Ray Client"
# The server forks once per client, only to run a new program. gRPC's fork handlers sometimes abort that child.
RAY_CLIENT_SERVER_ENV: Final = {"GRPC_ENABLE_FORK_SUPPORT": "0"}


def loopback_certificate(directory: Path) -> Path:
    """Return a file with a new self-signed certificate and its key."""
    certificate, key = create_certificate(directory, "bench", address=LOOPBACK)
    path = directory / "loopback.pem"
    path.write_bytes(certificate.read_bytes() + key.read_bytes())
    return path


def in_cluster(handle: Handle) -> PeerSystem:
    """Return this process's own handle, with the load of the outside clients."""
    return PeerSystem(IN_CLUSTER, "this", [], partial(_run_load, lambda load: outside_load.run_puts(handle, **load)))


@contextlib.contextmanager
def start_gateway(directory: Path, group: str, certificate: Path) -> Iterator[PeerSystem]:
    """Start `rayraft gateway` with TLS, and a client."""
    server = ["-m", "rayraft.cli", "gateway", "--cert", str(certificate)]
    env = {**os.environ, TOKEN_VARIABLE: new_token(), CA_FILE_VARIABLE: str(certificate)}
    with _serve(GATEWAY, "this", directory, server, lambda address: [f"{SCHEME}://{address}/{group}"], env) as system:
        yield system


@contextlib.contextmanager
def start_ray_client(directory: Path, group: str) -> Iterator[PeerSystem]:
    """Start the Ray Client server of `ray start --head`, and a client. Raises NotInstalled."""
    if find_spec("grpc") is None:
        raise NotInstalled("Ray Client is not installed (pip install ray[client])")
    server, version = ["-m", CLIENT_SERVER_MODULE, "--mode", "proxy"], f"Ray {ray.__version__}"
    env = {**os.environ, **RAY_CLIENT_SERVER_ENV}
    with _serve(RAY_CLIENT, version, directory, server, lambda address: [f"ray://{address}", group], env) as system:
        yield system


@contextlib.contextmanager
def _serve(
    name: str,
    version: str,
    directory: Path,
    server_arguments: Sequence[str],
    client_arguments: Callable[[str], list[str]],
    env: dict[str, str],
) -> Iterator[PeerSystem]:
    """Run a server and its client at this process's niceness, as a user's shell does."""
    server, client = PeerProcess(), PeerProcess()
    (address,) = server.free_addresses(LOOPBACK, 1)
    port, log = address.rpartition(":")[2], directory / "client.log"
    options = ["--host", LOOPBACK, "--port", port, "--address", ray.get_runtime_context().gcs_address]

    def is_listening() -> bool:
        with socket.create_connection((LOOPBACK, int(port))):
            return True

    with contextlib.ExitStack() as stack:
        for process in server, client:
            stack.callback(process.end, directory)
        command = [sys.executable, *server_arguments, *options]
        commands = [server.start(command, directory / "server.log", as_client=True, env=env)]
        try:
            wait_until_up(name, is_listening)
        except NotInstalled as error:
            raise NotInstalled(f"{error}: {(directory / 'server.log').read_text().strip()[-500:]}") from None
        command = [sys.executable, outside_load.__file__, *client_arguments(address)]
        commands.append(client.start(command, log, as_client=True, env=env))
        try:
            _run_load(client.ask, LoadShape(1), 16, 1, 0.0)
        except RayraftError as error:
            raise NotInstalled(str(error)) from None
        yield PeerSystem(name, version, commands, partial(_run_load, client.ask))


def _run_load(
    run: Callable[[dict[str, Any]], Any], shape: LoadShape, value_size: int, records: int, seconds: float
) -> CallStats:
    load = {"in_flight": shape.clients, "batch": shape.puts_per_call, "value_size": value_size, "records": records}
    return parse_stats(run({**load, "seconds": seconds}), shape)
