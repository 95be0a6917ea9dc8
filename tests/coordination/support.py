"""A group of one node in this process, for what programs do with a coordinator. Its clock can be moved."""

import contextvars
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

import pytest

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import ReplyCallback
from rayraft.client.handle import ClientProvider, Handle
from rayraft.client.requests.leader_discovery import View
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica import Replica, ReplicaConfig
from rayraft.storage.guards.identity import new_cluster_id
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore
from tests.replica.support import Outbox, start_replica

WAIT_TIMEOUT = 30.0  # the limit, in seconds, for what must happen; a test that passes never waits so long
ROUNDING_MS = 3  # a stopped clock still advances to a timer that is this close


class Solo:
    """A group with one node, whose thread is here. Clients call it as they call any other."""

    nodes = (1,)
    gateway: Any = None
    shutdown_error = None

    def __init__(self, machine: type = Coordinator, name: str = "coord") -> None:
        self.name = name
        marks = marked_methods(machine)
        self.commands = frozenset(name for name, mark in marks.items() if mark.is_command)
        self.queries = frozenset(name for name, mark in marks.items() if not mark.is_command)
        self.sealed = ObjectMachine(machine).sealed
        self._machine = machine
        self._log, self._snapshots = MemoryLogStore(Configuration(voters=(1,))), MemorySnapshotStore()
        self._ahead = 0.0  # of real time, while the clock runs
        self._stopped_at: float | None = None
        self._late: list[Callable[[], None]] | None = None  # calls that wait for their turn
        self.cluster_id = new_cluster_id()
        self.replica = self._start()
        self._todo: deque[Callable[[], None]] = deque()
        self._news = threading.Condition()
        self._ended = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _start(self) -> Replica:
        replica = start_replica(
            ReplicaConfig(RaftConfig(1)),
            self._log,
            self._snapshots,
            ReplicatedMachine(ObjectMachine(self._machine)),
            Outbox(),
            self.now,
            cluster_id=self.cluster_id,
        )
        replica.raft.campaign()
        return replica

    def now(self) -> float:
        return time.monotonic() + self._ahead if self._stopped_at is None else self._stopped_at

    @property
    def object(self) -> Any:
        machine: Any = self.replica.machine.machine
        return machine._object

    # --- what a test does to it ---------------------------------------------------------------------------------------

    def pass_time(self, seconds: float) -> None:
        """Advance the stopped clock."""
        assert self._stopped_at is not None, "call stop_clock() first, so that real time cannot fire a timer"
        self._soon(lambda: setattr(self, "_stopped_at", self.now() + seconds))

    def stop_clock(self) -> None:
        """Let time pass only through `pass_time`."""
        self.do(lambda: setattr(self, "_stopped_at", self.now()))

    def resume_clock(self) -> None:
        """Let the clock run on from its current time."""

        def resume() -> None:
            self._ahead, self._stopped_at = self.now() - time.monotonic(), None

        self.do(resume)

    def end_process(self, name: str) -> None:
        self._soon(lambda: self.replica.processes_ended([name]))

    def restart(self, cluster_id: str = "") -> None:
        """Start the node again on its disk. With another id, as after a recovery."""

        def again() -> None:
            self.replica.reject_all(b"\x04")
            self.cluster_id = cluster_id or self.cluster_id
            self.replica = self._start()

        self._soon(again)

    def do(self, action: Callable[[], Any]) -> Any:
        """Run ``action`` in the node's thread, after all earlier work. Its exception is raised in the caller."""
        outcome: Future[Any] = Future()

        def run() -> None:
            try:
                outcome.set_result(action())
            except BaseException as error:
                outcome.set_exception(error)

        self._soon(run)
        return outcome.result(WAIT_TIMEOUT)

    def be_silent(self) -> None:
        """Keep what comes from now on, as without a majority."""
        self._late = []

    def answer_again(self) -> None:
        """Do what has come meanwhile, in order."""
        late, self._late = self._late or [], None
        for action in late:
            self._soon(action)

    def end(self) -> None:
        with self._news:
            self._ended = True
            self._news.notify()
        self._thread.join(WAIT_TIMEOUT)

    # --- the interface of endpoints -----------------------------------------------------------------------------------

    def refresh(self, delay_s: float = 0.0) -> None:
        """Do nothing: the members never change here."""

    def close(self) -> None:
        """Do nothing: there are no connections."""

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> None:
        self._arrive(lambda: self.replica.submit(request, done))

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> None:
        self._arrive(lambda: self.replica.query(queries, done))

    def poll(self, node: NodeId, poll: bytes, done: ReplyCallback) -> None:
        self._arrive(lambda: self.replica.watch(poll, done))

    def _arrive(self, action: Callable[[], None]) -> None:
        if self._late is None:
            self._soon(action)
        else:
            self._late.append(action)

    def watch(self, node: NodeId, term: int, leader: NodeId, done: ReplyCallback) -> None:
        if leader != 1:
            done(View(1, 1, (1,)).encode())

    def _soon(self, action: Callable[[], None]) -> None:
        with self._news:
            self._todo.append(action)
            self._news.notify()

    def _run(self) -> None:
        while not self._ended:
            with self._news:
                self._news.wait_for(
                    lambda: self._todo or self._ended, max(0.0, self.replica.next_deadline - self.now())
                )
                todo, self._todo = self._todo, deque()
            for action in todo:
                action()
            self.replica.turn(self.now())
            if self._stopped_at is not None and self._has_imminent_timer():
                self._stopped_at += 0.001
                self._soon(lambda: None)

    def _has_imminent_timer(self) -> bool:
        """Return whether only rounding delays a timer. The coordinator adds 1 ms even to one that is due at once."""
        replica = self.replica
        due = replica.machine.services.timers.next_due_time
        return (
            due is not None
            and replica.writes.proposer.may_propose
            and 0 < due - replica.timing.log_time.read(self.now()) <= ROUNDING_MS
        )

    # --- the interface of groups --------------------------------------------------------------------------------------

    def operator(self) -> Solo:
        return self

    def passed(self, config: ClientConfig) -> Any:
        raise NotImplementedError

    def connect(self, timeout_s: float = WAIT_TIMEOUT) -> Handle:
        """Return a handle with a client of its own, as another process has it."""
        client = Client(self, ClientConfig(backoff=0.001, max_backoff=0.01))
        return Handle(ClientProvider(lambda _: (client, client.hold()), client.config), self, timeout_s)


@contextmanager
def solo(machine: type = Coordinator, name: str = "coord") -> Iterator[Solo]:
    group = Solo(machine, name)
    try:
        yield group
    finally:
        group.end()


_numbers = itertools.count(1)


class Processes:
    """Gives each handle a process of its own: a mailbox takes the name that was chosen last."""

    def __init__(self, group: Solo, patch: pytest.MonkeyPatch) -> None:
        self._group, self._patch = group, patch

    def new(self) -> tuple[str, Handle]:
        name = f"machine/{next(_numbers)}/0"
        handle = self._group.connect()
        self._patch.setattr("rayraft.coordination.mailbox.this_process", lambda: name)
        from rayraft.coordination.mailbox import Mailbox

        Mailbox.for_handle(handle)
        return name, handle


class Thread(threading.Thread):
    """A thread whose result or exception the test can ask for."""

    def __init__(self, action: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self._action = action
        self._found: Any = None
        self._error: BaseException | None = None
        contextvars.Context().run(self.start)  # it stands for another process, even if a workflow creates it

    def run(self) -> None:
        try:
            self._found = self._action()
        except BaseException as error:
            self._error = error

    def result(self) -> Any:
        self.join(WAIT_TIMEOUT)
        assert not self.is_alive(), "the thread still waits"
        if self._error is not None:
            raise self._error
        return self._found
