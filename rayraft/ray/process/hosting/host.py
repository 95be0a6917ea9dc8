"""The actor that has several nodes of one object on its machine, each in a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import multiprocessing
import os
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import replace
from typing import Any

import ray

from rayraft.errors import NodeRemoved
from rayraft.links.eviction import protect_descriptors
from rayraft.raft.types import NodeId
from rayraft.ray.names import Key
from rayraft.ray.process.hosting.guest import VITALS_SECONDS, be_node
from rayraft.ray.process.hosting.pipe import PipeEnd
from rayraft.ray.process.hosting.services import RayServices
from rayraft.ray.process.hosting.tombstones import has_tombstone, write_tombstone
from rayraft.ray.process.priority import lower_oom_score, set_niceness
from rayraft.ray.spec import NodeSpec, Vitals
from rayraft.ray.wire import join
from rayraft.versions import pickled_as

log = logging.getLogger("rayraft")
LONGEST_PATH = 60  # of the directory with the socket of the fork server, whose path may have 107 characters
SHORT_LIFE, LONGEST_BACKOFF = 5.0, 30.0  # seconds: a process that ended sooner is started again after a pause
FRESH_SECONDS = 3 * VITALS_SECONDS  # for which a node is taken to be as it was
NO_FORK_SERVER = 255  # the exit code of a process whose fork server was killed, as `multiprocessing` gives it
END_SECONDS = 1.0  # for this process to end: then Ray kills its children first, and no others may start
RETRY_SECONDS = 1.0  # after a process could not be started
STOP_SECONDS = 10.0  # for a node to close its disk


@pickled_as("rayraft.ray.hosting.host")
class Host:
    """The actor. Each call names the node that it is for.

    1. Each node has a process until `end` names it. One that ends is started again.
    2. No call waits in a thread of this process for what a node does.
    """

    def __init__(self, specs: Sequence[NodeSpec], name: str, *machine: bytes) -> None:
        """``name`` is unique to this actor, and stays when Ray restarts it. ``machine`` is as for a `Node`."""
        if machine:
            whole = join(machine)
            specs = [replace(spec, machine=spec.machine or whole) for spec in specs]
        self._name = name
        lower_oom_score()
        protect_descriptors()  # before the fork server starts, so that the nodes inherit the limit
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["rayraft.ray.process.hosting.preload"])
        if specs[0].niceness is not None:
            set_niceness(specs[0].niceness)
        if len(tempfile.gettempdir()) > LONGEST_PATH:
            tempfile.tempdir = "/tmp"
        specs = [spec for spec in specs if not self._has_left(spec)]
        address, services = ray.util.get_node_ip_address(), RayServices()
        self._nodes = {(spec.group, spec.node_id): NodeProcess(spec, address, services) for spec in specs}
        threading.Thread(target=_end_with_main_thread, name="rayraft-end", daemon=True).start()

    def _has_left(self, spec: NodeSpec) -> bool:
        """Ray looks for this method when it restarts a host that a released version has created."""
        return has_tombstone(spec, self._name)

    async def call(self, group: str, node: NodeId, method: str, *arguments: Any) -> Any:
        """Have a node carry out one of its methods (`rayraft.ray.node.Node`)."""
        found = self._nodes.get((group, node))
        if found is None:
            raise NodeRemoved(f"node {node} of {group!r} has ended")
        return await asyncio.wrap_future(found.pipe.call(method, *arguments))

    async def nodes(self) -> dict[Key, Vitals | None]:
        """Return the nodes that this actor has, and how they are as far as they have said it lately."""
        return {key: process.vitals for key, process in self._nodes.items()}

    async def renew(self, group: str, node: NodeId) -> None:
        """End the process of a node that answers nobody. A new one is started."""
        if (found := self._nodes.get((group, node))) is not None:
            found.kill()

    async def end(self, group: str, node: NodeId) -> int:
        """End a node for good. Returns how many others there are."""
        if (found := self._nodes.pop((group, node), None)) is not None:
            await asyncio.to_thread(write_tombstone, found.spec, self._name)  # first: this process may die meanwhile
            await asyncio.to_thread(found.end)
        return len(self._nodes)


def _end_with_main_thread() -> None:
    """End this process, and so its nodes, as soon as Ray wants that. Python would wait for other threads first."""
    threading.main_thread().join()
    os._exit(1)


class NodeProcess:
    """The process of one node, again and again. A thread takes what it says, and starts the next one when it ends."""

    def __init__(self, spec: NodeSpec, address: str, services: RayServices) -> None:
        self.spec, self._address, self._services = spec, address, services
        self._over = threading.Event()
        self._backoff = 0.0
        self.pipe = self._start()
        threading.Thread(target=self._run, name=f"rayraft-{spec.group}:{spec.node_id}", daemon=True).start()

    def _start(self) -> PipeEnd:
        context = multiprocessing.get_context("forkserver")
        here, there = context.Pipe()
        with _starting:
            process = context.Process(target=be_node, args=(there, self.spec, self._address), daemon=True)
            process.start()
            self._process = process
        there.close()
        self._started = time.monotonic()
        self._on_vitals(None)
        return PipeEnd(here, self._serve)

    def _serve(self, method: str) -> tuple[Executor | None, Callable[..., Any]]:
        return (None, self._on_vitals) if method == "vitals" else self._services.serve(method)

    def _on_vitals(self, vitals: Vitals | None) -> None:
        self._vitals, self._known_at = vitals, time.monotonic()

    @property
    def vitals(self) -> Vitals | None:
        return self._vitals if time.monotonic() - self._known_at < FRESH_SECONDS else None

    def _run(self) -> None:
        while True:
            self.pipe.run()
            self.pipe.close()
            self._process.join()
            lived = time.monotonic() - self._started
            self._backoff = 0.0 if lived > SHORT_LIFE else min(2 * self._backoff + 0.5, LONGEST_BACKOFF)
            ending = self._process.exitcode == NO_FORK_SERVER
            if self._over.wait(max(self._backoff, END_SECONDS) if ending else self._backoff):
                return
            while not self._restart():
                if self._over.wait(RETRY_SECONDS):
                    return
            if self._over.is_set():  # it was ended just before
                self.kill()

    def _restart(self) -> bool:
        try:
            self.pipe = self._start()
        except (OSError, EOFError) as error:  # out of file descriptors or memory
            log.warning("cannot start node %s of %r, trying again: %s", self.spec.node_id, self.spec.group, error)
            return False
        return True

    def kill(self) -> None:
        self._process.kill()

    def end(self) -> None:
        """Have the node close its disk, and end its process."""
        self._over.set()
        with contextlib.suppress(Exception):  # it hangs, or has ended
            self.pipe.call("stop").result(STOP_SECONDS)
        self.kill()


_starting = threading.Lock()  # `multiprocessing` starts one process at a time
