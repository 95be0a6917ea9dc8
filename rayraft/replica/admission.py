"""Admission control for the leader's log: orders and deduplicates requests, and tracks their callers.

A client numbers the requests of its *session* consecutively. A request's *key* is its session and number, and a retry
has the same key. A BUSY reply tells the client to retry.
"""

import struct
from collections.abc import Callable, Iterator

from rayraft.machine.sessions import SessionTable
from rayraft.machine.wire.requests import (
    CLOSE_SESSION,
    MAX_REQUESTS_IN_FLIGHT,
    NEW_SESSION,
    RequestHeader,
    RequestKey,
    Status,
    reply,
    request_header,
)

type ReplyCallback = Callable[[bytes], None]


class Admission:
    """The requests in flight at the leader, and the callers waiting for their replies.

    1. A session's requests enter the log in sequence order, each at most once per leadership term.
    2. All callers with the same key get the same reply, exactly once. After `reject_all`, no caller is waiting.
    3. At most `MAX_REQUESTS_IN_FLIGHT` requests per session wait for an earlier one, so a client's whole window fits.

    The `SessionTable` is authoritative. This class only keeps requests that the table would reject out of the log.
    """

    def __init__(self, sessions: SessionTable) -> None:
        self._sessions = sessions
        self.reply_callbacks: dict[RequestKey, list[ReplyCallback]] = {}  # empty on a follower
        self._last_proposed_by_session: dict[int, int] = {}  # session -> highest sequence number proposed in this term
        # Session -> request number -> a request that arrived before its predecessor, and its caller.
        self._out_of_order_requests: dict[int, dict[int, tuple[bytes, ReplyCallback]]] = {}

    @property
    def pending_requests(self) -> int:
        return len(self.reply_callbacks)

    def admit(self, request: bytes, answer: ReplyCallback) -> list[bytes]:
        """Return the requests that may be proposed now, in session order.

        These are this request, if it is next in its session, and any later requests that were waiting for it.
        """
        try:
            header = request_header(request)
        except struct.error:
            answer(reply(Status.FAILED, b"a malformed request"))
            return []
        session, number, _ = header
        waiting = self.reply_callbacks.get((session, number))
        if waiting is not None:  # a retry of an in-flight request
            waiting.append(answer)
            return []
        applied = self._sessions.last_applied_request(session)  # None if the session is unknown or has expired
        if applied is None or session == NEW_SESSION or number == CLOSE_SESSION:
            # Opening and closing a session are outside its sequence. A request of an unknown session is logged too:
            # only the log can prove an expiry, because a deposed leader may not know the newest sessions.
            self.reply_callbacks[session, number] = [answer]
            return [request]
        last_logged = max(applied, self._last_proposed_by_session.get(session, 0))
        if number <= last_logged:  # a retry of a request that is in the log already
            known_reply = self._sessions.reply_without_applying(header)
            if known_reply is None:  # it has not been applied yet
                known_reply = reply(Status.BUSY)
            answer(known_reply)
            return []
        if number > last_logged + 1:  # an earlier request has not arrived yet
            self._hold_out_of_order_request(header, request, answer)
            return []
        self.reply_callbacks[session, number] = [answer]
        self._last_proposed_by_session[session] = number
        if session in self._out_of_order_requests:
            return [request, *self._admit_successors(session, number)]
        return [request]

    def _hold_out_of_order_request(self, header: RequestHeader, request: bytes, answer: ReplyCallback) -> None:
        """Keep a request until its predecessors arrive. A retry replaces the copy that is held."""
        held = self._out_of_order_requests.setdefault(header.session, {})
        if len(held) >= MAX_REQUESTS_IN_FLIGHT:
            answer(reply(Status.BUSY))
            return
        if header.number in held:
            _, earlier_answer = held[header.number]
            earlier_answer(reply(Status.BUSY))
        held[header.number] = (request, answer)

    def _admit_successors(self, session: int, number: int) -> Iterator[bytes]:
        """Admit the held requests that directly follow request ``number``."""
        early = self._out_of_order_requests[session]
        while number + 1 in early:
            number += 1
            request, answer = early.pop(number)
            self.reply_callbacks[session, number] = [answer]
            self._last_proposed_by_session[session] = number
            yield request
        if not early:
            del self._out_of_order_requests[session]

    def deliver_reply(self, key: RequestKey, data: bytes) -> None:
        """Send the reply to every caller waiting for the applied request ``key``."""
        for answer in self.reply_callbacks.pop(key, ()):
            answer(data)

    def reject_all(self, data: bytes) -> None:
        """Reply with ``data`` to all waiting callers, who must retry because leadership has changed."""
        # Start afresh before replying, because a callback may submit another request.
        admitted = self.reply_callbacks
        out_of_order = self._out_of_order_requests
        self.reply_callbacks = {}
        self._out_of_order_requests = {}
        self._last_proposed_by_session = {}
        for answers in admitted.values():
            for answer in answers:
                answer(data)
        for held in out_of_order.values():
            for _, answer in held.values():
                answer(data)

    def prune_idle_sessions(self) -> None:
        """Drop the sequence numbers of sessions with nothing in flight, since the session table has them.

        Held requests are rejected if their session has expired.
        """
        for session, last_proposed in list(self._last_proposed_by_session.items()):
            last_applied = self._sessions.last_applied_request(session)
            has_expired = last_applied is None
            if has_expired or last_applied == last_proposed:
                del self._last_proposed_by_session[session]

        orphaned: list[tuple[bytes, ReplyCallback]] = []
        for session in list(self._out_of_order_requests):
            has_expired = self._sessions.last_applied_request(session) is None
            if has_expired:
                held = self._out_of_order_requests.pop(session)
                orphaned.extend(held.values())
        for _, answer in orphaned:
            answer(reply(Status.BUSY))
