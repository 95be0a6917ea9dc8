"""How a handle gets its client, and a new one after a fork or a restart."""

import weakref
from collections.abc import Callable
from typing import Any

from rayraft.client.client import Client, KeepAlive
from rayraft.client.config import ClientConfig
from rayraft.client.durability import ARCHIVE, QUORUM, archived_client
from rayraft.client.process.owner import CallOwner
from rayraft.client.reads import Reads
from rayraft.client.started import finish_withdrawals
from rayraft.errors import ClientClosed
from rayraft.util.per_process import current_process

DEFAULT_TIMEOUT_S = 30.0
HANDLE_CLOSED_MESSAGE = "this handle was closed: get a new one with rayraft.connect(name)"

type ClientFactory = Callable[[float], tuple[Client, KeepAlive]]  # takes a timeout in seconds


class ClientProvider:
    """Provides handles with their client, which is created on first use and lives as long as the handles."""

    __slots__ = (
        "__weakref__",
        "_client_and_keep_alive",
        "_closed",
        "_factory",
        "_is_client_shared",
        "archived_mailbox",
        "config",
        "mailbox",
        "owner",
    )
    durability = QUORUM

    def __init__(self, hold: ClientFactory, config: ClientConfig, *, shared: bool = False) -> None:
        """``hold`` finds or creates the client, and returns the same one to concurrent callers.

        ``shared`` means that other handles also use the client, so `close` leaves it open.
        """
        self.config = config
        self.owner: CallOwner | None = None  # set if the client is pooled (`rayraft.client.process.pool`)
        self._factory = hold
        self._is_client_shared = shared
        self._client_and_keep_alive: tuple[Client, KeepAlive] | None = None
        self._closed = False
        self.mailbox: Any = None  # a `rayraft.coordination.mailbox.Mailbox`, created on demand
        self.archived_mailbox: Any = None  # the mailbox of handles with durability="archive"

    def with_durability(self, durability: str) -> ClientProvider:
        """Return the provider that serves the same connection at this durability."""
        return ArchivedClientProvider(self) if durability == ARCHIVE else self

    def client(self, timeout_s: float) -> tuple[Client, KeepAlive]:
        """Return the client and the token that keeps it open, within ``timeout_s`` seconds.

        Raise ClientClosed after `close`. Exceptions from ``hold`` propagate.
        """
        if self._closed:
            raise ClientClosed(HANDLE_CLOSED_MESSAGE)
        held, process = self._client_and_keep_alive, current_process()
        # A shared client closes when Ray or the group shuts down, but either may have restarted since.
        if (
            held is None
            or held[0].process is not process
            or (self._is_client_shared and held[0].closed and not held[0].is_drained)
        ):
            held = self._adopt(self._factory(timeout_s))
        return held

    def _adopt(self, held: tuple[Client, KeepAlive]) -> tuple[Client, KeepAlive]:
        client, previous = held[0], self.current_client
        client.provider = weakref.ref(self)
        if previous is not None:  # a sharded handle's cached methods bypass its router
            client.on_keys_moved = client.on_keys_moved or previous.on_keys_moved
            client.on_unreachable = client.on_unreachable or previous.on_unreachable
        self._client_and_keep_alive = held
        return held

    def bind_client_method(self, method: str, timeout_s: float) -> Callable[..., Any]:
        """Return a client method that keeps working if the client is replaced."""
        bound: Callable[..., Any] = getattr(self.client(timeout_s)[0], method)
        if not self._is_client_shared:
            return bound
        return lambda *args, **kwargs: getattr(self.client(timeout_s)[0], method)(*args, **kwargs)

    def bind_call(self, timeout_s: float) -> Callable[..., Any]:
        """Do the same as `bind_client_method` for `Client.call`, at less cost per call."""
        return self._call_shared_client if self._is_client_shared else self.client(timeout_s)[0].call

    def _call_shared_client(self, call: bytes, timeout_s: float, reads: Reads | None, owner: None) -> Any:
        held = self._client_and_keep_alive
        if held is None or held[0]._close_reason is not None or not held[0].process.flag[0]:
            held = self.client(timeout_s)
        return held[0].call(call, timeout_s, reads)

    @property
    def current_client(self) -> Client | None:
        """The client, or None if it has not been needed yet."""
        return self._client_and_keep_alive[0] if self._client_and_keep_alive is not None else None

    def with_new_client(self) -> ClientProvider:
        """Return a provider with a new client, to replace one whose client was drained."""
        if self._closed:
            raise ClientClosed(HANDLE_CLOSED_MESSAGE)
        if self._is_client_shared or self._client_and_keep_alive is None:
            return ClientProvider(self._factory, self.config, shared=self._is_client_shared)
        client = self.client(DEFAULT_TIMEOUT_S)[0].successor()
        provider = ClientProvider(self._factory, self.config)
        provider._adopt((client, client.hold()))
        return provider

    def close(self) -> None:
        """Reject further calls, and close the client unless it is shared."""
        finish_withdrawals()
        held, self._client_and_keep_alive, self._closed = self._client_and_keep_alive, None, True
        mailboxes = [mailbox for mailbox in (self.mailbox, self.archived_mailbox) if mailbox is not None]
        self.mailbox = self.archived_mailbox = None

        def release_all() -> None:
            for mailbox in mailboxes:
                mailbox.release_all()

        for client in filter(None, (held[0], held[0].archived_sibling)) if held and self._is_client_shared else ():
            client.waiting_room.review_calls()
        if held is None or self._is_client_shared or not held[0].process.is_current:
            release_all()
        else:
            self._disconnect(held[0], release_all if mailboxes else None)

    def _disconnect(self, client: Client, release_all: Callable[[], None] | None) -> None:
        if release_all is None:
            client.end_session_and_close()
        else:
            client.retire(release_all)


class ArchivedClientProvider(ClientProvider):
    """A view of a provider for handles with ``durability="archive"``. All state lives in that provider."""

    __slots__ = ("_parent",)
    durability = ARCHIVE

    def __init__(self, parent: ClientProvider) -> None:
        self._parent, self.config, self._is_client_shared = parent, parent.config, parent._is_client_shared
        self.owner, self._client_and_keep_alive = parent.owner, None

    @property
    def mailbox(self) -> Any:
        return self._parent.archived_mailbox

    @mailbox.setter
    def mailbox(self, mailbox: Any) -> None:
        self._parent.archived_mailbox = mailbox

    def with_durability(self, durability: str) -> ClientProvider:
        return self if durability == ARCHIVE else self._parent

    def client(self, timeout_s: float) -> tuple[Client, KeepAlive]:
        client, keep_alive = self._parent.client(timeout_s)
        return archived_client(client), keep_alive

    @property
    def current_client(self) -> Client | None:
        client = self._parent.current_client
        return None if client is None else client.archived_sibling

    def with_new_client(self) -> ClientProvider:
        return ArchivedClientProvider(self._parent.with_new_client())

    def close(self) -> None:
        self._parent.close()
