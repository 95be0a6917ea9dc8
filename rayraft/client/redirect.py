"""How a handle of an unsharded group reaches the shards once the group is sharded online.

`rayraft.sharding.redirect` implements `Redirect`. None of this runs until the group rejects a call.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from rayraft.client.durability import QUORUM
from rayraft.client.requests.ordering import earlier_queries, tracked_queries, wait_for_earlier_calls
from rayraft.machine.sharding.shard import Elsewhere

if TYPE_CHECKING:
    from rayraft.client.client import Client
    from rayraft.client.handle import Group, Handle
    from rayraft.client.idempotency import IdempotencyKey
    from rayraft.client.process.provider import ClientProvider
    from rayraft.client.reads import Reads
    from rayraft.client.results import Packet
    from rayraft.client.trace import TraceCallback


class SplittableCall(bytes):
    """An encoded command that may be split among several shards."""


def splittable(encode: Callable[..., bytes]) -> Callable[..., bytes]:
    return lambda *call: SplittableCall(encode(*call))


def reject_call(*_: object) -> bytes:
    """Replace the encoder of a redirected method, so that its arguments are not serialized twice."""
    raise Elsewhere


class HandleSettings(NamedTuple):
    """The arguments of a `Handle`. Its methods keep these, because a reference cycle would delay its closing."""

    access: ClientProvider
    group: Group
    timeout_s: float
    reads: Reads
    fence: str
    trace: TraceCallback | None
    chunked: bool
    key: IdempotencyKey | None = None

    def client(self) -> Client:
        """Return the client that has the `Redirect`, if there is one. Raise ClientClosed."""
        return self.access.with_durability(QUORUM).client(self.timeout_s)[0]

    def wait_for_queries(self) -> None:
        """Block until the caller's queries from before the sharding cannot see its next command."""
        client = self.access.current_client
        if tracked_queries() and client is not None:
            wait_for_earlier_calls(earlier_queries(client.query_order.scope), self.timeout_s, client.node_errors)

    def redirected(self) -> Handle | None:
        """Return the sharded handle that takes these calls, or None if the group has rejected none."""
        client = self.client()
        return client.redirect.handle(client, self) if client.redirect and client.has_lost_keys else None


class Redirect(Protocol):
    """Takes over the calls of one client, and of all handles that share it."""

    def handle(self, client: Client, settings: HandleSettings) -> Handle:
        """Return a sharded handle once the client's calls are rerouted. Raise CommandTimeout or ClientClosed."""
        ...

    def send_batch(self, client: Client, settings: HandleSettings, packet: Packet) -> None:
        """Send a batch that was collected for the unsharded group."""
        ...

    def clients(self) -> list[Client]:
        """Return the clients of the shards."""
        ...

    def release(self) -> None:
        """Let the clients of the shards close once their calls have completed."""
        ...

    def close(self) -> None: ...
