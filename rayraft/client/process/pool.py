"""One client for all handles that a process connects to a group, so that their calls share requests.

Unlike a handle that was passed to the process (`rayraft.client.process.shared_clients`), each behaves as if the client
were its own: closing it fails its pending calls and watches, and no others.
"""

import weakref
from collections.abc import Callable, Hashable
from functools import partial

from rayraft.client.client import CLOSED_MESSAGE, Client, KeepAlive
from rayraft.client.config import ClientConfig
from rayraft.client.handle import ClientProvider
from rayraft.client.hints import is_in_finalizer
from rayraft.client.process.owner import CallOwner
from rayraft.errors import ClientClosed
from rayraft.util.locks import new_rlock
from rayraft.util.per_process import PerProcess

_DEFAULTS = ClientConfig()
_clients = PerProcess(weakref.WeakValueDictionary[Hashable, Client])
_lock = PerProcess(new_rlock)


def can_pool(group: str, config: ClientConfig) -> bool:
    """Return False for a shard, whose client belongs to one router, and for a handle with its own admission limits."""
    limits = config.max_open_calls, config.max_open_bytes
    return "#" not in group and limits == (_DEFAULTS.max_open_calls, _DEFAULTS.max_open_bytes)


class OwnerKeepAlive(KeepAlive):
    """Keeps the client open until its handle is dropped or closed, even if a closed handle is still referenced."""

    __slots__ = ("token",)

    def __init__(self, client: Client, owner: CallOwner) -> None:
        self.token: KeepAlive | None = client.hold()
        owner.keep_alives.add(self)


class PooledClientProvider(ClientProvider):
    """Provides the client of all handles with an equal ``key`` and ``config``. ``create`` makes it if there is none."""

    __slots__ = ()
    owner: CallOwner

    def __init__(self, key: Hashable, create: Callable[[], Client], config: ClientConfig) -> None:
        owner = CallOwner(weakref.ref(self))
        super().__init__(partial(_join, (key, config), create, owner), config)
        self.owner = owner
        self.client(0.0)

    def closer(self) -> Callable[[BaseException], None]:
        """Return a function that fails this handle's calls with a given error, even after the handle is dropped."""
        client, owner = self.client(0.0)[0], self.owner
        return lambda error: _leave(client, owner, error, partial(client.close, error), lambda: None)

    def _disconnect(self, client: Client, release_all: Callable[[], None] | None) -> None:
        close = partial(super()._disconnect, client, release_all)
        _leave(client, self.owner, ClientClosed(CLOSED_MESSAGE), close, release_all or (lambda: None))


def _join(key: Hashable, create: Callable[[], Client], owner: CallOwner, timeout_s: float) -> tuple[Client, KeepAlive]:
    with _lock():
        if (client := _clients().get(key)) is not None:
            with client.lock:
                if client.owners and client.backlog.new_call_error is None and client.endpoints.shutdown_error is None:
                    client.owners.add(owner)
                    client.has_had_several_owners = True
                    return client, OwnerKeepAlive(client, owner)
        client = _clients()[key] = create()
        client.owners.add(owner)
        return client, OwnerKeepAlive(client, owner)


def _leave(
    client: Client, owner: CallOwner, error: BaseException, close: Callable[[], None], release_all: Callable[[], None]
) -> None:
    """Call ``close`` if no other handle needs the client. Otherwise fail the owner's calls and ``release_all``."""
    if client.lock._is_owned() and is_in_finalizer():  # type: ignore[attr-defined]
        client.thread.call_unlocked(_leave, client, owner, error, close, release_all)
        return
    with client.lock:
        client.owners.discard(owner)
        clients = [client, *filter(None, [client.archived_sibling])]
        # A handle that is gone may have left the release of its locks behind.
        is_needed = bool(client.owners) or (
            client.has_had_several_owners
            and any(packet.must_deliver for each in clients for packet in each.backlog.packets())
        )
        owner.error = error
        failures = [fail for each in clients for fail in each.take_calls_of(owner)] if is_needed else []
    if not is_needed:
        close()
        return
    for shard in client.redirect.clients() if client.redirect is not None else ():
        with shard.lock:
            for each in filter(None, [shard, shard.archived_sibling]):
                failures += each.take_calls_of(owner)
    try:
        release_all()
    finally:
        for fail in failures:
            client.thread.call_unlocked(fail, error)
        for keep_alive in list(owner.keep_alives):
            keep_alive.token = None
