"""Find a working gateway among the addresses of a host name, and a token that it accepts."""

import contextlib
import socket
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rayraft.client.requests.node_errors import copy_error
from rayraft.errors import AccessDenied, GatewayError
from rayraft.gateway import handshake
from rayraft.gateway.certificates import describe_tls_error
from rayraft.gateway.tokens import Credentials
from rayraft.gateway.url import GatewayAddress
from rayraft.links.tls import AnySocket

NEXT_ADDRESS_SECONDS = 0.25  # the head start of each address over the next, as in Happy Eyeballs (RFC 8305)
SAME_ADDRESS_SECONDS = 1.0  # between attempts at an address that fails while another one hangs
Dialed = tuple[AnySocket, handshake.PythonVersion]


class HandshakeTimeout(GatewayError):
    """Something listens at the address, so it may be a busy gateway, or a load balancer that has a better one."""


def dial(address: GatewayAddress, credentials: Credentials) -> Dialed:
    """Return an authenticated, non-blocking connection and the gateway's version of Python.

    Raise GatewayError, WrongVersion, or BadConfiguration for the token file or the CA file.
    """
    try:
        found = socket.getaddrinfo(address.host, address.port, 0, socket.SOCK_STREAM)
    except OSError as error:
        raise _unreachable(address, error) from None
    peers = dict.fromkeys(_host_and_port(*each[4]) for each in found)
    attempts = [partial(_try_tokens, peer, address, credentials) for peer in peers]
    return attempts[0]() if len(attempts) == 1 else _Race(attempts).run()


def _host_and_port(ip: object, port: Any, _flow: int = 0, scope: int = 0) -> tuple[str, int]:
    return f"{ip}%{scope}" if scope else str(ip), port


def _try_tokens(peer: tuple[str, int], address: GatewayAddress, credentials: Credentials) -> Dialed:
    """A handshake proves one token, so each token gets its own connection."""
    *others, last = credentials.current_keys()
    for key in others:
        with contextlib.suppress(AccessDenied):
            return _connect(peer, address, credentials.ca_file, key)
    return _connect(peer, address, credentials.ca_file, last)


def _connect(peer: tuple[str, int], address: GatewayAddress, ca_file: str, key: bytes) -> Dialed:
    raw = None
    try:
        with contextlib.ExitStack() as on_error:
            raw = on_error.enter_context(socket.create_connection(peer, handshake.HANDSHAKE_TIMEOUT_SECONDS / 2))
            dialed = handshake.authenticate(raw, address, ca_file, key)
            on_error.pop_all()
            return dialed
    except GatewayError:
        raise
    except OSError as error:
        is_silent = raw is not None and isinstance(error, TimeoutError)
        raise _unreachable(address, error, HandshakeTimeout if is_silent else GatewayError) from None


def _unreachable(address: GatewayAddress, error: OSError, kind: type[GatewayError] = GatewayError) -> GatewayError:
    return kind(
        f"cannot reach the gateway at {address} ({describe_tls_error(error)}). Check the address, the network, and "
        "that `rayraft gateway` is running"
    )


class _Race:
    """Staggered attempts that overlap, so that a hung address delays no other and a slow one keeps its whole timeout.

    It ends when one has succeeded or each has failed. A connection that completes after that is closed.
    """

    def __init__(self, attempts: Sequence[Callable[[], Dialed]]) -> None:
        self._attempts = attempts
        self._changed = threading.Condition()  # protects the outcomes
        self._winner: Dialed | None = None
        self._errors: dict[int, Exception] = {}

    def run(self) -> Dialed:
        for index in range(len(self._attempts)):
            try:
                threading.Thread(target=self._repeat, args=(index,), name="rayraft-gateway-dial", daemon=True).start()
            except RuntimeError:  # the interpreter is exiting, and may still have commands to send
                self._attempt(index)
            with self._changed:
                self._changed.wait_for(partial(self._is_settled, index), NEXT_ADDRESS_SECONDS)
                if self._is_over():
                    break
        with self._changed:
            self._changed.wait_for(self._is_over)
        if self._winner is not None:
            return self._winner
        # A refusal says more than silence, which says more than an address where nothing listens.
        error = min(self._errors.values(), key=lambda e: (type(e) is GatewayError, type(e) is HandshakeTimeout))
        raise copy_error(error)  # raising the stored one would form a cycle that keeps the caller alive

    def _is_over(self) -> bool:
        return self._winner is not None or len(self._errors) == len(self._attempts)

    def _is_settled(self, index: int) -> bool:
        return self._is_over() or index in self._errors

    def _repeat(self, index: int) -> None:
        while True:
            self._attempt(index)
            with self._changed:
                if self._changed.wait_for(self._is_over, SAME_ADDRESS_SECONDS):
                    return

    def _attempt(self, index: int) -> None:
        outcome: Dialed | Exception
        try:
            outcome = self._attempts[index]()
        except Exception as error:
            outcome = error
        with self._changed:
            if isinstance(outcome, Exception):
                self._errors[index] = outcome
            elif self._is_over():
                outcome[0].close()
            else:
                self._winner = outcome
            self._changed.notify_all()
