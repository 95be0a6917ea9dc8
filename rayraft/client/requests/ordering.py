"""Read-your-writes: track each caller's pending commands, so that its queries can wait for them.

A caller is a `contextvars` context, which means a thread or an asyncio task. A new task starts with the commands of
its creator, so `asyncio.gather` and `asyncio.wait_for` keep the order, but sibling tasks do not wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextvars import ContextVar
from time import monotonic
from types import MappingProxyType
from weakref import ref

from msgspec import Struct

from rayraft.client.reads import Reads
from rayraft.client.requests.lane import CallLane
from rayraft.client.results import Packet
from rayraft.machine.wire.requests import Consistency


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


class QueryOrder:
    """Holds each query of one client, unless it is stale, until its caller's earlier commands have completed."""

    def __init__(self) -> None:
        self.scopes: tuple[object, ...] = (object(),)  # the clients whose commands precede queries, this one first
        self.wakeups: set[Callable[[], None]] = set()  # `ClientThread.wake` of each of these that holds queries
        self.rerouted_commands: list[Packet] = []  # from other shards; all queries wait for them

    def follow(self, other: QueryOrder) -> None:
        """Make queries also wait for their callers' commands in another client."""
        self.scopes, self.wakeups = self.scopes + other.scopes, other.wakeups

    def commands_before(self, reads: Reads) -> list[Packet]:
        """Return the commands that the caller's next query must see."""
        if reads.consistency is Consistency.STALE:
            return []
        self.rerouted_commands = [packet for packet in self.rerouted_commands if not packet.done]
        return earlier_commands(self.scopes) + self.rerouted_commands

    def release_queries(self, query_lanes: Iterable[CallLane], now: float, wake: Callable[[], None]) -> None:
        """Queue the queries that may be sent. While any are held, `wake_clients` calls ``wake``."""
        if self.rerouted_commands and all(packet.done for packet in reversed(self.rerouted_commands)):
            self.rerouted_commands = []
        if lanes := [lane for lane in query_lanes if lane.held_queries]:
            self.wakeups.add(wake)  # first, because commands complete without the lock
        else:
            self.wakeups.discard(wake)
        for lane in lanes:
            lane.release_queries(now)

    def wake_clients(self) -> None:
        for wake in self.wakeups.copy():
            wake()
