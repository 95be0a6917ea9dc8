"""Keep each caller's calls in order: a query waits for its earlier commands, and a command for its earlier queries.

A caller is a `contextvars` context, which means a thread or an asyncio task. A new task starts with the calls of
its creator, so `asyncio.gather` and `asyncio.wait_for` keep the order.

Within one client, the tasks of a thread also follow each other (`ThreadCalls`). Between clients they do not, because
that wait blocks the event loop.

A streamed query (`rayraft.client.requests.streaming`) is not tracked here, because its place in the lane orders it.
"""

import threading
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from time import monotonic
from types import MappingProxyType
from weakref import ref

from msgspec import Struct

from rayraft.client.process import unawaited
from rayraft.client.process.resumed import is_resumed_by_reply
from rayraft.client.reads import Reads
from rayraft.client.requests.lane import CallLane
from rayraft.client.requests.node_errors import NodeErrors
from rayraft.client.results import Packet
from rayraft.machine.wire.requests import Consistency

MAX_COPIED_PACKETS = 32


class OwnCommands(Struct, gc=False):
    """One caller's commands in one packet."""

    scope: object  # identifies the client
    timeout_at: float


class ThreadCalls(threading.local):
    """The packets that this thread and its tasks do not wait for. Some may have completed.

    A query does not follow another task's command if each task sent its call right after a reply had resumed it. The
    network has decided their order, and keeping it would cost tasks that call in a loop a round trip for each switch.
    """

    def __init__(self) -> None:
        self.commands: dict[ref[Packet], OwnCommands] = {}
        self.commands_after_replies: dict[ref[Packet], OwnCommands] = {}
        self.queries: dict[ref[Packet], object] = {}


thread_calls = ThreadCalls()
# Tasks share a mapping, so it is replaced and not changed. A large one is extended instead, which only makes the other
# tasks wait for more commands. The keys are weak because a thread may never call again.
_pending: ContextVar[dict[ref[Packet], OwnCommands]] = ContextVar("rayraft_commands", default={})  # noqa: B039
tracked_commands = _pending.get
# The same for queries, with the scope of each packet.
_queries: ContextVar[Mapping[ref[Packet], object]] = ContextVar("rayraft_queries", default=MappingProxyType({}))
tracked_queries = _queries.get


def track_command(packet: Packet, scope: object, timeout_s: float) -> None:
    """Record that the caller has added a command to ``packet`` and does not wait for it."""
    pending, key, timeout_at = tracked_commands(), ref(packet), monotonic() + timeout_s
    own = pending.get(key)
    if own is None:
        own = _track_in_thread(key, scope, timeout_at)
        if _is_cleanup_due(len(pending)):
            updated = {key: own}
            for other in [*pending]:  # `_without_completed`, inlined because a coroutine gets here on every call
                if (earlier := other()) is not None and not earlier.done:
                    updated[other] = pending[other]
            _pending.set(updated)
        else:
            pending[key] = own
        if unawaited.is_recording:
            unawaited.record_unawaited(packet)
    elif timeout_at > own.timeout_at:
        own.timeout_at = timeout_at


def _is_cleanup_due(packets: int) -> bool:
    """Commands with large results have a packet each, so a pass for each new one would take quadratic time."""
    return packets < MAX_COPIED_PACKETS or packets.bit_count() == 1


def _track_in_thread(key: ref[Packet], scope: object, timeout_at: float) -> OwnCommands:
    """Return a record for the caller. The thread keeps the one with the latest timeout."""
    own = OwnCommands(scope, timeout_at)
    commands = thread_calls.commands_after_replies if is_resumed_by_reply() else thread_calls.commands
    known = commands.get(key)
    if known is None and _is_cleanup_due(len(commands)):
        _drop_completed(commands)
    if known is None or known.timeout_at < timeout_at:
        commands[key] = own
    return own


def track_query(packet: Packet, scope: object) -> None:
    """Record that the caller has added a query to ``packet`` and does not wait for it."""
    key, queries = ref(packet), thread_calls.queries
    if key not in queries:
        _drop_completed(queries)
        queries[key] = scope
    pending, updated = tracked_queries(), {key: scope}
    for other in pending:  # `_without_completed`, inlined because a coroutine gets here on every call
        if (earlier := other()) is not None and not earlier.done:
            updated[other] = pending[other]
    _queries.set(updated)


def follows_command(scope: object) -> bool:
    """Return whether the caller's next query is sure to wait for a command. This is cheaper than listing them."""
    return _has_pending(thread_calls.commands, scope) or _has_pending(tracked_commands(), scope)


def _has_pending(commands: dict[ref[Packet], OwnCommands], scope: object) -> bool:
    for key, own in reversed(commands.copy().items()):
        if own.scope is scope and (packet := key()) is not None and not packet.done and monotonic() < own.timeout_at:
            return True
    return False


def earlier_queries(scope: object) -> list[Packet]:
    """Return the caller's pending queries in one client. One without a reply fails soon after its deadline."""
    pending = _without_completed(tracked_queries())
    _queries.set(pending)
    return _queries_in(pending, scope)


def _queries_in(pending: Mapping[ref[Packet], object], scope: object) -> list[Packet]:
    return [packet for key, own in pending.items() if own is scope and (packet := key()) is not None]


def earlier_commands(scope: object) -> list[Packet]:
    """Return the caller's pending commands in one client."""
    pending = _without_completed(_pending.get().copy())
    _pending.set(pending.copy())
    return _commands_in(pending, scope)


def _commands_of_thread(scope: object) -> list[Packet]:
    """Return the pending commands of this thread's tasks that the caller's next query follows."""
    packets = _commands_in(_drop_completed(thread_calls.commands), scope)
    after_replies = _drop_completed(thread_calls.commands_after_replies)
    if not is_resumed_by_reply():
        packets += _commands_in(after_replies, scope)
    return packets


def _commands_in(pending: Mapping[ref[Packet], OwnCommands], scope: object) -> list[Packet]:
    """Leave out commands that have timed out. Otherwise a group that refuses writes would block the caller's reads."""
    now = monotonic()
    return [
        packet
        for key, own in pending.items()
        if own.scope is scope and now < own.timeout_at and (packet := key()) is not None
    ]


def wait_for_earlier_calls(packets: Iterable[Packet], timeout_s: float, node_errors: NodeErrors) -> None:
    """Block until calls in another client have completed or timed out. Raise CommandTimeout after ``timeout_s``.

    Holding the next call in its own client instead would also hold up other callers, and would not survive a reshard.
    """
    deadline = monotonic() + timeout_s
    for packet in packets:
        own = tracked_commands().get(ref(packet))
        timeout_at = packet.deadline if own is None else own.timeout_at
        is_done = packet.wait(max(0.0, min(deadline, timeout_at) - monotonic()))
        if not is_done and deadline < timeout_at:
            raise node_errors.timeout_error(
                f"the caller's earlier .remote calls had no reply within {timeout_s:g} s",
                "This call was not sent. Send it again, or from another thread if it need not follow them",
                outcome_known=True,
            )


def _without_completed[Tracked](pending: Mapping[ref[Packet], Tracked]) -> dict[ref[Packet], Tracked]:
    return {key: own for key, own in pending.items() if (packet := key()) is not None and not packet.done}


def _drop_completed[Tracked](pending: dict[ref[Packet], Tracked]) -> dict[ref[Packet], Tracked]:
    """Return a copy of the rest, which the calls of a finalizer cannot change."""
    for key in [*pending]:
        if (packet := key()) is None or packet.done:
            pending.pop(key, None)
    return pending.copy()


class QueryOrder:
    """Holds each query of one client, unless it is stale, until its caller's earlier commands have completed.

    It also holds each command until its caller's earlier queries have, because nodes answer queries outside the log.
    """

    def __init__(self) -> None:
        self.scope = object()  # identifies the client in its callers' contexts, without keeping it alive
        self.wakeups: set[Callable[[], None]] = set()  # `ClientThread.wake`, while the client holds calls
        self.rerouted_commands: list[Packet] = []  # from other shards or lanes; all queries wait for them
        self.rerouted_queries: list[Packet] = []  # from other shards; the next command waits for them

    def calls_before(self, reads: Reads | None) -> list[Packet]:
        """Return the pending calls that the caller's next query, or command if ``reads`` is None, must follow."""
        if reads is not None:
            return self.commands_before(reads)
        return earlier_commands(self.scope) + self.rerouted_commands + self.queries_before()

    def queries_before(self) -> list[Packet]:
        """Return the queries that must not see the caller's next command."""
        return earlier_queries(self.scope) + [packet for packet in self.rerouted_queries if not packet.done]

    def calls_in_thread_before(self, reads: Reads | None) -> list[Packet]:
        """Return the calls of the other kind that the caller's next call in this client must follow."""
        if reads is None:
            packets = self.queries_before() + _queries_in(_drop_completed(thread_calls.queries), self.scope)
        elif reads.consistency is Consistency.STALE:
            return []
        else:
            packets = _commands_of_thread(self.scope) + self.commands_before(reads)
        return [*dict.fromkeys(packets)]

    def commands_before(self, reads: Reads) -> list[Packet]:
        """Return the commands that the caller's next query must see."""
        if reads.consistency is Consistency.STALE:
            return []
        self.rerouted_commands = [packet for packet in self.rerouted_commands if not packet.done]
        return earlier_commands(self.scope) + self.rerouted_commands

    def hold_next_command(self, lane: CallLane, wake: Callable[[], None]) -> None:
        """Make the next command in ``lane`` wait for the queries that must not see it."""
        if lane.hold_next_command(self.calls_in_thread_before(None)):
            wake()  # the client thread does not know about this packet yet
        self.rerouted_queries = []  # later commands are behind this one

    def release_calls(self, all_lanes: Iterable[CallLane], now: float, wake: Callable[[], None]) -> None:
        """Let go of the calls that may be sent. While any are held, `wake_clients` calls ``wake``."""
        if self.rerouted_queries and all(packet.done for packet in reversed(self.rerouted_queries)):
            self.rerouted_queries = []
        if self.rerouted_commands and all(packet.done for packet in reversed(self.rerouted_commands)):
            self.rerouted_commands = []
        if lanes := [lane for lane in all_lanes if lane.held_queries or lane.held_commands]:
            self.wakeups.add(wake)  # first, because calls complete without the lock
        else:
            self.wakeups.discard(wake)
        for lane in lanes:
            lane.release_queries(now)
            lane.release_commands()

    def wake_clients(self) -> None:
        for wake in self.wakeups.copy():
            wake()
