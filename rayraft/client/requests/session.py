"""A client's session, in which the group applies each numbered request once."""

import random
from collections.abc import Callable
from math import inf

from rayraft.client.requests.lane import CallLane, SentRequest
from rayraft.errors import SessionExpired
from rayraft.machine.wire.requests import (
    NEW_SESSION,
    encode_open_session,
)

SESSION_EXPIRED_MESSAGE = (
    "this client's session has expired: the group received no command for ClientConfig.session_ttl seconds, or was "
    "replaced by a new group with the same name. This command may or may not have taken effect, and it will not be "
    "retried because it could be applied twice. Read the state to check whether it took effect"
)
OPEN_SESSION_REQUEST_NUMBER = -1  # the key in `CallLane.sent_requests` of the request that opens the session
RELEASE_AFTER_SECONDS = 1.0  # how long a client waits for its next command to confirm a large reply


class ClientSession:
    """The session of the commands in ``lane``. Use it under the client's lock.

    1. A session's requests are numbered 1, 2, 3, … in call order. Each keeps its bytes and its number across retries,
       so the state machine applies it once.
    2. A session is replaced only when it has no requests in flight, was refused, or has expired. On expiry, calls that
       may have been applied fail with SessionExpired, because a retry could apply them twice. Calls that were
       definitely not applied are sent in the new session.
    """

    def __init__(self, lane: CallLane, clock: Callable[[], float]) -> None:
        self._lane, self.clock = lane, clock
        self.id = NEW_SESSION
        self.used_at = clock()
        self.is_renewed = False  # it replaces an expired session and has had no reply yet
        self.release_at = inf  # when to end it if idle (`time.monotonic`), because the nodes hold a large reply

    def check_invariants(self) -> None:
        assert max(self._lane.sent_requests, default=0) <= self._lane.last_request_number, "1: a number may be reused"

    def open(self, ttl_s: float) -> SentRequest | None:
        """Add the request for a session to the lane and return it, unless it is in flight or no command needs it."""
        lane = self._lane
        if OPEN_SESSION_REQUEST_NUMBER in lane.sent_requests or not (lane.queued_packets or lane.current_packet.calls):
            return None
        opening = encode_open_session(random.SystemRandom().getrandbits(63), int(ttl_s * 1000))
        sent = SentRequest(OPEN_SESSION_REQUEST_NUMBER, [], opening, self.clock())
        lane.sent_requests[sent.number] = sent
        return sent

    def drop_if_idle(self) -> None:
        if not self._lane.sent_requests:  # invariant 2
            self.id, self._lane.last_request_number = NEW_SESSION, 0

    def on_expired(self, refused: SentRequest) -> None:
        """Replace the expired session (invariant 2). Failed requests stay in the lane, for the caller to deliver.

        A request rejected on its first attempt was not applied. Neither was any later request, because the group
        applies request numbers without gaps.
        """
        lane, error = self._lane, SessionExpired(SESSION_EXPIRED_MESSAGE)
        lost, waiting = lane.requeued_from(refused.number if refused.attempt == 1 and not self.is_renewed else inf)
        for sent in lost.values():
            sent.outcome = error
        # A single statement, so that Ctrl-C arrives either before or after it.
        lane.sent_requests, lane.queued_packets, lane.last_request_number, self.id, self.is_renewed = (
            lost,
            waiting,
            0,
            NEW_SESSION,
            True,
        )
