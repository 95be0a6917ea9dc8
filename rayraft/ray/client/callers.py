"""A client's calls to one node: over a link, or as remote calls until there is one."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from ray.actor import ActorHandle

from rayraft.client.endpoints import Done, Pending
from rayraft.links.frames import Kind
from rayraft.links.link import Link, LinkLost
from rayraft.machine.steps import LeaderSteps, cut_off
from rayraft.ray.context import ray_is_up, shut_down
from rayraft.ray.offers import Offer
from rayraft.ray.pending import PendingCall
from rayraft.ray.wire import split

log = logging.getLogger("rayraft")
METHODS = {Kind.SUBMIT: "submit", Kind.QUERY: "query"}  # the actor's methods
FIRST_PAUSE, LONGEST_PAUSE = 0.2, 30.0  # seconds between two attempts to get a link


def why_lost(error: LinkLost) -> BaseException:
    """Return what a call gets when its link has ended: that Ray was shut down in this process, if it was."""
    return error if ray_is_up() else shut_down()


class Caller:
    """Calls one node. Every call is answered once, with an exception where its outcome is not known."""

    def __init__(self, handle: ActorHandle, on_link: Callable[[Link], None] = lambda _: None) -> None:
        self._handle = handle
        self._on_link = on_link
        self.link: Link | None = None
        self._opening = threading.Lock()
        self._open_at, self._pause = 0.0, FIRST_PAUSE
        self._closed = False

    def call(self, kind: Kind, data: bytes, done: Done) -> Pending:
        if (call := self.over_link(kind, data, done)) is not None:
            return call
        return self.remotely(METHODS[kind], *split(data), done=done)

    def remotely(self, method: str, *arguments: Any, done: Done) -> Pending:
        """Make a remote call. Raises ClientClosed if Ray was shut down in this process."""
        if not ray_is_up():
            raise shut_down()
        return PendingCall(getattr(self._handle, method).remote(*arguments), lambda answer, _: done(answer))

    def traced(self, request: bytes, done: Done, told: Callable[[LeaderSteps], None]) -> Pending:
        """Submit commands. ``told`` first gets the steps that led to the answer, if the node tells them."""

        def take(answer: bytes | BaseException) -> None:
            if isinstance(answer, bytes):
                steps, answer = cut_off(answer)
                told(steps)
            done(answer)

        if (call := self.over_link(Kind.TRACED, request, take)) is not None:
            return call
        return self.call(Kind.SUBMIT, request, done)

    def over_link(self, kind: Kind, data: bytes, done: Done) -> Pending | None:
        """Send the call over the link. Returns None, with nothing sent, as long as there is no link."""
        if (link := self.link) is not None and (call := link.call(kind, data, done)) is not None:
            return call
        self.open()
        return None

    def open(self) -> None:
        """Begin to make a link in the background, unless that was tried just now. Ray must be up for that."""
        now, actor = time.monotonic(), getattr(self._handle, "host", self._handle)
        if self._closed or not ray_is_up() or now < self._open_at or not isinstance(actor, ActorHandle):
            return
        if self._opening.acquire(blocking=False):
            try:
                self._open_at, self._pause = now + self._pause, min(2 * self._pause, LONGEST_PAUSE)
                PendingCall(self._handle.offer_link.remote(), self._on_offer).detach()
            except BaseException:
                self._opening.release()
                raise

    def _on_offer(self, offer: Any, _: bool) -> None:
        if not isinstance(offer, Offer):  # the node accepts no links, or cannot be reached
            self._opening.release()
            return
        # Use a thread of its own: this one may be Ray's, which must not wait.
        threading.Thread(target=self._connect, args=(offer,), name="rayraft-connect", daemon=True).start()

    def _connect(self, offer: Offer) -> None:
        try:
            sock, _ = offer.accept()
            self.link = Link(sock, self._on_end, why_lost)
            self._pause = FIRST_PAUSE
            if self._closed:  # it was closed while the link was being made
                self.close()
            else:
                self._on_link(self.link)
        except OSError as error:  # go on with remote calls
            log.debug("no link to %s: %s", self._handle, error)
        finally:
            self._opening.release()

    def _on_end(self, _: LinkLost) -> None:
        self._open_at = 0.0

    def close(self) -> None:
        """End the link, and make no new one."""
        self._closed = True
        link, self.link = self.link, None
        if link is not None:
            with contextlib.suppress(Exception):
                link.end(LinkLost("the client was closed"))
