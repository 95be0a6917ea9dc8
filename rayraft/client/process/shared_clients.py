"""The clients that all handles passed to this process share, whether they use Ray or a gateway."""

import contextlib
from collections.abc import Callable, Hashable
from typing import NamedTuple

from rayraft.client.client import Client, KeepAlive
from rayraft.client.config import ClientConfig
from rayraft.client.process.interrupts import try_acquire, wait_for
from rayraft.errors import ClientClosed
from rayraft.util.locks import new_lock
from rayraft.util.per_process import PerProcess


class ClientKey(NamedTuple):
    group: str
    cluster_id: str
    config: ClientConfig
    gateway: Hashable = None  # its address and the credentials, so that a new token gets a new connection


class SharedClient:
    """The client for one key. Its lock is held while connecting, which may be slow."""

    def __init__(self) -> None:
        self.lock = new_lock()
        self.client: Client | None = None


shared_clients = PerProcess(dict[ClientKey, SharedClient])


def hold_shared_client(
    key: ClientKey, connect: Callable[[], Client], timeout_s: float
) -> tuple[Client, KeepAlive] | None:
    """Return the client, connecting if needed, or None if another thread is still connecting after ``timeout_s``."""
    shared = shared_clients().setdefault(key, SharedClient())
    acquired: list[bool] = []
    try:
        if not wait_for(lambda seconds: try_acquire(shared.lock, seconds, acquired), timeout_s):
            return None
        if shared.client is not None:
            if shared.client.is_drained:
                shared.client = shared.client.successor()
            with contextlib.suppress(ClientClosed):
                return shared.client, shared.client.hold()
        shared.client = client = connect()
        for other_key, other in shared_clients().copy().items():
            if other.client is not None and other.client.closed and not other.lock.locked():
                shared_clients().pop(other_key, None)
        return client, client.hold()
    finally:
        if acquired:
            shared.lock.release()


def has_shared_client(key: ClientKey) -> bool:
    shared = shared_clients().get(key)
    return shared is not None and shared.client is not None and not shared.client.closed
