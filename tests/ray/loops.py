"""The threads of several nodes in one process, with real disks and links, and stand-ins for what they need of Ray."""

from __future__ import annotations

import contextlib
import threading
from concurrent.futures import Future
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft import KeyValue
from rayraft.client.requests.leader_discovery import View
from rayraft.links.frames import Kind
from rayraft.links.link import Link
from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Status, encode_open_session, encode_request
from rayraft.raft.types import NodeId
from rayraft.ray.process import loop as loop_module
from rayraft.ray.process import runtime
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.storage.guards.identity import create_identity, seal

WAIT_TIMEOUT = 60.0


class Method:
    """A remote method. Its call runs in a thread of its own."""

    def __init__(self, function: Any) -> None:
        self._function = function

    def remote(self, *arguments: Any) -> Any:
        future: Any = Future()
        future.future = lambda: future  # by object reference: its value

        def run() -> None:
            try:
                future.set_result(self._function(*arguments))
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future


class Actor:
    """Replaces a node's actor handle."""

    def __init__(self, loop: RaftLoop) -> None:
        self._loop = loop
        self.greet = Method(loop.on_greeting)
        self.deliver = Method(lambda *parts: loop.deliver(b"".join(parts)))
        self.presence = Method(loop.stopped.wait)
        self.__ray_ready__ = Method(lambda: None)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Actor) and other._loop is self._loop

    def __hash__(self) -> int:
        return hash(self._loop)


class Loops:
    """One group. ``links`` is that of `Settings`."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, nodes: int = 1, links: bool = True) -> None:
        self._directory = directory
        self.settings = Settings(links=links)
        self.voters = tuple(range(1, nodes + 1))
        self.failures: SimpleQueue[Exception] = SimpleQueue()
        self.ended: SimpleQueue[int] = SimpleQueue()  # exit codes of processes
        self.loops: dict[NodeId, RaftLoop] = {}
        ray: Any = SimpleNamespace(
            get=lambda future, timeout=None: future.result(timeout),
            util=SimpleNamespace(get_node_ip_address=lambda: "127.0.0.1"),
        )
        monkeypatch.setattr(runtime, "ray", ray)
        monkeypatch.setattr(runtime, "PendingCall", Left)
        monkeypatch.setattr(runtime, "node_handle", lambda _, node: Actor(self.loops[node]))
        monkeypatch.setattr(loop_module, "EXIT_AFTER_FAILURE_SECONDS", 0.0)
        monkeypatch.setattr(loop_module.os, "_exit", self.ended.put)
        for node in self.voters:
            self.loops[node] = self._make(node)
        for loop in self.loops.values():
            loop.start()
        self.loops[1].run(lambda replica: replica.raft.campaign())  # as `rayraft.start` does

    def restart(self, node: NodeId) -> RaftLoop:
        """End a node, and start it again on its disk."""
        self.loops[node].stop()
        self.loops[node] = self._make(node, create=False)
        self.loops[node].start()
        return self.loops[node]

    def _make(self, node: NodeId, *, create: bool = True) -> RaftLoop:
        directory = str(self._directory / f"node-{node}")
        if create:
            create_identity(directory, group="g", cluster_id="c", node_id=node, voters=self.voters)
        config = self.settings.replica_config(node)
        spec = NodeSpec("g", node, directory, b"", config, fsync=False, links=self.settings.links)
        machine = ReplicatedMachine(ObjectMachine(KeyValue))
        return RaftLoop(
            spec,
            seal(directory),
            machine,
            create=create,
            on_failure=self.failures.put,
            on_removed=lambda: None,
            runtime=runtime.RayRuntime(),
        )

    def leader(self) -> RaftLoop:
        """Wait until a node leads, and return it."""
        view = View()
        while not view.leader:
            view = self.loops[self.voters[-1]].wait_for_view(view.term, view.leader, WAIT_TIMEOUT)
        return self.loops[view.leader]

    def close(self) -> None:
        for loop in self.loops.values():
            loop.stop()

    def put(self, key: str, value: Any) -> RaftLoop:
        """Store a value, and return the node that led. Leadership may move before the answer on a busy machine."""
        while True:
            asked = next(loop for loop in self.loops.values() if not loop.stopped.is_set())
            leader = self.loops.get(asked.wait_for_view(0, 0, WAIT_TIMEOUT).leader)
            if leader is None or leader.stopped.is_set():
                asked.wait_for_view(asked.view.term, asked.view.leader, 0.1)
                continue
            with contextlib.suppress(Refused):
                Caller(leader).command("put", key, value)
                return leader


class Refused(Exception):
    """The answer to a request was not OK."""


class Left:
    """A pending call whose answer is taken when it arrives."""

    def __init__(self, future: Future[Any], take: Any) -> None:
        self._future, self._take = future, take

    def detach(self) -> None:
        self._future.add_done_callback(lambda future: self._take(future.exception() or future.result()))


class Caller:
    """A session over one link that sends one command at a time."""

    def __init__(self, loop: RaftLoop) -> None:
        assert loop.offer is not None
        self.link = Link(loop.offer.connect()[0])
        self._number = 0
        self._session = int.from_bytes(self._served(encode_open_session(1, 60_000)), "little")

    def ask(self, request: bytes, kind: Kind = Kind.SUBMIT) -> bytes:
        """Return the answer. Repeat the request while the node is busy."""
        while True:
            answers: SimpleQueue[Any] = SimpleQueue()
            call = self.link.call(kind, request, answers.put)
            assert call is not None, "the link has ended"
            call.wait()
            answer: bytes = answers.get(timeout=WAIT_TIMEOUT)
            if answer[0] != Status.BUSY:
                return answer

    def command(self, name: str, *arguments: Any) -> Any:
        self._number += 1
        call = encode_call(name, arguments, {})
        request = encode_request(self._session, self._number, self._number - 1, [call])
        return decode_results(self._served(request))[0]

    def _served(self, request: bytes) -> bytes:
        answer = self.ask(request)
        if answer[0] != Status.OK:
            raise Refused(answer)
        return answer[1:]
