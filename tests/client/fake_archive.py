"""The leader's side of `rayraft.machine.wire.archived_calls`, added to the endpoints of a group that has no archive."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from rayraft.client.endpoints import ReplyCallback
from rayraft.errors import ArchiveFenced, ArchiveUnavailable, BadConfiguration, RayraftError
from rayraft.machine.calls import decode_call, encode_node_error
from rayraft.machine.wire.archived_calls import ENVELOPE_PREFIX, ArchivedCall
from rayraft.machine.wire.requests import Status, reply, request_commands, request_header
from tests.client.support import WAIT_TIMEOUT


class FakeArchive:
    """Unwraps enveloped calls, and holds back or replaces their replies when the test says so."""

    def __init__(self, endpoints: Any) -> None:
        self._submit, self._query = endpoints.submit, endpoints.query
        self._poll = getattr(endpoints, "poll", None)
        endpoints.submit, endpoints.query, endpoints.poll = self.submit, self.query, self.poll
        self.archived_requests: list[bytes] = []
        self.ordinary_requests: list[bytes] = []
        self._changed = threading.Condition()
        self._held: list[tuple[ArchivedCall, Callable[[], None]]] | None = None
        self._refusal: RayraftError | None = None
        self._is_down = False
        self._open_polls: list[ReplyCallback] = []

    def submit(self, node: int, request: bytes, done: ReplyCallback) -> Any:
        self.ordinary_requests.append(request)
        return self._submit(node, request, done)

    def query(self, node: int, data: bytes, done: ReplyCallback) -> Any:
        if not data.startswith(ENVELOPE_PREFIX):
            return self._query(node, data, done)
        if self._refusal is not None:
            return done(reply(Status.REFUSED, encode_node_error(self._refusal)))
        kind = ArchivedCall(data[1])
        if kind is ArchivedCall.COMMAND:
            self.archived_requests.append(data[2:])
        send = self._submit if kind is ArchivedCall.COMMAND else self._query
        return send(node, data[2:], partial(self._reply, kind, done))

    def poll(self, node: int, data: bytes, done: ReplyCallback) -> None:
        assert self._poll is not None
        is_enveloped = data.startswith(ENVELOPE_PREFIX)
        self._open_polls.append(done)
        if self._refusal is not None and (is_enveloped or isinstance(self._refusal, ArchiveFenced)):
            done(reply(Status.REFUSED, encode_node_error(self._refusal)))
        elif is_enveloped:
            self._poll(node, data[2:], partial(self._reply, ArchivedCall.POLL, done))
        else:
            self._poll(node, data, done)

    def _reply(self, kind: ArchivedCall, done: ReplyCallback, answer: bytes | BaseException) -> None:
        if isinstance(answer, bytes) and answer[0] == Status.OK:
            if self._is_down:
                answer = reply(Status.FAILED, encode_node_error(ArchiveUnavailable("the store is down")))
            with self._changed:
                if self._held is not None:
                    self._held.append((kind, partial(done, answer)))
                    self._changed.notify_all()
                    return
        done(answer)

    def pause(self) -> None:
        """Hold back all replies until `resume`."""
        self._held = []

    def wait_until_holding(self, kind: ArchivedCall) -> None:
        with self._changed:
            assert self._changed.wait_for(lambda: any(each is kind for each, _ in self._held or ()), WAIT_TIMEOUT)

    def resume(self) -> None:
        with self._changed:
            held, self._held, self._refusal, self._is_down = self._held or [], None, None, False
        for _, deliver in held:
            deliver()

    def go_down(self) -> None:
        self._is_down = True

    def switch_off(self) -> None:
        self._refusal = BadConfiguration("this group has no archive")

    def fence(self) -> None:
        self._refusal = ArchiveFenced("another cluster took over")
        for done in [*self._open_polls]:
            done(reply(Status.REFUSED, encode_node_error(self._refusal)))

    def commands(self, *, archived: bool) -> list[str]:
        """Return the names of the commands that were sent at one durability level."""
        requests = self.archived_requests if archived else self.ordinary_requests
        return [decode_call(call).method for each in [*requests] for call in _calls_of(each)]


def _calls_of(request: bytes) -> list[bytes]:
    return list(request_commands(request)) if request_header(request).session else []
