"""How a client reaches the nodes: over links, or as remote calls. Ray finds the nodes."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from rayraft.client.endpoints import Done, Pending
from rayraft.client.leader import REFRESH_AFTER, View
from rayraft.errors import NoSuchGroup
from rayraft.links.frames import Kind
from rayraft.links.link import Link
from rayraft.machine.steps import LeaderSteps, cut_off
from rayraft.raft.types import NodeId
from rayraft.ray.client import lifelines
from rayraft.ray.client.callers import Caller
from rayraft.ray.client.ending import wait_at_every_end
from rayraft.ray.context import ray_is_up
from rayraft.ray.names import ask_for_address, find_nodes, find_supervisor

log = logging.getLogger("rayraft")
REFRESH_SECONDS = 0.5  # between two lookups, however many calls fail


class RayEndpoints:
    """Calls go straight to the actors' processes. Ray's head is only asked who they are, when members have changed.

    1. Over links calls go on after Ray was shut down in this process, until a link ends.
    """

    def __init__(self, group: str, handles: Mapping[NodeId, Any]) -> None:
        self._group = group
        self.nodes: Sequence[NodeId] = tuple(sorted(handles))
        self.gone: NoSuchGroup | None = None
        self.submit, self.query = partial(self._call, Kind.SUBMIT), partial(self._call, Kind.QUERY)
        for handle in handles.values():
            ask_for_address(handle)
        self._callers = {node: self._new_caller(node, handle) for node, handle in handles.items()}
        self._watches: dict[Done, tuple[NodeId, bytes]] = {}  # the open ones: whom they ask, and what
        self._refreshing = threading.Lock()
        self._hurry = threading.Event()
        lifelines.lifelines.cover(group, handles)
        wait_at_every_end()

    def _call(self, kind: Kind, node: NodeId, data: bytes, done: Done) -> Pending | None:
        try:
            caller = self._callers[node]
            if (link := caller.link) is not None and (sent := link.call(kind, data, done)) is not None:
                return sent
            return caller.call_through_ray(kind, data, done)
        except Exception as error:  # Ray is shutting down, or is in a new session, where old watches get no answer
            self.refresh()
            for end_watch in list(self._watches):
                end_watch(error)
            done(error)
            return None

    def submit_traced(
        self, node: NodeId, request: bytes, done: Done, on_steps: Callable[[LeaderSteps], None]
    ) -> Pending | None:
        def cut_steps_off(answer: bytes | BaseException) -> None:
            if isinstance(answer, bytes):
                steps, answer = cut_off(answer)
                on_steps(steps)
            done(answer)

        link = self._callers[node].link  # nodes tell their steps only over a link
        return (link and link.call(Kind.TRACED, request, cut_steps_off)) or self.submit(node, request, done)

    def poll(self, node: NodeId, poll: bytes, done: Done) -> None:
        if call := self._call(Kind.POLL, node, poll, done):
            call.detach()

    def watch(self, node: NodeId, term: int, leader: NodeId, done: Done) -> None:
        def end(answer: bytes | BaseException) -> None:
            if self._watches.pop(end, None):  # it may be sent in several ways; the first answer counts
                done(answer)

        known = View(term, leader).encode()
        self._watches[end] = node, known
        if call := self._call(Kind.WATCH, node, known, end):
            call.detach()

    def refresh(self, delay_s: float = 0.0) -> None:
        """Look up the group's nodes again, in another thread, because Ray's head may be slow or away."""
        if not delay_s:
            self._hurry.set()
        if self._refreshing.acquire(blocking=False):
            try:
                threading.Thread(target=self._find_nodes, args=(delay_s,), name="rayraft-look", daemon=True).start()
            except BaseException as error:
                self._refreshing.release()
                if not isinstance(error, RuntimeError):  # no more threads, as at the end of a process: retried later
                    raise

    def _find_nodes(self, delay_s: float) -> None:
        try:
            self._hurry.wait(delay_s)
            self._hurry.clear()
            if not ray_is_up():
                return
            found = self._find()
            for node, handle in found.items():  # keep those that are gone: calls to them may be under way
                ask_for_address(handle)  # also if it is known already: its process may be new
                known = self._callers.get(node)
                if known is not None and known.handle == handle:
                    known.handle = handle  # of Ray's present session
                    continue
                self._callers[node] = self._new_caller(node, handle)
                if known is not None:  # the node has moved: calls on the old link are sent again at once
                    known.close()
            self.nodes, self.gone = tuple(sorted(found)), None
            lifelines.lifelines.cover(self._group, found)
            wait_at_every_end()  # Ray may be in another session now
        except Exception as error:  # whoever misses a node asks again
            log.debug("the nodes of %r could not be looked up: %s", self._group, error)
        finally:
            time.sleep(REFRESH_SECONDS)
            self._refreshing.release()

    def _find(self) -> Mapping[NodeId, Any]:
        """Return the group's nodes. Raises NoSuchGroup, and notes it if the group was shut down.

        As long as there is a supervisor, the group was not: it will start the nodes again.
        """
        try:
            return find_nodes(self._group)
        except NoSuchGroup as error:
            if find_supervisor(self._group) is None:
                self.gone = NoSuchGroup(*error.args)  # without its traceback, for callers see it as the cause
            raise

    def _new_caller(self, node: NodeId, handle: Any) -> Caller:
        return Caller(handle, partial(self._watch_over, node), partial(self.refresh, REFRESH_AFTER))

    def _watch_over(self, node: NodeId, link: Link) -> None:
        """Repeat open watches on the new link to ``node``: it brings news sooner than a remote call does."""
        for end, (asked, known) in self._watches.copy().items():
            if asked == node:
                link.call(Kind.WATCH, known, end)

    def close(self) -> None:
        for caller in list(self._callers.values()):
            caller.close()
