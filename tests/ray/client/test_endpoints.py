"""The client's calls as Ray calls, and which thread waits for their answers."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import ray

from rayraft.client.client import Client
from rayraft.errors import ClientClosed, CommandFailed, NoSuchGroup
from rayraft.ray import pending
from rayraft.ray.client import endpoints
from rayraft.ray.client.endpoints import RayEndpoints
from rayraft.ray.pending import PendingCall
from tests.support import until


class Node:
    """Replaces a node's handle. A call gives ``answer`` when somebody asks for it."""

    def __init__(self, answer: Any = b"yes") -> None:
        self.answer = answer
        self.futures: list[Future[Any]] = []
        self.greeted = 0
        self.submit = self.query = self.watch = SimpleNamespace(remote=lambda *args: self)
        self.__ray_ready__ = SimpleNamespace(remote=self.greet)

    def greet(self) -> None:
        self.greeted += 1

    def future(self) -> Future[Any]:
        self.futures.append(Future())
        return self.futures[-1]


@pytest.fixture(autouse=True)
def ray_that_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(pending.ray, "get", lambda node, timeout: node.answer)


def submit(node: Node, outcomes: list[Any]) -> PendingCall | None:
    return RayEndpoints("bank", {1: node}).submit(1, b"request", outcomes.append)


def test_main_thread_receives_its_reply_without_creating_a_ray_future() -> None:
    node, outcomes = Node(), list[Any]()
    call = submit(node, outcomes)
    assert call is not None
    assert not node.futures
    call.wait(1.0)
    assert outcomes == [b"yes"]


def test_other_threads_receive_replies_through_ray_futures() -> None:
    """Ray ends the process when it is shut down while other threads wait in it."""
    node, outcomes = Node(), list[Any]()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(submit, node, outcomes).result() is None
    (future,) = node.futures
    future.set_result(b"yes")
    assert outcomes == [b"yes"]


def test_reply_of_an_unexpected_type_is_reported_as_command_failed() -> None:
    outcomes = list[Any]()
    call = submit(Node({"no": "bytes"}), outcomes)
    assert call is not None
    call.wait(1.0)
    assert [str(outcome) for outcome in outcomes] == [str(CommandFailed("a node replied with an unexpected dict"))]


def test_submit_fails_with_client_closed_if_ray_is_not_initialized(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    outcomes = list[Any]()
    node = Node()
    assert submit(node, outcomes) is None
    assert [type(outcome) for outcome in outcomes] == [ClientClosed]


def test_two_clients_on_one_connection_do_not_deadlock_after_ray_shuts_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed call ends the watches of both clients, while each client's thread may be inside a call of its own."""
    shared = RayEndpoints("bank", {1: Node()})
    first = Client(shared)
    second = first.successor(keeps_links=True)
    for client in (first, second):
        shared.watch(1, 0, 0, partial(client.sender._on_leader_watch_response, 1))
    monkeypatch.setattr(ray, "is_initialized", lambda: False)

    def call_from_second() -> None:
        if second.lock.acquire(blocking=False):
            shared.submit(1, b"request", lambda _: None)
            second.lock.release()

    def call_from_first() -> None:
        with first.lock:
            (other := threading.Thread(target=call_from_second, daemon=True)).start()
            until(lambda: not other.is_alive() or len(shared._pending_leader_watches) < 2)
            shared.submit(1, b"request", lambda _: None)

    (thread := threading.Thread(target=call_from_first, daemon=True)).start()
    until(lambda: not thread.is_alive())
    assert first.closed
    assert second.closed


class Head:
    """What Ray's head knows. ``asked`` is set when somebody has asked it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **nodes: Node) -> None:
        self.nodes = {int(name[1:]): node for name, node in nodes.items()}
        self.asked = threading.Event()
        monkeypatch.setattr(endpoints, "find_nodes", self.find_nodes)
        monkeypatch.setattr(endpoints, "MIN_NODE_LOOKUP_INTERVAL_SECONDS", 0.0)

    def find_nodes(self, group: str) -> dict[int, Node]:
        self.asked.set()
        return dict(self.nodes)


WAIT_TIMEOUT = 20.0


def test_refresh_connects_to_both_known_and_new_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The processes may be new. Connecting only when one leads would delay the calls that wait for it."""
    known, new = Node(), Node()
    found = RayEndpoints("bank", {1: known})
    assert (known.greeted, new.greeted) == (1, 0)
    Head(monkeypatch, n1=known, n2=new)
    found.refresh()
    until(lambda: tuple(found.nodes) == (1, 2))
    assert (known.greeted, new.greeted) == (2, 1)


def test_failed_call_triggers_a_lookup_of_the_replacement_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    """No watch notices it: a client watches only three nodes."""
    monkeypatch.setattr(endpoints, "REFRESH_DELAY_SECONDS", 0.0)
    found, outcomes = RayEndpoints("bank", {1: Node(ConnectionError("the actor is dead"))}), list[Any]()
    Head(monkeypatch, n1=Node())

    def is_served() -> bool:
        call = found.submit(1, b"request", outcomes.append)
        assert call is not None
        call.wait(1.0)
        return bool(outcomes[-1] == b"yes")

    until(is_served)


def test_immediate_refresh_preempts_a_delayed_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    found = RayEndpoints("bank", {1: Node()})
    head = Head(monkeypatch, n1=Node(), n2=Node())
    found.refresh(10 * WAIT_TIMEOUT)
    assert not head.asked.wait(0.01)
    found.refresh()
    assert head.asked.wait(WAIT_TIMEOUT)
    until(lambda: tuple(found.nodes) == (1, 2))


def test_group_counts_as_shut_down_only_without_nodes_and_supervisor(monkeypatch: pytest.MonkeyPatch) -> None:
    """A supervisor brings its nodes back, and a group that was shut down may be started again."""
    found, node = RayEndpoints("bank", {1: Node()}), Node()
    head, supervisors = Head(monkeypatch), ["a supervisor"]

    def find_nodes(group: str) -> dict[int, Node]:
        if not head.nodes:
            raise NoSuchGroup("no group 'bank' runs")
        return head.nodes

    def look() -> NoSuchGroup | None:
        until(lambda: not found._refreshing.locked())
        found.refresh()
        until(lambda: not found._refreshing.locked())
        return found.shutdown_error

    monkeypatch.setattr(endpoints, "find_nodes", find_nodes)
    monkeypatch.setattr(endpoints, "find_supervisor", lambda group: supervisors[0] if supervisors else None)
    assert look() is None
    supervisors.clear()
    assert isinstance(look(), NoSuchGroup)
    assert tuple(found.nodes) == (1,), "there is always one to ask"
    head.nodes[1] = node
    assert look() is None


def test_refresh_after_ray_shutdown_makes_no_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Asking would start a new Ray cluster."""
    found = RayEndpoints("bank", {1: Node()})
    head = Head(monkeypatch, n1=Node(), n2=Node())
    found.refresh(10 * WAIT_TIMEOUT)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    found.refresh()
    until(lambda: not found._refreshing.locked())
    assert not head.asked.is_set()


def test_actor_handles_from_a_previous_ray_session_are_looked_up_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens after `ray.shutdown()` and `ray.init()`, as when a cell of a notebook is run again."""

    def fail(*_: Any) -> None:
        raise ValueError("can't find this actor")

    gone = Node()
    gone.submit = SimpleNamespace(remote=fail)
    found = RayEndpoints("bank", {1: gone})
    watched: list[Any] = []
    found.watch(1, 0, 0, watched.append)  # it belongs to the previous session, and will never end
    head = Head(monkeypatch, n1=Node(), n2=Node())
    outcomes: list[Any] = []
    assert found.submit(1, b"request", outcomes.append) is None
    assert [type(error) for error in (*outcomes, *watched)] == [ValueError, ValueError]
    assert head.asked.wait(WAIT_TIMEOUT)
    until(lambda: tuple(found.nodes) == (1, 2))
