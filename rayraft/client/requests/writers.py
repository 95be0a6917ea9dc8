"""What is sent in place of a query that must run as a command (`rayraft.machine.checks.query_check`)."""

from collections.abc import Iterable

from rayraft.machine.calls import encode_call, may_call
from rayraft.machine.sharding.shard import STALE_BROADCAST_CALL


class UnheldQuery(bytes):
    """A query to all shards. As a command it would need a hold, so it is refused, and its caller sends it again."""


class EnclosableQuery(bytes):
    """A query of a handle that has an idempotency key or a fence."""

    command: bytes  # the same call with those

    @classmethod
    def of(cls, query: bytes, command: bytes) -> EnclosableQuery:
        call = cls(query)
        call.command = command
        return call


def is_writer(query: bytes, writers: Iterable[bytes]) -> bool:
    """Return whether to send a query as a command without asking a node first."""
    return type(query) is not UnheldQuery and may_call(query, writers)


def as_command(query: bytes, writers: Iterable[bytes]) -> bytes:
    """A query that only travels with one of the ``writers`` must not use up its handle's key."""
    if type(query) is UnheldQuery:
        return encode_call(STALE_BROADCAST_CALL, (), {})
    return query.command if type(query) is EnclosableQuery and may_call(query, writers) else query
