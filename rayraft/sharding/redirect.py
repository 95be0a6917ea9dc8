"""Redirect the handles of an unsharded group to its shards, once the group has been sharded online."""

import copy
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from rayraft.client.client import CLOSED_MESSAGE, Client
from rayraft.client.durability import ARCHIVE, QUORUM
from rayraft.client.handle import Handle, client_of, group_of, provider_of
from rayraft.client.process.interrupts import wait_for
from rayraft.client.reads import LINEARIZABLE
from rayraft.client.redirect import HandleSettings
from rayraft.client.requests.node_errors import NodeFailureReason
from rayraft.client.results import Packet, Reply
from rayraft.errors import BadCall, ClientClosed, RayraftError
from rayraft.machine.calls import Raised, freeze_result
from rayraft.sharding.handle import ShardedHandle, ShardedMethod, ShardedObject, router_of, settle_queries
from rayraft.sharding.router import BROADCAST_IN_BATCH_MESSAGE, RejectedCalls, Routing, decode_user_call
from rayraft.util.backoff import Backoff

INITIAL_BACKOFF, MAX_BACKOFF = 0.01, 2.0  # seconds between attempts to connect to the shards


def redirect_when_sharded(client: Client, connect: Callable[[], ShardedHandle]) -> Client:
    """Make the client's handles follow their group when it is sharded. ``connect`` returns a new sharded handle."""
    client.redirect = redirect = ShardRedirect(connect)
    client.on_keys_moved = redirect.start
    return client


class ShardRedirect:
    """Implements `rayraft.client.redirect.Redirect`. The client's lock protects its state.

    1. Rejected calls stay in the halted client until the shards are connected, so a failure to connect loses none.
    2. New calls wait until those calls are rerouted, so calls with the same key keep their order.
    3. The client stays open, and the shards' clients close with it. Pooled and shared clients need no special case.
    """

    def __init__(self, connect: Callable[[], ShardedHandle]) -> None:
        self._connect = connect
        self._sharded: ShardedHandle | None = None
        self._thread: threading.Thread | None = None
        self._is_rerouted = False
        self._waiters = 0

    def check_invariants(self, client: Client) -> None:
        if self._is_rerouted:
            assert client.sender.halted
            assert not client.backlog.calls
            assert (self._sharded is None) == client.closed

    def start(self, client: Client) -> None:
        with client.lock:
            if self._thread is None:
                thread = threading.Thread(target=self._run, args=(client,), name="rayraft-redirect", daemon=True)
                thread.start()
                self._thread = thread

    def handle(self, client: Client, settings: HandleSettings) -> ShardedHandle:
        with client.lock:
            self._waiters += 1
            try:
                self.start(client)
                is_over = partial(client.backlog.changed.wait_for, lambda: self._is_rerouted or client.closed)
                if not wait_for(is_over, settings.timeout_s):
                    raise client.node_errors.timeout_error(
                        f"{settings.group.name!r} has been sharded, and this handle did not reach the shards within "
                        f"{settings.timeout_s:g} s",
                        "The call was not sent. Check `rayraft status`, and resume the reshard if it was interrupted",
                        outcome_known=True,
                    )
            finally:
                self._waiters -= 1
            if (sharded := self._sharded) is None or client.closed:
                raise ClientClosed(CLOSED_MESSAGE)
        return RedirectedHandle(sharded, settings)

    def send_batch(self, client: Client, settings: HandleSettings, packet: Packet) -> None:
        sharded = self.handle(client, settings)
        settings.wait_for_queries()
        settle_queries(router_of(sharded))
        packet.close()
        _reroute(sharded, router_of(sharded).unpack_rejected(None, packet, settings.access.durability, client))

    def clients(self) -> list[Client]:
        handles = () if (sharded := self._sharded) is None else router_of(sharded).routing.handles
        return [client for handle in handles if (client := provider_of(handle).current_client) is not None]

    def release(self) -> None:
        self._sharded = None

    def close(self) -> None:
        sharded, self._sharded = self._sharded, None
        if sharded is not None:
            Handle.close(sharded)

    def _run(self, client: Client) -> None:
        with client.lock:
            if self._thread is not threading.current_thread():  # Ctrl-C interrupted `start`
                return
        if (sharded := self._connect_while_needed(client)) is None:
            return
        self._sharded = sharded
        if client.closed:
            self.close()
            return
        rejected, is_ordered = _take_calls(client, sharded)
        # A call to all shards may wait for the whole reshard, so it holds up other calls only if their order matters.
        now: list[RejectedCalls] = []
        later: list[RejectedCalls] = []
        last_command = max((position for position, one in enumerate(rejected) if one.reads is None), default=0)
        for position, one in enumerate(rejected):
            keeps_place = is_ordered if one.reads is None else position < last_command  # that command waits for it
            (now if one.slots is not None or keeps_place else later).append(one)
        _reroute(sharded, now)
        with client.lock:
            self._is_rerouted = True
            client.backlog.changed.notify_all()
        for one in sorted(later, key=lambda one: one.reads is None):
            _broadcast(sharded, one, after=now)

    def _connect_while_needed(self, client: Client) -> ShardedHandle | None:
        backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        while True:
            try:
                return self._connect()
            except Exception as error:  # a shard is unavailable, or the Ray head is down
                cause = error.with_traceback(None) if isinstance(error, RayraftError) else None
                reason = NodeFailureReason(f"the group has been sharded, but {error}", cause)
            with client.lock:
                clients = [client, *filter(None, [client.archived_sibling])]
                for each in clients:
                    each.node_errors.reasons = dict.fromkeys(client.endpoints.nodes, reason)
                if not (self._waiters or any(each.backlog.calls for each in clients)):
                    self._thread = None
                    return None
            time.sleep(backoff.next_delay())


class RedirectedHandle(ShardedHandle):
    """Calls the shards with the settings of an unsharded group's handle. Users never see it."""

    def __init__(self, sharded: ShardedHandle, origin: HandleSettings) -> None:
        self._origin = origin
        super().__init__((), cast(ShardedObject, group_of(sharded)), origin.chunked, router_of(sharded))

    def _shard_handle(self, routing: Routing, number: int) -> Handle:
        origin, shard = self._origin, routing.handles[number]
        client_of(shard, origin.timeout_s)  # otherwise only the copy keeps the client open, and it closes with the copy
        access = copy.copy(provider_of(shard))
        access.owner = origin.access.owner  # closing a pooled handle fails its own calls and no others
        access = access.with_durability(origin.access.durability)
        return Handle(*origin._replace(access=access, group=group_of(shard), chunked=False))


def _take_calls(client: Client, sharded: ShardedHandle) -> tuple[list[RejectedCalls], bool]:
    """Return the client's unexecuted calls, and whether a caller may have sent a command without waiting for it."""
    packets = [(*each, QUORUM, client) for each in client.drain(stays_open=True)]
    if (sibling := client.archived_sibling) is not None:
        packets += [(*each, ARCHIVE, sibling) for each in sibling.drain(stays_open=True)]
    is_ordered = any(
        packet.awaiters or packet.waiter_count < (1 if packet.whole else packet.sent_call_count)
        for reads, packet, _, _ in packets
        if reads is None
    )
    return [one for each in packets for one in router_of(sharded).unpack_rejected(*each)], is_ordered


def _reroute(sharded: ShardedHandle, rejected: Sequence[RejectedCalls]) -> None:
    """Send calls in order. A call to all shards completes before the calls after it are sent."""
    start = 0
    for position, one in enumerate(rejected):
        if one.slots is None:
            router_of(sharded).take_over(rejected[start:position])
            _broadcast(sharded, one, after=rejected[:position])
            start = position + 1
    router_of(sharded).take_over(rejected[start:])


def _broadcast(sharded: ShardedHandle, one: RejectedCalls, after: Sequence[RejectedCalls]) -> None:
    """Run a call without keys on all shards, and complete its packet with the merged result."""
    packet, first = one.packet, router_of(sharded).routing.handles[0]
    [call, *others] = packet.seal()
    if others:
        packet.fail(BadCall(BROADCAST_IN_BATCH_MESSAGE))
        return
    for earlier in after:
        if earlier.reads is None:
            earlier.packet.wait(max(0.0, packet.deadline - time.monotonic()))
    if (left := packet.deadline - time.monotonic()) <= 0:
        packet.fail(packet.withdrawn_error())
        return
    access = provider_of(first).with_durability(one.durability)
    settings = HandleSettings(access, group_of(first), left, one.reads or LINEARIZABLE, "", None, False)
    try:
        name, args, kwargs = decode_user_call(call)
        method = ShardedMethod(RedirectedHandle(sharded, settings), name)
        result = freeze_result(method.broadcast(args, kwargs, call, waits=True).result())
    except BaseException as error:  # the user's method may raise anything
        result = Raised.of(error)
    packet.complete(Reply(decoded=[result]))
