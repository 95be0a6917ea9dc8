"""Read-your-writes: track each caller's pending commands, so that its queries can wait for them.

A caller is a `contextvars` context, which means a thread or an asyncio task. A new task starts with the commands of
its creator, so `asyncio.gather` and `asyncio.wait_for` keep the order, but sibling tasks do not wait for each other.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextvars import ContextVar
from time import monotonic
from types import MappingProxyType
from weakref import ref

from msgspec import Struct

from rayraft.client.results import Packet


class OwnCommands(Struct, gc=False):
    """One caller's commands in one packet."""

    scope: object  # identifies the client
    timeout_at: float


# Tasks share a mapping, so it is replaced and never changed. The keys are weak because a thread may never call again.
_pending: ContextVar[Mapping[ref[Packet], OwnCommands]] = ContextVar("rayraft_commands", default=MappingProxyType({}))
tracked_commands = _pending.get


def track_command(packet: Packet, scope: object, timeout_s: float) -> None:
    """Record that the caller has added a command to ``packet`` and does not wait for it."""
    pending, key, timeout_at = tracked_commands(), ref(packet), monotonic() + timeout_s
    if key not in pending:
        updated = {key: OwnCommands(scope, timeout_at)}
        for other in pending:  # `_without_completed`, inlined because a coroutine gets here on every call
            if (earlier := other()) is not None and not earlier.done:
                updated[other] = pending[other]
        _pending.set(updated)
    elif timeout_at > (own := pending[key]).timeout_at:
        own.timeout_at = timeout_at


def earlier_commands(scopes: Collection[object]) -> list[Packet]:
    """Return the caller's pending commands in these clients.

    Commands that have timed out are left out. Otherwise a group that refuses writes would block the caller's reads.
    """
    pending, now = _without_completed(_pending.get()), monotonic()
    _pending.set(pending)
    return [
        packet
        for key, own in pending.items()
        if own.scope in scopes and now < own.timeout_at and (packet := key()) is not None
    ]


def _without_completed(pending: Mapping[ref[Packet], OwnCommands]) -> dict[ref[Packet], OwnCommands]:
    return {key: own for key, own in pending.items() if (packet := key()) is not None and not packet.done}
