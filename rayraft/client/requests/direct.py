"""The record of a lone blocking call, which needs no packet and no place in a lane if its reply comes soon."""

from typing import TYPE_CHECKING

from msgspec import Struct

from rayraft.client.endpoints import PendingReply
from rayraft.client.process.owner import CallOwner
from rayraft.client.requests.lane import ANY_METHOD, CallLane, SentRequest
from rayraft.client.results import Packet
from rayraft.machine.wire.requests import Status
from rayraft.raft.types import NodeId

if TYPE_CHECKING:
    from rayraft.client.requests.pipeline import Pipeline

MAX_DIRECT_BYTES = 32 << 10  # for a call or a reply; the cost of a larger one is in its bytes
ONLY_CALL = 0  # the position of a direct call in its packet
_FIRST_ATTEMPT = 1
_OK = int(Status.OK)


type DirectRoute = tuple[CallLane, NodeId, int, float]  # see `Pipeline._find_direct_route`


class DirectCall(Struct, eq=False):
    """A request with a single call, made while the client had no other. Change it under the client's lock.

    1. It is `Backlog.direct_call` until it has either an ``answer`` or a ``request``, and never gets both.
    2. With a ``request`` it has *joined* the general path, under the same session and number. Retries, timeouts,
       closing and the repair after Ctrl-C therefore need no special case.
    """

    client: Pipeline
    lane: CallLane
    number: int
    node: NodeId
    call: bytes
    data: bytes  # the encoded request
    timeout_s: float
    owner: CallOwner | None
    began_at: float  # `time.monotonic`
    first_sent_at: float  # as in `SentRequest`
    is_in_flight: bool = False
    reader: PendingReply | None = None  # through which the caller receives the reply itself
    answer: bytes = b""  # a successful reply
    request: SentRequest | None = None

    def new_request(self) -> SentRequest:
        """Return the state that the general path would have for this call."""
        packet = Packet(self.lane.node_errors, deadline=self.began_at + self.timeout_s, reader=self.reader)
        packet.add(self.call, self.timeout_s, self.owner)
        packet.call_counts[ANY_METHOD] = 1
        packet.seal()
        packet.mark_retrieved()  # the caller gets any error, so it is not logged
        sent = SentRequest(self.number, [packet], self.data, self.first_sent_at, self.began_at)
        sent.node = self.node
        sent.attempt = _FIRST_ATTEMPT
        if self.lane.reads is not None:
            sent.running_attempts = ((_FIRST_ATTEMPT, self.node),)
        if self.is_in_flight:  # otherwise it has been rejected at once or interrupted, so a retry is due now
            sent.next_attempt_at = self.began_at + self.client.config.attempt_timeout
            sent.call = self.reader
        return sent

    def on_reply(self, answer: bytes | BaseException) -> None:
        """Keep a small, successful reply that leaves the client idle. Pass any other to the sender."""
        client = self.client
        backlog = client.backlog
        lane = self.lane
        try:
            with client.lock:
                if backlog.direct_call is self and type(answer) is bytes:
                    is_served = answer[0] == _OK and len(answer) <= MAX_DIRECT_BYTES
                    if is_served and backlog.calls == 1:
                        if lane.reads is None:
                            client.session.used_at = self.first_sent_at  # the session was alive then
                        else:
                            lane.result_bytes[ANY_METHOD] = len(answer)
                        self.reader = None
                        # One statement, so that Ctrl-C arrives either before or after it.
                        self.answer, backlog.direct_call, backlog.calls, backlog.size = answer, None, 0, 0
                        return
                if backlog.direct_call is self:
                    backlog.join_direct_call()
            if self.request is not None:  # otherwise this repeats the answer
                client.sender.on_reply(lane, self.request, _FIRST_ATTEMPT, answer)
        except BaseException:  # Ctrl-C
            self.is_in_flight = False  # the reply may be lost, so send the request again
            client.sender.repair_after_interrupt(self.request)
            raise

    def stop_reading(self) -> Packet | None:
        """Join the general path and return the packet to wait for, or None if the answer has just arrived."""
        with self.client.lock:
            if self.client.backlog.direct_call is self:
                self.client.backlog.join_direct_call()
            self.reader = None
        if self.request is None:
            return None
        packet = self.request.packets[0]
        packet.reader = None
        return packet
