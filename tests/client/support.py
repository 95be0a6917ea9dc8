"""The nodes as a client sees them: scripted ones that a test controls, and a whole group on a bad network."""

import _thread
import linecache
import random
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass, field, replace
from queue import Empty, SimpleQueue
from typing import Any

import pytest

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import ReplyCallback
from rayraft.client.handle import ClientProvider
from rayraft.client.requests.leader_discovery import View
from rayraft.client.results import Result
from rayraft.errors import RayraftError
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.calls import decode_call, encode_call, encode_results, freeze_result
from rayraft.machine.checks.query_check import QueryWrites
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sessions import DEFAULT_TTL_MS
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.machine.wire.requests import (
    LATEST_RULES,
    NEW_SESSION,
    SEND_AS_COMMANDS_REPLY,
    RequestHeader,
    Status,
    not_leader_reply,
    query_packet,
    reply,
    request_commands,
    request_header,
    unpack_calls,
)
from rayraft.raft.types import NodeId
from rayraft.replica.admission import Admission
from tests.machine.support import Journal, Log, ask, replicated

WAIT_TIMEOUT = 30.0  # the limit, in seconds, for what must happen; a test that passes never waits so long
SESSION = 77
NODES = (1, 2, 3)


@dataclass(frozen=True)
class Call:
    """A call that has reached a node and waits there for its answer."""

    kind: str
    node: NodeId
    data: bytes
    done: ReplyCallback

    @property
    def header(self) -> RequestHeader:
        return request_header(self.data)

    @property
    def contents(self) -> list[Any]:
        """Return the first argument of every command or query in this request."""
        calls = unpack_calls(query_packet(self.data)) if self.kind == "query" else request_commands(self.data)
        return [decode_call(call).args[0] for call in calls]

    def ok(self) -> None:
        """Serve the call: each command returns its argument."""
        self.done(reply(Status.OK, encode_results([freeze_result(content) for content in self.contents])))

    def refuse(self, status: Status) -> None:
        self.done(reply(status))

    def not_leader(self, leader: NodeId = 0, term: int = 0) -> None:
        self.done(not_leader_reply(leader, term))

    def fail(self) -> None:
        self.done(ConnectionError("the node is gone"))


class Deferred:
    """A call whose answers arrive only when somebody calls `wait` or `leave`, as with Ray.

    There may be several answers.
    """

    def __init__(self, done: ReplyCallback, wait_timeout: float = WAIT_TIMEOUT) -> None:
        self._done = done
        self._wait_timeout = wait_timeout
        self._answers: SimpleQueue[bytes | BaseException] = SimpleQueue()
        self._lock = threading.Lock()
        self.left = False
        self.takers: list[threading.Thread] = []

    def _take(self, answer: bytes | BaseException) -> None:
        self.takers.append(threading.current_thread())
        self._done(answer)

    def answer(self, answer: bytes | BaseException) -> None:
        with self._lock:
            if not self.left:
                self._answers.put(answer)
                return
        self._take(answer)

    def detach(self) -> None:
        with self._lock:
            self.left = True
        with suppress(Empty):
            while True:
                self._take(self._answers.get_nowait())

    def wait(self, timeout_s: float) -> None:
        with suppress(Empty):
            self._take(self._answers.get(timeout=min(timeout_s, self._wait_timeout)))
        self.detach()


@dataclass
class Scripted:
    """Nodes that answer when the test says so, or within the call itself if ``react`` does.

    With ``deferred``, an answer arrives only when somebody asks for it.
    """

    nodes: tuple[NodeId, ...] = NODES
    react: Callable[[Call], Any] | None = None
    calls: SimpleQueue[Call] = field(default_factory=SimpleQueue)
    watches: dict[NodeId, SimpleQueue[ReplyCallback]] = field(
        default_factory=lambda: {node: SimpleQueue() for node in NODES}
    )
    seen: list[Call] = field(default_factory=list)
    deferred: list[Deferred] | None = None
    shutdown_error: RayraftError | None = None
    gateway = None

    def refresh(self, delay_s: float = 0.0) -> None:
        """Do nothing: the members never change here."""

    def close(self) -> None:
        """Do nothing: there are no connections."""

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> Deferred | None:
        return self._arrive("submit", node, request, done)

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> Deferred | None:
        return self._arrive("query", node, queries, done)

    def watch(self, node: NodeId, term: int, leader: NodeId, done: ReplyCallback) -> None:
        self.watches[node].put(done)

    def _arrive(self, kind: str, node: NodeId, data: bytes, done: ReplyCallback) -> Deferred | None:
        pending = None
        if self.deferred is not None:
            pending = Deferred(done)
            self.deferred.append(pending)
            done = pending.answer
        call = Call(kind, node, data, done)
        self.seen.append(call)
        if self.react is None:
            self.calls.put(call)
        else:
            self.react(call)
        return pending


class Scenario:
    """A client with scripted nodes. ``note(x)`` is a command that returns ``x`` when it is served."""

    def __init__(self, endpoints: Scripted | None = None, **config: Any) -> None:
        self.endpoints = endpoints or Scripted()
        self.clock = 100.0  # moved by the test
        usual = ClientConfig(backoff=0.001, max_backoff=0.002, attempt_timeout=WAIT_TIMEOUT, hedge_after=WAIT_TIMEOUT)
        self.client = Client(self.endpoints, replace(usual, **config), lambda: self.clock)

    def shorten_attempts(self) -> None:
        """Make later attempts time out quickly. From the start, that would duplicate the requests of the setup."""
        self.client.config = self.client.sender._config = replace(self.client.config, attempt_timeout=0.02)

    def note(self, what: Any, timeout_s: float | None = None) -> Result:
        return self.client.command(encode_call("note", (what,), {}), WAIT_TIMEOUT if timeout_s is None else timeout_s)

    def note_and_wait(self, what: Any, timeout_s: float = WAIT_TIMEOUT) -> Any:
        return self.client.call(encode_call("note", (what,), {}), timeout_s)

    def look(self, what: Any, timeout_s: float | None = None) -> Result:
        return self.client.query(encode_call("look", (what,), {}), WAIT_TIMEOUT if timeout_s is None else timeout_s)

    def next(self) -> Call:
        """Return the next call that reaches a node."""
        return self.endpoints.calls.get(timeout=WAIT_TIMEOUT)

    def open_session(self, session: int = SESSION) -> None:
        """Serve the request that opens the session, which comes before the first command."""
        opening = self.next()
        assert opening.header.session == 0
        opening.done(reply(Status.OK, session.to_bytes(8, "little")))

    def tell_of_leader(self, leader: NodeId, term: int) -> None:
        """Let a watch report who leads now."""
        self.endpoints.watches[NODES[0]].get(timeout=WAIT_TIMEOUT)(View(term, leader).encode())


@contextmanager
def scenario(endpoints: Scripted | None = None, **config: Any) -> Iterator[Scenario]:
    made = Scenario(endpoints, **config)
    try:
        yield made
    finally:
        made.client.close()


@contextmanager
def scenario_in_session(**config: Any) -> Iterator[Scenario]:
    """Return a scenario with an open session, one served command, and therefore a known leader."""
    with scenario(**config) as made:
        first = made.note("first")
        made.open_session()
        made.next().ok()
        assert first.result() == "first"
        yield made


# --- a group on a bad network -----------------------------------------------------------------------------------------


_ONE_MACHINE_AT_A_TIME = threading.Lock()  # the machines in one process share the context of the running call


class FlakyGroup:
    """A real machine with its admission, a leader that moves, and a network that loses, repeats and reorders."""

    nodes = NODES
    gateway = shutdown_error = None

    def refresh(self, delay_s: float = 0.0) -> None:
        """Do nothing: the members never change here."""

    def close(self) -> None:
        """Do nothing: there are no connections."""

    def __init__(self, seed: int, forgets: float = 0.0, machine: type = Journal) -> None:
        """``forgets`` is the probability, at each request, that the group forgets every session."""
        self.log = Log(replicated(machine))
        self.log.rules = LATEST_RULES
        self._forgets = forgets
        self.admission = Admission(self.log.machine.sessions)
        self.leader, self.term = 1, 1
        self.rng = random.Random(seed)
        self._watching: list[ReplyCallback] = []
        self._todo: list[Callable[[], None]] = []
        self._news = threading.Condition()
        self._ended = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> Deferred:
        pending = Deferred(done, 0.001)
        self._soon(lambda: self._on_request(node, request, pending.answer))
        return pending

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> Deferred:
        pending = Deferred(done, 0.001)
        self._soon(lambda: self._on_query(node, queries, pending.answer))
        return pending

    def watch(self, node: NodeId, term: int, leader: NodeId, done: ReplyCallback) -> None:
        self._soon(lambda: self._on_watch(term, leader, done))

    def poll(self, node: NodeId, poll: bytes, done: ReplyCallback) -> None:
        """Never answer: there are no events, but a gateway sends keepalives during a slow test."""

    def notes(self) -> list[Any]:
        found: list[Any] = ask(self.log.machine.machine, "all")
        return found

    def end(self) -> None:
        with self._news:
            self._ended = True
            self._news.notify()
        self._thread.join(WAIT_TIMEOUT)

    # --- in the thread of the network ---------------------------------------------------------------------------------

    def _soon(self, what: Callable[[], None]) -> None:
        with self._news:
            self._todo.append(what)
            self._news.notify()

    def _run(self) -> None:
        while True:
            with self._news:
                self._news.wait_for(lambda: self._todo or self._ended)
                if self._ended:
                    return
                what = self._todo.pop(self.rng.randrange(len(self._todo)))
            what()

    def _chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def _on_request(self, node: NodeId, request: bytes, done: ReplyCallback) -> None:
        if self._chance(0.05):
            self._move_leader()
        if self._forgets and self._chance(self._forgets):
            sessions = self.log.machine.sessions
            sessions.advance_time(sessions.time + DEFAULT_TTL_MS + 1)
        if self._chance(0.1):
            done(ConnectionError("the call was lost"))
            return
        if self._chance(0.2):
            self._soon(lambda: self._on_request(node, request, lambda answer: None))  # a copy that comes late
        if node != self.leader:
            done(not_leader_reply(self.leader if self._chance(0.7) else 0, self.term))
        elif self._chance(0.1):
            done(reply(Status.BUSY))
        else:
            for admitted in self.admission.admit(request, lambda answer: self._answer(done, answer)):
                with _ONE_MACHINE_AT_A_TIME:
                    replies = self.log.commit(admitted)
                for key, answer in replies:
                    self.admission.deliver_reply(key, answer)

    def _answer(self, done: ReplyCallback, answer: bytes) -> None:
        lost = self._chance(0.2)
        self._soon(lambda: done(ConnectionError("the answer was lost") if lost else answer))
        if self._chance(0.2):
            self._soon(lambda: done(answer))

    def _on_query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> None:
        if node != self.leader:
            done(not_leader_reply(self.leader, self.term))
        else:
            try:
                with _ONE_MACHINE_AT_A_TIME:
                    answer = reply(Status.OK, self.log.machine.machine.query(query_packet(queries)))
            except QueryWrites as writes:
                answer = SEND_AS_COMMANDS_REPLY + " ".join(writes.writers).encode()
            except Elsewhere:
                answer = reply(Status.WRONG_SHARD)
            self._answer(done, answer)

    def _on_watch(self, term: int, leader: NodeId, done: ReplyCallback) -> None:
        if (term, leader) == (self.term, self.leader):
            self._watching.append(done)
        else:
            done(View(self.term, self.leader).encode())

    def _move_leader(self) -> None:
        self.term += 1
        self.leader = self.rng.choice([node for node in NODES if node != self.leader])
        self.admission.reject_all(not_leader_reply(self.leader, self.term))
        watching, self._watching = self._watching, []
        for done in watching:
            view = View(self.term, self.leader).encode()
            self._soon(lambda done=done, view=view: done(view))  # type: ignore[misc]


def results(*made: Result) -> list[Any]:
    return [result.result() for result in made]


METHODS = marked_methods(KeyValue)


class Store:
    """A group of one node without Raft. It serves a `KeyValue` within the call."""

    name = "store"
    commands = frozenset(name for name, mark in METHODS.items() if mark.is_command)
    queries = frozenset(name for name, mark in METHODS.items() if not mark.is_command)
    sealed = ObjectMachine(KeyValue).sealed

    def __init__(self) -> None:
        self.log = Log(ReplicatedMachine(ObjectMachine(KeyValue)))
        self.log.rules = LATEST_RULES
        self.endpoints = Scripted(react=self.serve)
        self.entries = 0

    def serve(self, call: Call) -> None:
        if call.kind == "query":
            call.done(reply(Status.OK, self.log.machine.machine.query(query_packet(call.data))))
            return
        self.entries += call.header.session != NEW_SESSION
        [(_, answer)] = self.log.commit(call.data)
        call.done(answer)

    def operator(self) -> Store:
        return self

    def passed(self, config: ClientConfig) -> PassedStore:
        return PassedStore(self.name)


class PassedStore(Store):
    """Looks at `STORES` only when it is used. That stands for what a process asks Ray."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __reduce__(self) -> tuple[type[PassedStore], tuple[str]]:
        return PassedStore, (self.name,)

    def access(self) -> ClientProvider:
        return access_to(Client(STORES[self.name].endpoints))


STORES: dict[str, Store] = {}


def access_to(client: Client) -> ClientProvider:
    return ClientProvider(lambda _: (client, client.hold()), client.config)


def as_another_caller(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function in a new thread, whose calls follow none of this one's."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(Context().run, function, *args, **kwargs).result()


def is_main_thread_blocked() -> bool:
    """Return whether it is in a timed wait for a lock. Until then, it notices an interrupt without polling."""
    frame = sys._current_frames()[threading.main_thread().ident or 0]
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    return bool(re.search(r"(\.acquire|completed\.get)\(.*timeout", line))


def interrupted(wait: Callable[[], Any], waits: Callable[[], Any], wait_timeout: float = WAIT_TIMEOUT) -> None:
    """Check that the flag ends ``wait`` in this thread, as soon as ``waits`` says that it waits."""
    ended, noticed = threading.Event(), []

    def interrupt() -> None:
        while not (waits() and is_main_thread_blocked()):
            threading.Event().wait(0.001)
        _thread.interrupt_main()
        noticed.append(ended.wait(wait_timeout))
        if not noticed[0]:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)  # which wakes it

    def begin() -> None:
        other.start()  # only now, because ``waits`` may be true already
        wait()

    other = threading.Thread(target=interrupt)
    with pytest.raises(KeyboardInterrupt):
        begin()
    ended.set()
    other.join()
    assert noticed == [True]
