"""How a client reaches the nodes: over links, or as remote calls. Ray finds the nodes."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rayraft.client.endpoints import Done, Pending
from rayraft.client.leader import View
from rayraft.errors import CommandFailed, NoSuchGroup
from rayraft.links.frames import Kind
from rayraft.links.link import Link
from rayraft.machine.steps import LeaderSteps
from rayraft.raft.types import NodeId
from rayraft.ray.client import lifelines
from rayraft.ray.client.callers import Caller
from rayraft.ray.client.ending import wait_at_every_end
from rayraft.ray.context import ray_is_up
from rayraft.ray.names import ask_for_address, find_nodes, find_supervisor
from rayraft.ray.pending import PendingCall

log = logging.getLogger("rayraft")
REFRESH_SECONDS = 0.5  # between two lookups, however many calls fail


class LeaderWait:
    """A client's wait for news of the group. It may be sent in several ways; the first answer counts."""

    __slots__ = ("_done", "_open", "known", "node")

    def __init__(self, node: NodeId, known: bytes, done: Done, open_ones: list[LeaderWait]) -> None:
        self.node, self.known, self._done, self._open = node, known, done, open_ones

    def end(self, answer: bytes | BaseException) -> None:
        try:
            self._open.remove(self)
        except ValueError:  # it was answered already, or given up
            return
        self._done(answer)


class RayEndpoints:
    """Calls go straight to the actors' processes. Ray's head is only asked who they are, when members have changed.

    1. Over links calls go on after Ray was shut down in this process, until a link ends.
    """

    def __init__(self, group: str, handles: Mapping[NodeId, Any]) -> None:
        self._group = group
        self._handles = dict(handles)
        self._nodes = tuple(sorted(handles))
        self._gone: NoSuchGroup | None = None
        for handle in handles.values():
            ask_for_address(handle)
        self._callers: dict[Any, Caller] = {}  # by handle
        self._links: dict[NodeId, Link] = {}  # the newest one to each node, perhaps lost
        self._open_watches: list[LeaderWait] = []
        self._looking = threading.Lock()
        self._hurry = threading.Event()
        lifelines.lifelines.cover(group, self._handles)
        wait_at_every_end()

    @property
    def nodes(self) -> Sequence[NodeId]:
        return self._nodes

    @property
    def gone(self) -> NoSuchGroup | None:
        return self._gone

    def refresh(self, delay_s: float = 0.0) -> None:
        """Look up the group's nodes again, in another thread, because Ray's head may be slow or away."""
        if not delay_s:
            self._hurry.set()
        if self._looking.acquire(blocking=False):
            try:
                threading.Thread(target=self._find_nodes, args=(delay_s,), name="rayraft-look", daemon=True).start()
            except BaseException as error:
                self._looking.release()
                if not isinstance(error, RuntimeError):  # no more threads, as at the end of a process: retried later
                    raise

    def _find_nodes(self, delay_s: float) -> None:
        try:
            self._hurry.wait(delay_s)
            self._hurry.clear()
            if not ray_is_up():
                return
            found = self._find()
            for handle in found.values():  # also those that are known already: their processes may be new
                ask_for_address(handle)
            self._handles |= found  # keep those that are gone: calls to them may be under way
            self._callers = {handle: self._callers[handle] for handle in found.values() if handle in self._callers}
            links = {node: self._callers[handle].link for node, handle in found.items() if handle in self._callers}
            self._links = {node: link for node, link in links.items() if link is not None}
            self._nodes, self._gone = tuple(sorted(found)), None
            lifelines.lifelines.cover(self._group, found)
            wait_at_every_end()  # Ray may be in another session now
        except Exception as error:  # whoever misses a node asks again
            log.debug("the nodes of %r could not be looked up: %s", self._group, error)
        finally:
            time.sleep(REFRESH_SECONDS)
            self._looking.release()

    def _find(self) -> Mapping[NodeId, Any]:
        """Return the group's nodes. Raises NoSuchGroup, and notes it if the group was shut down.

        As long as there is a supervisor, the group was not: it will start the nodes again.
        """
        try:
            return find_nodes(self._group)
        except NoSuchGroup as error:
            if find_supervisor(self._group) is None:
                self._gone = NoSuchGroup(*error.args)  # without its traceback, for callers see it as the cause
            raise

    def submit(self, node: NodeId, request: bytes, done: Done) -> Pending | None:
        if (link := self._links.get(node)) and (call := link.call(Kind.SUBMIT, request, done)) is not None:
            return call  # the usual way, and the shortest
        return self._ask(node, Kind.SUBMIT, request, done)

    def submit_traced(
        self, node: NodeId, request: bytes, done: Done, told: Callable[[LeaderSteps], None]
    ) -> Pending | None:
        def make() -> Pending:
            return self._caller(node).traced(request, lambda answer: done(_checked(answer)), told)

        return _for_main_thread(self._guarded(make, done))

    def query(self, node: NodeId, queries: bytes, done: Done) -> Pending | None:
        if (link := self._links.get(node)) and (call := link.call(Kind.QUERY, queries, done)) is not None:
            return call
        return self._ask(node, Kind.QUERY, queries, done)

    def _ask(self, node: NodeId, kind: Kind, data: bytes, done: Done) -> Pending | None:
        def make() -> Pending:
            return self._caller(node).call(kind, data, lambda answer: done(_checked(answer)))

        return _for_main_thread(self._guarded(make, done))

    def _caller(self, node: NodeId) -> Caller:
        handle = self._handles[node]
        caller = self._callers.get(handle)
        if caller is None:
            caller = self._callers[handle] = Caller(handle, lambda link: self._watch_over(node, link))
        return caller

    def watch(self, node: NodeId, term: int, leader: NodeId, done: Done) -> None:
        watch = LeaderWait(node, View(term, leader).encode(), done, self._open_watches)
        self._open_watches.append(watch)

        def make() -> Pending:
            caller = self._caller(node)
            return caller.over_link(Kind.WATCH, watch.known, watch.end) or caller.remotely(
                "watch", term, leader, done=lambda answer: watch.end(_checked(answer))
            )

        call = self._guarded(make, watch.end)
        if call is not None:
            call.detach()

    def poll(self, node: NodeId, poll: bytes, done: Done) -> None:
        def make() -> Pending:
            caller = self._caller(node)

            def take(answer: bytes | BaseException) -> None:
                done(_checked(answer))

            return caller.over_link(Kind.POLL, poll, take) or caller.remotely("poll", poll, done=take)

        call = self._guarded(make, done)
        if call is not None:
            call.detach()

    def _watch_over(self, node: NodeId, link: Link) -> None:
        """Repeat open watches on the new link to ``node``: it brings news sooner than a remote call does."""
        self._links[node] = link
        for watch in self._open_watches[:]:
            if watch.node == node:
                link.call(Kind.WATCH, watch.known, watch.end)

    def close(self) -> None:
        for caller in list(self._callers.values()):
            caller.close()

    def _guarded(self, make: Callable[[], Pending], done: Done) -> Pending | None:
        try:
            return make()
        except Exception as error:
            self._left_behind(error)
            done(error)
            return None

    def _left_behind(self, error: Exception) -> None:
        """Give up open watches: Ray is shutting down, or is in a new session, where the old ones get no answer."""
        self.refresh()
        for watch in self._open_watches[:]:
            watch.end(error)


def _for_main_thread(call: Pending | None) -> Pending | None:
    """Return the call only in the main thread; elsewhere have one of Ray's threads take the answer.

    If Ray is shut down while a thread waits in it, the whole process crashes. The main thread is safe: it is the one
    that shuts Ray down, at the end of the process at the latest.
    """
    if isinstance(call, PendingCall) and threading.current_thread() is not threading.main_thread():
        call.detach()
        return None
    return call


def _checked(answer: Any) -> bytes | BaseException:
    if isinstance(answer, (bytes, BaseException)):
        return answer
    return CommandFailed(f"a node answered with {type(answer).__name__}")
