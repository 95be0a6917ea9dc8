"""A gateway in front of a sandbox, and a TCP proxy that can lose its connections."""

import contextlib
import pickle
import socket
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import rayraft
from rayraft.errors import NoSuchGroup, WrongGroup
from rayraft.gateway.certificates import ServerCertificate
from rayraft.gateway.protocol import Description, Target
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import TokenSet
from rayraft.testing import Sandbox
from tests.certificates import create_certificates

TOKEN = "token-0123456789abcdef"
WAIT_TIMEOUT = 30.0


class SandboxDirectory:
    """Implements `GroupDirectory`, and records every lookup."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox, self.lookups = sandbox, list[Target]()

    def _group(self, target: Target) -> Any:
        self.lookups.append(target)
        if (group := self.sandbox._groups.get(target.group)) is None:
            raise NoSuchGroup(f"running: {self.names()}")
        if target.cluster_id not in ("", group.node._cluster_id):
            raise WrongGroup("another group has the name")
        return group

    def names(self) -> list[str]:
        return [*self.sandbox._groups]

    def describe(self, target: Target) -> Description:
        group = self._group(target)
        methods = dict.fromkeys(group.commands, True) | dict.fromkeys(group.queries, False)
        return Description(group.node._cluster_id, methods, dict(group.sealed), {group.name: [*group.node.nodes]})

    def open(self, target: Target) -> Any:
        return self._group(target).node

    def status(self, target: Target, timeout_s: float) -> bytes:
        return pickle.dumps({1: self._group(target).name})

    def ensure_workers(self, target: Target, modules: str | None) -> str:
        group = self._group(target)
        return "" if modules is None else group.run_host.ensure_workers(group.connect(), modules)


class Served:
    """A sandbox with the groups ``kv`` and ``coord``, and its gateway."""

    def __init__(self, sandbox: Sandbox, path: Path) -> None:
        self.kv = sandbox.start(rayraft.KeyValue, name="kv")
        self.coord = sandbox.start(rayraft.Coordinator, name="coord")
        self.directory, self.files = SandboxDirectory(sandbox), create_certificates(path)
        self.token_file = path / "token"
        self.token_file.write_text(f"{TOKEN}\n")
        certificate = ServerCertificate(self.files.cert, self.files.key)
        self.config = GatewayConfig("127.0.0.1", 0, TokenSet(path=self.token_file), certificate)
        self.gateway = Gateway(self.config, self.directory)
        self.proxy = Proxy(self.gateway.port)
        self._handles: list[Any] = []

    def restart(self, **changes: Any) -> None:
        """Replace the gateway. The proxy's port stays the same."""
        self.gateway.close()
        self.config = replace(self.config, **changes)
        self.gateway = Gateway(self.config, self.directory)
        self.proxy.target = self.gateway.port

    def url(self, name: str = "kv", query: str = "") -> str:
        return f"rayraft://127.0.0.1:{self.proxy.port}/{name}{query}"

    def connect(self, name: str = "kv", query: str = "", **options: Any) -> Any:
        handle = rayraft.connect(self.url(name, query), **{"token": TOKEN, "ca_file": self.files.ca} | options)
        self._handles.append(handle)
        return handle

    def close(self) -> None:
        for handle in self._handles:
            client = handle._access.current_client
            if client is not None:
                client.close()
        self.gateway.check()
        self.gateway.close()
        self.proxy.close()


class Proxy:
    """Forwards and records TCP traffic on loopback."""

    def __init__(self, target: int) -> None:
        self.target = target
        self.sent, self.received = bytearray(), bytearray()  # by the clients
        self.drops_requests = self.drops_replies = False  # a connection that has lost bytes stays silent for good
        self.connections = 0
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                try:
                    far = socket.create_connection(("127.0.0.1", self.target))
                except OSError:
                    near.close()
                    continue
                self.connections += 1
                self._sockets += near, far
                for arguments in (
                    (near, far, self.sent, "drops_requests"),
                    (far, near, self.received, "drops_replies"),
                ):
                    arguments[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket, record: bytearray, switch: str) -> None:
        is_silent = False
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                record += data
                if not (is_silent := is_silent or getattr(self, switch)):
                    target.sendall(data)
        if not is_silent:
            _shut_down(target)

    def reset(self) -> None:
        """End all connections."""
        for sock in [*self._sockets]:
            _shut_down(sock)

    def close(self) -> None:
        for sock in [self._listener, *self._sockets]:
            _shut_down(sock)
            sock.close()


def _shut_down(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
