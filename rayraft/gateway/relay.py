"""Serve one authenticated client: forward its calls to the nodes, and answer its control requests."""

import logging
import struct
from collections.abc import Callable
from functools import partial

from rayraft.client.endpoints import Endpoints, MeasuredEndpoints
from rayraft.client.requests.leader_discovery import REFRESH_DELAY_SECONDS, View
from rayraft.errors import RayraftError
from rayraft.gateway import protocol
from rayraft.gateway.protocol import NO_SPANS, UNREACHABLE, split_call
from rayraft.gateway.upstreams import Upstreams
from rayraft.links.frames import Frame, Kind
from rayraft.links.link import Link, LinkLost
from rayraft.links.tls import AnySocket
from rayraft.machine.wire.spans import LeaderSteps, prepend_spans
from rayraft.raft.types import NodeId

log = logging.getLogger("rayraft")
MAX_SILENT_HEARTBEATS = 30  # a client that sends nothing for this many heartbeats is disconnected
MAX_UNREAD_BYTES = 512 << 20  # so is one that has not read this much of its replies: twice the largest reply
MAX_STATUS_TIMEOUT_SECONDS = 60.0
_SUBMIT, _QUERY, _POLL, _WATCH, _TRACED, _CONTROL = map(
    int, (Kind.SUBMIT, Kind.QUERY, Kind.POLL, Kind.WATCH, Kind.TRACED, Kind.CONTROL)
)
_CALL_KINDS = frozenset({_SUBMIT, _QUERY, _POLL, _WATCH, _TRACED})


class Relay:
    """One client's connection. Its frames arrive on the link thread, so nothing here blocks.

    1. Requests and replies pass unchanged. Retries, sessions and the search for the leader remain the client's job.
    2. A frame that cannot be parsed closes this connection, and affects no other.
    """

    def __init__(self, sock: AnySocket, key: bytes, upstreams: Upstreams) -> None:
        self.key, self._upstreams = key, upstreams
        self._last_received = self._silent_heartbeats = 0
        self.link = Link(sock, on_frame=self._on_frame)

    def heartbeat(self) -> None:
        """Show the client that the connection works, or close it if the client is gone."""
        link = self.link
        self._silent_heartbeats = 0 if link.was_active else self._silent_heartbeats + 1
        link.was_active = False
        if self._silent_heartbeats > MAX_SILENT_HEARTBEATS or link.unsent_bytes > MAX_UNREAD_BYTES:
            link.close(LinkLost("the client is not responding"))
        elif not link.buffered_bytes:
            link.send(Kind.HEARTBEAT, self._last_received, b"")

    def _on_frame(self, link: Link, frame: Frame) -> None:
        kind, number, body = frame
        self._last_received = number
        try:
            if kind == _CONTROL:
                self._on_control(protocol.decode_request(body), partial(_reply_to_control, link, number))
                return
            if kind not in _CALL_KINDS:
                raise ValueError(f"a frame of kind {kind}")
            key, node, request = split_call(body)
            if kind == _WATCH:
                View.decode(request)  # after a lookup, an error could no longer close the connection
            reply, upstream = partial(_reply, link, number), self._upstreams.by_target.get(key)
            if upstream is not None and upstream.endpoints is not None:
                upstream.was_used = True
                _forward(kind, node, request, reply, upstream.endpoints)
            else:
                self._upstreams.with_endpoints(key, partial(_forward, kind, node, request, reply))
        except Exception as error:  # the link thread serves all clients
            is_invalid = isinstance(error, (ValueError, struct.error, RecursionError))
            if not link.lost:
                log.warning("the gateway disconnects a client after an invalid frame", exc_info=not is_invalid)
            link.close(LinkLost("the client sent an invalid frame"))

    def _on_control(self, request: protocol.ControlRequest, done: Callable[[object], None]) -> None:
        upstreams, directory = self._upstreams, self._upstreams.directory
        match request:
            case protocol.Ping():
                done(None)
            case protocol.Describe(target):
                upstreams.describe(target, done)
            case protocol.GetStatus(target, timeout_s):
                timeout_s = min(MAX_STATUS_TIMEOUT_SECONDS, timeout_s)
                upstreams.look_up(target, lambda target: directory.status(target, timeout_s), done)
            case protocol.EnsureWorkers(target, modules):
                upstreams.look_up(target, lambda target: directory.ensure_workers(target, modules), done)
            case protocol.ListNodes(target):
                upstreams.with_endpoints(target.encode(), partial(self._list_nodes, request, done))

    def _list_nodes(
        self, request: protocol.ListNodes, done: Callable[[object], None], endpoints: Endpoints | RayraftError
    ) -> None:
        if isinstance(endpoints, RayraftError):
            done(endpoints)
        elif endpoints.shutdown_error is not None:  # its message lists all groups, so let a new lookup explain
            key = request.target.encode()
            self._upstreams.forget(key)
            self._upstreams.with_endpoints(key, partial(self._list_nodes, request, done))
        else:
            if request.refresh_after_s is not None:
                endpoints.refresh(max(0.0, min(REFRESH_DELAY_SECONDS, request.refresh_after_s)))
            round_trips = endpoints.round_trips() if isinstance(endpoints, MeasuredEndpoints) else {}
            done(protocol.NodeList([*endpoints.nodes], dict(round_trips)))


def _forward(
    kind: int,
    node: NodeId,
    request: bytes,
    reply: Callable[[bytes | BaseException], None],
    endpoints: Endpoints | RayraftError,
) -> None:
    if isinstance(endpoints, RayraftError) or node not in endpoints.nodes:
        reply(UNREACHABLE)
        return
    call = None
    if kind == _SUBMIT:
        call = endpoints.submit(node, request, reply)
    elif kind == _QUERY:
        call = endpoints.query(node, request, reply)
    elif kind == _POLL:
        endpoints.poll(node, request, reply)
    elif kind == _WATCH:
        known = View.decode(request)
        endpoints.watch(node, known.term, known.leader, reply)
    else:
        spans: list[LeaderSteps] = []
        call = endpoints.submit_traced(node, request, lambda answer: reply(_with_spans(spans, answer)), spans.append)
    if call is not None:
        call.detach()


def _with_spans(spans: list[LeaderSteps], answer: bytes | BaseException) -> bytes | BaseException:
    if isinstance(answer, BaseException):
        return answer
    return prepend_spans(spans[0], answer) if spans else NO_SPANS + answer


def _reply(link: Link, number: int, answer: bytes | BaseException) -> None:
    link.send(Kind.REPLY, number, answer if isinstance(answer, bytes) else UNREACHABLE)


def _reply_to_control(link: Link, number: int, outcome: object) -> None:
    link.send(Kind.REPLY, number, protocol.encode_reply(outcome))
