"""Check the address of a Ray cluster. Ray itself retries a wrong one for minutes."""

import contextlib
import os
import socket
import subprocess
import sys
from typing import Final
from urllib.parse import urlsplit

from rayraft.ray.context import REACHABILITY_TIMEOUT_SECONDS, check_reachable
from rayraft.ray.private import HEAD_SERVICE_METHOD, started_cluster_address
from rayraft.ray.session import NoRayCluster

HEAD_PORT: Final = 6379
CLIENT_PORT: Final = 10001
CLIENT_SCHEME: Final = "ray"
# A gRPC server answers HTTP/2's preface and an empty SETTINGS frame with its own SETTINGS frame.
HTTP2_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
SETTINGS_FRAME_TYPE: Final = b"\x04"
# This runs in its own process, because gRPC's threads would disturb the processes that the benchmark forks.
_CALL_PROGRAM: Final = """
import sys, grpc
channel = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)])
print(channel.unary_unary(sys.argv[2]).future(b"", timeout=2).code().name)
"""


def check_address(given: str | None) -> None:
    """Raise NoRayCluster if the address, by default RAY_ADDRESS, is known not to be that of a Ray cluster."""
    address = given or os.environ.get("RAY_ADDRESS", "")
    scheme, _, location = address.rpartition("://")
    if address in ("", "auto", "local") or scheme not in ("", CLIENT_SCHEME, "http", "https"):
        return  # Ray's plug-ins define other schemes
    host, port = _split(location, CLIENT_PORT if scheme else None)
    if scheme.startswith("http"):
        problem = "it is a web address, such as that of Ray's dashboard"
    elif not host or not port:
        problem = "it needs a host and a port from 1 to 65535"
    else:
        problem = _server_problem(host, port, is_client=bool(scheme))
    if problem:
        name = f"[{host}]" if ":" in host else host or "HEAD"
        raise NoRayCluster(
            f"no Ray cluster is reachable at {'' if given else 'RAY_ADDRESS='}{address!r}: {problem}. With Ray's "
            f"default ports, use --address {name}:{HEAD_PORT} on a machine of the cluster, or --address "
            f"{CLIENT_SCHEME}://{name}:{CLIENT_PORT} from outside it"
        )


def unused_cluster_warning() -> str:
    """Return a warning if `ray start` has joined this machine to a cluster that the user may have meant, or else ""."""
    address = started_cluster_address()
    if not address or os.environ.get("RAY_ADDRESS"):
        return ""
    try:
        check_reachable(address)
    except OSError:  # the record outlives a cluster that was killed
        return ""
    return (
        f"a Ray cluster is running at {address}, but the benchmark starts its own, on this machine only. To measure "
        f"the running cluster, add --address {address}"
    )


def _split(location: str, default_port: int | None) -> tuple[str, int | None]:
    """Return the host and the port. A part that is missing or malformed is empty."""
    host = ""
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{location}")
        host = parts.hostname or ""
        return host, default_port if parts.port is None else parts.port
    return host, None


def _server_problem(host: str, port: int, *, is_client: bool) -> str:
    """Return why the server is not a Ray head, or with ``is_client`` a Ray Client server. Return "" if it may be."""
    if _is_enabled("RAY_grpc_enable_http_proxy"):  # only the proxy may be able to reach it
        return ""
    try:
        connection = socket.create_connection((host, port), REACHABILITY_TIMEOUT_SECONDS)
    except (OSError, UnicodeError) as error:
        return f"the connection failed ({error})"
    reply = b""
    with connection, contextlib.suppress(OSError):
        if _is_enabled("RAY_USE_TLS"):  # the server tells nothing to a client without a certificate
            return ""
        connection.sendall(HTTP2_GREETING)
        reply = connection.recv(16)
    if reply.startswith(b"HTTP/"):
        return "a web server answers there, such as Ray's dashboard"
    if reply[3:4] != SETTINGS_FRAME_TYPE:
        return "the server there does not answer as Ray does (if the cluster uses TLS, set RAY_USE_TLS=1)"
    status = _call_head_service(host, port)
    if is_client and status in ("OK", "UNAUTHENTICATED"):  # a server checks the token only for a method that it has
        return f"that is the head's own port, which takes no {CLIENT_SCHEME}://"
    if not is_client and status == "UNIMPLEMENTED":
        return f"that is not the head's own port, and Ray Client's port needs {CLIENT_SCHEME}://"
    return ""


def _call_head_service(host: str, port: int) -> str:
    """Return the gRPC status of a call that only a Ray head serves, or "" if it cannot be made, as without grpcio."""
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    command = [sys.executable, "-c", _CALL_PROGRAM, target, HEAD_SERVICE_METHOD]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=REACHABILITY_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        return ""
    return done.stdout.strip()


def _is_enabled(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("1", "true")
