"""Establish a client's link to one node, and use Ray remote calls until it is up."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from ray.actor import ActorHandle

from rayraft.client.endpoints import PendingReply, ReplyCallback
from rayraft.client.process.interrupts import try_acquire
from rayraft.client.requests.leader_discovery import View
from rayraft.errors import CommandFailed
from rayraft.links.frames import Frame, Kind
from rayraft.links.link import Link, LinkLost
from rayraft.ray.client.connection import RayClientConnection
from rayraft.ray.context import ray_is_up, ray_shutdown_error
from rayraft.ray.discovery.link_offers import Offer
from rayraft.ray.pending import PendingCall
from rayraft.ray.wire import split
from rayraft.util.backoff import Backoff

log = logging.getLogger("rayraft")
INITIAL_BACKOFF, MAX_BACKOFF = 0.2, 30.0  # seconds between attempts to open a link


def link_lost_error(error: LinkLost) -> BaseException:
    """Return the error for a call whose link has closed: ClientClosed if this process has shut Ray down."""
    return error if ray_is_up() else ray_shutdown_error()


class NodeCaller:
    """Calls one node. Every call completes exactly once, with an exception if its outcome is unknown."""

    def __init__(
        self,
        handle: ActorHandle,
        on_link: Callable[[Link], None],
        on_failure: Callable[[], None],
        on_frame: Callable[[Link, Frame], None] = lambda link, frame: None,
    ) -> None:
        """``on_failure`` is called whenever a remote call fails, because the node may have a new actor."""
        self.handle = handle
        self._on_link, self._on_failure, self._on_frame = on_link, on_failure, on_frame
        self.link: Link | None = None
        self._link_opening_lock = threading.Lock()
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        self._closed = False

    def call_through_ray(self, kind: Kind, data: bytes, done: ReplyCallback) -> PendingReply | None:
        """Send a call that could not go over a link. Raises ClientClosed if Ray was shut down in this process.

        Shutting Ray down while a thread is blocked in it crashes the process. A pending call is therefore returned only
        to the main thread, which is the thread that shuts Ray down.
        """
        self.open_link()
        if not ray_is_up():
            raise ray_shutdown_error()
        call = PendingCall(self._start_remote_call(kind, data), partial(self._on_reply, done))
        if threading.current_thread() is threading.main_thread():
            return call
        call.detach()
        return None

    def _on_reply(self, done: ReplyCallback, answer: Any) -> None:
        done(_validate_reply(answer))
        if isinstance(answer, BaseException):
            self._on_failure()

    def _start_remote_call(self, kind: Kind, data: bytes) -> Any:
        if kind is Kind.WATCH:
            known = View.decode(data)
            return self.handle.watch.remote(known.term, known.leader)
        if kind is Kind.POLL:
            return self.handle.poll.remote(data)
        return (self.handle.submit if kind is Kind.SUBMIT else self.handle.query).remote(*split(data))

    def open_link(self) -> None:
        """Start opening a link in the background, unless backing off. Requires a running Ray."""
        now, actor = time.monotonic(), getattr(self.handle, "host", self.handle)
        if self._closed or not ray_is_up() or now < self._backoff.retry_at or not isinstance(actor, ActorHandle):
            return
        acquired: list[bool] = []
        try:
            if try_acquire(self._link_opening_lock, 0.0, acquired):
                self._backoff.postpone(now)
                PendingCall(self.handle.offer_link.remote(), self._on_link_endpoint).detach()
        except BaseException:
            if acquired:
                self._link_opening_lock.release()
            raise

    def _on_link_endpoint(self, offer: Any) -> None:
        if not isinstance(offer, Offer):  # the node has links disabled or is unreachable
            self._link_opening_lock.release()
            if isinstance(offer, BaseException):
                self._on_failure()
            return
        # Connect on a new thread, because this may be a Ray thread, which must not block.
        threading.Thread(target=self._connect, args=(offer,), name="rayraft-connect", daemon=True).start()

    def _connect(self, offer: Offer) -> None:
        try:
            sock, _version = offer.connect()
            self.link = Link(sock, self._on_link_closed, link_lost_error, self._on_frame, sends_pieces=True)
            self._backoff.reset()
            if self._closed:  # closed while connecting
                self.close()
            else:
                self._on_link(self.link)
        except OSError as error:  # keep using remote calls
            log.debug("no link to %s: %s", self.handle, error)
        finally:
            self._link_opening_lock.release()

    def _on_link_closed(self, _: LinkLost) -> None:
        self._backoff.retry_at = 0.0

    def close(self) -> None:
        """Close the link and stop opening new ones."""
        self._closed = True
        link, self.link = self.link, None
        if link is not None:
            with contextlib.suppress(Exception):
                link.close(LinkLost("the client was closed"))


class RayClientCaller(NodeCaller):
    """Calls one node from outside the cluster, where there are no links. No method blocks."""

    def __init__(self, handle: Any, connection: RayClientConnection, on_failure: Callable[[], None]) -> None:
        super().__init__(handle, lambda _: None, on_failure)
        self._connection = connection

    def call_through_ray(self, kind: Kind, data: bytes, done: ReplyCallback) -> None:
        self._connection.call(partial(self._start_remote_call, kind, data), partial(self._on_reply, done))

    def open_link(self) -> None:
        pass


def _validate_reply(answer: Any) -> bytes | BaseException:
    if isinstance(answer, (bytes, BaseException)):
        return answer
    return CommandFailed(f"a node replied with an unexpected {type(answer).__name__}")
