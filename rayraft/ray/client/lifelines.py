"""Lifelines: connections by which nodes learn at once that this process has ended.

Nothing else goes over them, and this process never closes them. If something in between does, they are made anew. They
are made when `rayraft.this_process` was called: before that no object can wait for the end of this process.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from rayraft.client.identity import is_named, this_process, when_named
from rayraft.links.frames import Kind
from rayraft.links.link import Link
from rayraft.machine.feed import FROM_NOW, Poll, encode
from rayraft.raft.types import NodeId
from rayraft.ray.client.callers import Caller
from rayraft.ray.context import ray_is_up
from rayraft.ray.pending import PendingCall

log = logging.getLogger("rayraft")
CHECK_SECONDS = 1.0  # between two checks whether a lifeline is missing
SIGN_SECONDS = 10.0  # without one, after which a remote call shows that this process lives


class Lifeline:
    """The connection to one process of a node."""

    def __init__(self, handle: Any, on_end: Callable[[], None]) -> None:
        self._handle = handle
        self._caller = Caller(handle, self._on_link)
        self._hurry = on_end
        self._next_sign = time.monotonic() + SIGN_SECONDS
        self.is_open = False

    def reconnect(self) -> None:
        """Begin to connect, unless it is connected or was tried just now."""
        if self.is_open:
            return
        self._caller.open()
        if time.monotonic() >= self._next_sign:  # there are no links, or none from here
            self._next_sign = time.monotonic() + SIGN_SECONDS
            sign = encode(Poll("", FROM_NOW, f"@{this_process()}", exact=True, state=False))
            PendingCall(self._handle.poll.remote(sign), lambda *_: None).detach()

    def _on_link(self, link: Link) -> None:
        self.is_open = True  # first, for it may end at once
        if link.call(Kind.LIFELINE, this_process().encode(), self._on_end) is None:
            self._on_end(b"")

    def _on_end(self, _: bytes | BaseException) -> None:
        self.is_open = False
        self._hurry()


class Lifelines:
    """All lifelines of this process. A thread of its own replaces those that have ended, at once."""

    def __init__(self) -> None:
        self._groups: dict[str, dict[NodeId, Any]] = {}  # the handles of the nodes, by group
        self._hurry = threading.Event()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def cover(self, group: str, handles: Mapping[NodeId, Any]) -> None:
        """Keep lifelines to these nodes from now on, as soon as this process has a name."""
        self._groups[group] = dict(handles)
        if is_named():
            self.begin()

    def begin(self) -> None:
        self._hurry.set()
        with self._lock:
            if self._thread is None and self._groups:
                self._thread = threading.Thread(target=self._run, name="rayraft-lifelines", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        lines: dict[Any, Lifeline] = {}  # by handle
        while True:
            self._hurry.wait(CHECK_SECONDS)
            self._hurry.clear()
            if not ray_is_up():
                continue
            for handle in [handle for handles in list(self._groups.values()) for handle in handles.values()]:
                try:
                    if handle not in lines:
                        lines[handle] = Lifeline(handle, self._hurry.set)
                    lines[handle].reconnect()
                except Exception as error:  # Ray is shutting down, or the node is gone for good
                    log.debug("no lifeline to %s: %s", handle, error)


lifelines = Lifelines()


def _begin_anew() -> None:
    """Start without lifelines in a forked child: those of the parent are not its own."""
    global lifelines
    lifelines = Lifelines()


when_named(lambda: lifelines.begin())
os.register_at_fork(after_in_child=_begin_anew)
