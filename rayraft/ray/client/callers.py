"""Gets a client a link to one node, and makes remote calls until there is one."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from ray.actor import ActorHandle

from rayraft.client.endpoints import Done, Pending
from rayraft.client.leader import View
from rayraft.errors import CommandFailed
from rayraft.links.frames import Kind
from rayraft.links.link import Link, LinkLost
from rayraft.ray.context import ray_is_up, shut_down
from rayraft.ray.offers import Offer
from rayraft.ray.pending import PendingCall
from rayraft.ray.wire import split

log = logging.getLogger("rayraft")
FIRST_PAUSE, LONGEST_PAUSE = 0.2, 30.0  # seconds between two attempts to get a link


def why_lost(error: LinkLost) -> BaseException:
    """Return what a call gets when its link has ended: that Ray was shut down in this process, if it was."""
    return error if ray_is_up() else shut_down()


class Caller:
    """Reaches one node. Every call is answered once, with an exception where its outcome is not known."""

    def __init__(self, handle: ActorHandle, on_link: Callable[[Link], None], on_failure: Callable[[], None]) -> None:
        """``on_failure`` is called whenever a remote call fails: the node may have another actor now."""
        self.handle = handle
        self._on_link, self._on_failure = on_link, on_failure
        self.link: Link | None = None
        self._opening = threading.Lock()
        self._open_at, self._pause = 0.0, FIRST_PAUSE
        self._closed = False

    def call_through_ray(self, kind: Kind, data: bytes, done: Done) -> Pending | None:
        """Send a call that no link has taken. Raises ClientClosed if Ray was shut down in this process.

        If Ray is shut down while a thread waits in it, the whole process crashes. So only the main thread, which is the
        one that shuts Ray down, gets a remote call to wait for.
        """
        self.open()
        if not ray_is_up():
            raise shut_down()
        call = PendingCall(self._remote(kind, data), partial(self._on_answer, done))
        if threading.current_thread() is threading.main_thread():
            return call
        call.detach()
        return None

    def _on_answer(self, done: Done, answer: Any) -> None:
        done(_checked(answer))
        if isinstance(answer, BaseException):
            self._on_failure()

    def _remote(self, kind: Kind, data: bytes) -> Any:
        if kind is Kind.WATCH:
            known = View.decode(data)
            return self.handle.watch.remote(known.term, known.leader)
        if kind is Kind.POLL:
            return self.handle.poll.remote(data)
        return (self.handle.submit if kind is Kind.SUBMIT else self.handle.query).remote(*split(data))

    def open(self) -> None:
        """Begin to make a link in the background, unless that was tried just now. Ray must be up for that."""
        now, actor = time.monotonic(), getattr(self.handle, "host", self.handle)
        if self._closed or not ray_is_up() or now < self._open_at or not isinstance(actor, ActorHandle):
            return
        if self._opening.acquire(blocking=False):
            try:
                self._open_at, self._pause = now + self._pause, min(2 * self._pause, LONGEST_PAUSE)
                PendingCall(self.handle.offer_link.remote(), self._on_offer).detach()
            except BaseException:
                self._opening.release()
                raise

    def _on_offer(self, offer: Any) -> None:
        if not isinstance(offer, Offer):  # the node accepts no links, or cannot be reached
            self._opening.release()
            if isinstance(offer, BaseException):
                self._on_failure()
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
            log.debug("no link to %s: %s", self.handle, error)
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


def _checked(answer: Any) -> bytes | BaseException:
    if isinstance(answer, (bytes, BaseException)):
        return answer
    return CommandFailed(f"a node answered with {type(answer).__name__}")
