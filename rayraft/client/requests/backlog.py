"""A client's pending calls, and the admission control that limits them."""

import time

from rayraft.client.config import MAX_REQUEST_BYTES, ClientConfig
from rayraft.client.hints import call_too_large_error
from rayraft.client.process.interrupts import SafeCondition, wait_for
from rayraft.client.process.owner import CallOwner
from rayraft.client.reads import Reads
from rayraft.client.requests.direct import DirectCall, DirectRoute
from rayraft.client.requests.lane import CallLane
from rayraft.client.requests.node_errors import NodeErrors, copy_error
from rayraft.client.requests.thread import ClientThread
from rayraft.client.results import Packet
from rayraft.errors import BadCall, Overloaded
from rayraft.machine.pickling.arguments import CallTooLarge

MAX_LANES = 16  # query lanes; beyond this, idle ones are dropped
FRAMING_BYTES_PER_CALL = 5  # the most that a request adds to an encoded call


def check_call_size(config: ClientConfig, size: int) -> None:
    """Raise BadCall if an encoded call of ``size`` bytes must not be sent."""
    if size > MAX_REQUEST_BYTES:
        raise CallTooLarge(
            f"the arguments of this call take {size} bytes or more, but no request can be larger than "
            f"{MAX_REQUEST_BYTES >> 20:,} MiB, so nothing was sent. Split them across several calls"
        )
    if size > config.max_call_bytes:
        raise call_too_large_error(size, config.max_call_bytes)


def check_batch_size(packet: Packet, size: int) -> None:
    """Raise BadCall if a batch has no room for another call of ``size`` bytes."""
    total = packet.size + size + FRAMING_BYTES_PER_CALL * len(packet.calls)
    if total > MAX_REQUEST_BYTES:
        raise BadCall(
            f"the commands of this batch take {total} bytes, but a batch is one request of at most "
            f"{MAX_REQUEST_BYTES >> 20:,} MiB, so nothing was sent. Use several batches, or send each command with "
            ".remote()"
        )


def counted_size(size: int, config: ClientConfig) -> int:
    """Count a very large call as just under the limit, so that it and small calls do not starve each other."""
    return min(size, config.max_open_bytes - config.max_open_bytes // 64)


class Backlog:
    """The calls that have no reply yet, in one lane per kind. Use it under the client's lock.

    1. ``calls`` and ``size`` are the totals of all lanes. Whoever adds a call to a lane also adds it to them.
    2. `admit` keeps them within `ClientConfig.max_open_calls` and `max_open_bytes`.
    3. ``direct_call`` counts in the totals too. Call `join_direct_call` before using a lane's requests in flight;
       `lanes` does so.
    """

    def __init__(self, config: ClientConfig, node_errors: NodeErrors, thread: ClientThread) -> None:
        self._thread = thread
        self._config, self._node_errors = config, node_errors
        self.commands = CallLane(node_errors)
        self.queries: dict[Reads, CallLane] = {}
        self.direct_routes: dict[Reads | None, DirectRoute] = {}  # valid until the general path is used
        self.direct_call: DirectCall | None = None
        self.calls = self.size = 0  # the size is in bytes
        self.new_call_error: BaseException | None = None  # why new calls are rejected
        self.changed = SafeCondition(thread.lock)  # notified when calls complete, are rerouted or start to be rejected
        self.blocked_callers = 0  # callers waiting for capacity

    def check_invariants(self) -> None:
        assert self.calls == sum(len(packet.calls) for packet in self.packets()), "1: the call count is wrong"
        assert self.size == sum(packet.size for packet in self.packets()), "1: the byte count is wrong"

    def join_direct_call(self) -> None:
        """Put the direct call, if any, into its lane as an ordinary request in flight, and schedule its retry.

        Also forget the direct routes, because what follows may change the lanes or the leader.
        """
        direct = self.direct_call
        if direct is not None:
            sent = direct.new_request()
            self._thread.wake_by(sent.next_attempt_at)
            # One statement, so that Ctrl-C arrives either before or after it.
            direct.request, direct.lane.sent_requests[sent.number], self.direct_call = sent, sent, None
        self.direct_routes.clear()

    def lane(self, reads: Reads | None) -> CallLane:
        """Return the call queue for a read consistency level, creating it if necessary.

        Each ``max_staleness_s`` value needs its own queue, so excess idle queues are dropped.
        """
        if reads is None:
            return self.commands
        if reads not in self.queries and len(self.queries) >= MAX_LANES:
            self.join_direct_call()
            self.queries = {reads: lane for reads, lane in self.queries.items() if lane.packets()}
        return self.queries.setdefault(reads, CallLane(self._node_errors, reads))

    def lanes(self) -> list[CallLane]:
        self.join_direct_call()
        return [self.commands, *self.queries.values()]

    def packets(self) -> list[Packet]:
        return [packet for lane in self.lanes() for packet in lane.packets()]

    def close_packets(self) -> list[Packet]:
        """Close and return all pending packets, so that each has a deadline. Later calls go into new packets."""
        for lane in self.lanes():
            lane.close_current_packet()
        return self.packets()

    def admit(self, size: int, timeout_s: float, owner: CallOwner | None = None) -> None:
        """Wait for ``size`` bytes of capacity. Raise Overloaded or ``new_call_error``."""
        config, deadline = self._config, time.monotonic() + timeout_s
        while (error := self.new_call_error or (owner.error if owner else None)) is None and self.calls:
            pending = self.size
            if pending > config.max_open_bytes:
                pending = sum(counted_size(packet.size, config) for packet in self.packets())
            if pending + counted_size(size, config) <= config.max_open_bytes and self.calls < config.max_open_calls:
                break
            if not self.wait(deadline - time.monotonic()):
                why = (
                    str(self._node_errors) or "make fewer concurrent calls, or check that a majority of the nodes is up"
                )
                raise Overloaded(
                    f"{self.calls} calls ({self.size} bytes) are pending and no capacity became "
                    f"available within {timeout_s} s, so this call was not sent: {why}"
                ) from self._node_errors.cause
        if error is not None:
            raise copy_error(error)

    def wait(self, timeout_s: float) -> bool:
        """Release the lock until capacity is freed. Return False if none is freed within ``timeout_s`` seconds."""
        self.join_direct_call()  # so that its reply notifies this thread
        self.blocked_callers += 1
        try:
            return wait_for(self.changed.wait, timeout_s)
        finally:
            self.blocked_callers -= 1

    def release(self, packets: list[Packet]) -> int:
        """Release the capacity of completed packets. Return the number of calls they sent."""
        calls = 0
        for packet in packets:
            self.size -= packet.size
            self.calls -= len(packet.calls)
            calls += packet.sent_call_count
        if self.blocked_callers:
            self.changed.notify_all()
        return calls

    def recount(self) -> None:
        """Recount the pending calls and wake all callers waiting for capacity."""
        packets = self.packets()
        self.size = sum(packet.size for packet in packets)
        self.calls = sum(len(packet.calls) for packet in packets)
        self.changed.notify_all()
