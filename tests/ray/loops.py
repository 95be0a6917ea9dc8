"""The threads of several nodes in one process, with real disks and links, and a stand-in for what they need of Ray."""

import contextlib
import threading
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from rayraft import KeyValue
from rayraft.client.requests.leader_discovery import View
from rayraft.links.frames import Kind
from rayraft.links.link import Link
from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.object_thread import ObjectThread
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Status, encode_open_session, encode_request
from rayraft.raft.types import NodeId
from rayraft.ray.discovery.link_offers import Offer
from rayraft.ray.pending import OnReply
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.storage.guards.identity import create_identity, seal
from tests.node_failures import expect_exit

WAIT_TIMEOUT = 60.0


class LocalRuntime:
    """Replaces Ray for the nodes of one group, whose loops serve as actor handles.

    It is passed to each node and patches nothing, so a thread that outlives its test cannot reach the real Ray.
    """

    def __init__(self, loops: Mapping[NodeId, RaftLoop]) -> None:
        self._loops = loops

    def address(self) -> str:
        return "127.0.0.1"

    def was_restarted(self) -> bool:
        return False

    def find(self, group: str, node: NodeId) -> RaftLoop:
        return self._loops[node]

    def greet(self, actor: RaftLoop, node: NodeId, offer: Offer | None) -> Offer | None:
        return actor.on_greeting(node, offer)

    def call(self, actor: RaftLoop, method: str, arguments: Sequence[bytes], on_end: OnReply) -> None:
        methods = {"deliver": lambda: actor.deliver(b"".join(arguments)), "presence": actor.stopped.wait}

        def run() -> None:
            try:
                answer = methods[method]()
            except Exception as error:
                answer = error
            on_end(answer)

        threading.Thread(target=run, daemon=True).start()

    def which_ended(self, group: str, nodes: Sequence[NodeId], processes: Collection[str]) -> dict[str, bool]:
        return {}

    def timed_out_on_all_shards(self, group: str, processes: Collection[str]) -> list[str]:
        return []


class Loops:
    """One group. ``links`` is that of `Settings`."""

    def __init__(self, directory: Path, *, nodes: int = 1, links: bool = True) -> None:
        self._directory = directory
        self.settings = Settings(links=links)
        self.voters = tuple(range(1, nodes + 1))
        self._reported: SimpleQueue[Exception] = SimpleQueue()
        self.loops: dict[NodeId, RaftLoop] = {}
        for node in self.voters:
            self.loops[node] = self._make(node)
        for loop in self.loops.values():
            loop.start(ObjectThread("rayraft-node"))
        self.loops[1].run(lambda replica: replica.raft.campaign())  # as `rayraft.start` does

    def restart(self, node: NodeId) -> RaftLoop:
        """End a node, and start it again on its disk."""
        self.loops[node].stop()
        self.loops[node] = self._make(node, create=False)
        self.loops[node].start(ObjectThread("rayraft-node"))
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
            on_failure=self._reported.put,
            on_removed=lambda: None,
            runtime=LocalRuntime(self.loops),
        )

    def leader(self) -> RaftLoop:
        """Wait until a node leads, and return it."""
        view = View()
        while not view.leader:
            view = self.loops[self.voters[-1]].wait_for_view(view.term, view.leader, WAIT_TIMEOUT)
        return self.loops[view.leader]

    def wait_for_exit(self) -> Exception:
        """Wait until a node fails and would exit, and return the reason. Any other failure fails the test."""
        error = expect_exit(WAIT_TIMEOUT)
        assert self._reported.get_nowait() is error, "a node reports its failure before it exits"
        return error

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
