"""The host actor, which runs a sharded object's nodes on one machine, each in its own process."""

import asyncio
import contextlib
import logging
import multiprocessing
import os
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray

from rayraft.errors import NodeRemoved
from rayraft.links.eviction import protect_descriptors
from rayraft.raft.types import NodeId
from rayraft.ray.discovery.names import NodeKey
from rayraft.ray.discovery.registry import with_group_record
from rayraft.ray.process.hosting.guest import HEALTH_REPORT_INTERVAL_SECONDS, be_node
from rayraft.ray.process.hosting.pipe import PipeEnd
from rayraft.ray.process.hosting.services import RayServices
from rayraft.ray.process.oom import MemoryPressureMonitor
from rayraft.ray.process.priority import lower_oom_score, set_niceness
from rayraft.ray.process.runtime import was_actor_restarted
from rayraft.ray.spec import NodeSpec, Vitals
from rayraft.ray.wire import join
from rayraft.replica.memory.headroom import MemoryUsage
from rayraft.storage.files import private_opener, sync_directory
from rayraft.util.lazy import load_core

log = logging.getLogger("rayraft")
MAX_TEMP_PATH_LENGTH = 60  # for the fork server's socket directory; a socket path is limited to 107 characters
MIN_UPTIME, MAX_BACKOFF = 5.0, 30.0  # seconds; a short-lived process is restarted with backoff
VITALS_TTL_SECONDS = 3 * HEALTH_REPORT_INTERVAL_SECONDS  # how long reported vitals stay valid
FORK_SERVER_LOST_EXIT_CODE = 255  # the exit code that `multiprocessing` reports if the fork server was killed
EXIT_GRACE_SECONDS = 1.0  # time for this process to exit; Ray kills its children first, and they must not be restarted
PROCESS_START_RETRY_SECONDS = 1.0  # delay after a process fails to start
NODE_STOP_TIMEOUT_SECONDS = 10.0  # time allowed for a node to close its disk
TOMBSTONES_FILE = "ended-nodes"


class Host:
    """The host actor. Each call names its target node.

    1. Each node has a process until `end` is called for it. A process that exits is restarted.
    2. No call blocks a thread in this process while waiting for a node.
    """

    def __init__(self, specs: Sequence[NodeSpec], name: str, *machine: bytes) -> None:
        """``name`` is unique to this actor and survives restarts. ``machine`` is the same as for `Node`."""
        load_core()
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
        if len(tempfile.gettempdir()) > MAX_TEMP_PATH_LENGTH:
            tempfile.tempdir = "/tmp"
        specs = [spec for spec in specs if not self._has_left(spec)]
        address, services = ray.util.get_node_ip_address(), RayServices()
        self._nodes = {(spec.group, spec.node_id): NodeProcess(spec, address, services) for spec in specs}
        MemoryPressureMonitor(partial(_warn_of_low_memory, self._nodes)).start(threading.Event())
        threading.Thread(target=_exit_with_main_thread, name="rayraft-end", daemon=True).start()

    def _has_left(self, spec: NodeSpec) -> bool:
        """Return whether this host has permanently stopped the node."""
        return has_tombstone(spec, self._name)

    async def call(self, group: str, node: NodeId, method: str, *arguments: Any) -> Any:
        """Call a method of `NodeService` on one of the hosted nodes."""
        process = self._nodes.get((group, node))
        if process is None:
            raise NodeRemoved(f"node {node} of {group!r} has been stopped")
        return await asyncio.wrap_future(process.pipe.call(method, *arguments))

    async def nodes(self) -> dict[NodeKey, Vitals | None]:
        """Return the nodes that this actor runs, each with its health summary if it reported one recently."""
        return {key: process.vitals for key, process in self._nodes.items()}

    async def renew(self, group: str, node: NodeId) -> None:
        """Kill the process of an unresponsive node so that it is restarted."""
        if (process := self._nodes.get((group, node))) is not None:
            process.kill()

    async def end(self, group: str, node: NodeId) -> int:
        """Stop a node permanently, and return the number of remaining nodes."""
        if (process := self._nodes.pop((group, node), None)) is not None:
            await asyncio.to_thread(write_tombstone, process.spec, self._name)  # first, in case this process dies
            await asyncio.to_thread(process.stop)
        return len(self._nodes)


def _warn_of_low_memory(nodes: Mapping[NodeKey, NodeProcess], memory: MemoryUsage) -> None:
    for process in list(nodes.values()):
        process.pipe.notify("low_memory", memory)


def _exit_with_main_thread() -> None:
    """Exit this process and its nodes as soon as the main thread ends. Python would wait for other threads."""
    threading.main_thread().join()
    os._exit(1)


class NodeProcess:
    """Keeps one node's process running. A thread handles its messages and restarts it when it exits."""

    def __init__(self, spec: NodeSpec, address: str, services: RayServices) -> None:
        self.spec, self._address, self._services = spec, address, services
        self._stopped = threading.Event()
        self._backoff = 0.0
        self._has_exited = False  # whether any process of the node has
        self.pipe = self._start()
        threading.Thread(target=self._run, name=f"rayraft-{spec.group}:{spec.node_id}", daemon=True).start()

    def _start(self) -> PipeEnd:
        context = multiprocessing.get_context("forkserver")
        self.spec = with_group_record(self.spec)  # here, because the node's process cannot call Ray
        here, there = context.Pipe()
        with _start_lock:
            process = context.Process(target=be_node, args=(there, self.spec, self._address), daemon=True)
            process.start()
            self._process = process
        there.close()
        self._started = time.monotonic()
        self._on_vitals(None)
        return PipeEnd(here, self._serve)

    def _serve(self, method: str) -> tuple[Executor | None, Callable[..., Any]]:
        if method == "was_restarted":
            return None, lambda: self._has_exited or was_actor_restarted()
        return (None, self._on_vitals) if method == "vitals" else self._services.serve(method)

    def _on_vitals(self, vitals: Vitals | None) -> None:
        self._vitals, self._vitals_at = vitals, time.monotonic()

    @property
    def vitals(self) -> Vitals | None:
        return self._vitals if time.monotonic() - self._vitals_at < VITALS_TTL_SECONDS else None

    def _run(self) -> None:
        while True:
            self.pipe.run()
            self.pipe.close()
            self._process.join()
            self._has_exited = True
            lived = time.monotonic() - self._started
            self._backoff = 0.0 if lived > MIN_UPTIME else min(2 * self._backoff + 0.5, MAX_BACKOFF)
            ending = self._process.exitcode == FORK_SERVER_LOST_EXIT_CODE
            if self._stopped.wait(max(self._backoff, EXIT_GRACE_SECONDS) if ending else self._backoff):
                return
            while not self._restart():
                if self._stopped.wait(PROCESS_START_RETRY_SECONDS):
                    return
            if self._stopped.is_set():  # stopped during the restart
                self.kill()

    def _restart(self) -> bool:
        try:
            self.pipe = self._start()
        except (OSError, EOFError) as error:  # out of file descriptors or memory
            log.warning("cannot start node %s of %r, retrying: %s", self.spec.node_id, self.spec.group, error)
            return False
        return True

    def kill(self) -> None:
        self._process.kill()

    def stop(self) -> None:
        """Let the node close its disk, then kill its process."""
        self._stopped.set()
        with contextlib.suppress(Exception):  # it is hung or has exited
            self.pipe.call("stop").result(NODE_STOP_TIMEOUT_SECONDS)
        self.kill()


_start_lock = threading.Lock()  # `multiprocessing` starts one process at a time


def write_tombstone(spec: NodeSpec, host: str) -> None:
    """Durably record that ``host`` is stopping the node. A full or lost disk does not prevent the stop."""
    path = _tombstone_file(spec)
    with contextlib.suppress(OSError), open(path, "ab", buffering=0, opener=private_opener) as file:
        file.write(_tombstone_line(spec, host))
        os.fsync(file.fileno())
        sync_directory(path.parent)


def has_tombstone(spec: NodeSpec, host: str) -> bool:
    """Return whether ``host`` has stopped the node, which may now run under another actor."""
    try:
        return _tombstone_line(spec, host) in _tombstone_file(spec).read_bytes()
    except OSError:
        return False


def _tombstone_file(spec: NodeSpec) -> Path:
    """Return the file of the nodes that hosts have stopped, which stay down when Ray restarts their host.

    The file is kept next to the group directories rather than inside them: an unused directory may be deleted, and the
    directory of a node that was never bootstrapped must stay empty. The file is append-only, so several hosts can write
    to it at once.
    """
    return Path(spec.directory).parent.with_name(TOMBSTONES_FILE)


def _tombstone_line(spec: NodeSpec, host: str) -> bytes:
    return f"{host} {spec.group}:{spec.node_id}\n".encode()
