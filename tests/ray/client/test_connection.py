"""Ray Client connections, with a fake in place of Ray's worker. See test_ray_client.py for the real one."""

import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from ray._private import auto_init_hook
from ray.util import client as ray_client

import rayraft
from rayraft.ray import context, session
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.client import connection, exit_hooks
from rayraft.ray.client.connection import RayClientConnection, current_connection, inherit_connection
from rayraft.ray.discovery import names
from rayraft.util.parameters import normalize_arguments
from rayraft.util.per_process import PerProcess

WAIT_TIMEOUT = 30.0


class FakeWorker:
    """Blocks, as Ray's worker does, until ``online`` is set."""

    def __init__(self) -> None:
        self.online = threading.Event()
        self.online.set()
        self.connected = True
        self.data_client = SimpleNamespace(_in_shutdown=False)
        self.channel = SimpleNamespace(close=self.online.set)

    def is_connected(self) -> bool:
        return self.connected

    def ping_server(self, timeout: float) -> bool:
        return self.online.is_set()

    def close(self) -> None:
        self.connected = False
        assert self.online.wait(WAIT_TIMEOUT)

    def reference(self, reply: Any) -> Any:
        def future() -> Future[Any]:
            assert self.online.wait(WAIT_TIMEOUT)
            done = Future[Any]()
            done.set_exception(reply) if isinstance(reply, Exception) else done.set_result(reply)
            return done

        return SimpleNamespace(future=future)


@pytest.fixture(autouse=True)
def inits(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return the addresses that `ray.init` is called with."""
    addresses: list[Any] = []
    monkeypatch.setitem(sys.modules, connection.CLIENT_WORKER_MODULE, SimpleNamespace())
    monkeypatch.setattr(connection, "_is_superseded", False)
    monkeypatch.setattr(auto_init_hook, "enable_auto_connect", True)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda address=None, **_: addresses.append(address))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    return addresses


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], tuple[FakeWorker, RayClientConnection]]]:
    """Return a function that opens a connection for this thread only, as ``allow_multiple=True`` does."""
    original, workers = ray_client.ray.set_context(None), []

    def open_connection() -> tuple[FakeWorker, RayClientConnection]:
        workers.append(worker := FakeWorker())
        ray_client.ray.get_context().client_worker = worker
        opened = current_connection()
        assert opened is not None
        return worker, opened

    yield open_connection
    ray_client.ray.set_context(original)
    for worker in workers:
        worker.online.set()
        worker.close()
    # A lookup that has timed out continues, and would start a real Ray once the patches are gone.
    for thread in threading.enumerate():
        if thread.name == "rayraft-ray-client-run":
            thread.join(WAIT_TIMEOUT)


def test_calls_are_pipelined_during_an_outage_and_complete_in_order(connect: Any) -> None:
    worker, opened = connect()
    worker.online.clear()
    sent, replies, error = SimpleQueue[Any](), SimpleQueue[Any](), ConnectionError()
    for reply in (b"a", error, b"c"):
        opened.call(lambda reply=reply: sent.put(reply) or worker.reference(reply), replies.put)
    assert [sent.get(timeout=WAIT_TIMEOUT) for _ in range(3)] == [b"a", error, b"c"]
    assert replies.empty()
    worker.online.set()
    assert [replies.get(timeout=WAIT_TIMEOUT) for _ in range(3)] == [b"a", error, b"c"]


def test_reply_callbacks_run_outside_the_ray_client_thread_that_delivers_the_reply(connect: Any) -> None:
    _, opened = connect()
    future, subscribed, threads = Future[bytes](), SimpleQueue[Any](), SimpleQueue[threading.Thread]()
    opened.call(lambda: SimpleNamespace(future=lambda: future), lambda _: threads.put(threading.current_thread()))
    opened.call(lambda: SimpleNamespace(future=lambda: 1 / 0), subscribed.put)
    assert isinstance(subscribed.get(timeout=WAIT_TIMEOUT), ZeroDivisionError)
    future.set_result(b"")
    assert threads.get(timeout=WAIT_TIMEOUT) is not threading.current_thread()


def test_actor_lookup_times_out_at_its_deadline_during_a_ray_client_outage(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, _ = connect()
    monkeypatch.setattr(ray.util, "list_named_actors", lambda **_: worker.online.wait(WAIT_TIMEOUT) and [])
    worker.online.clear()
    with deadline(0.01), pytest.raises(rayraft.NoQuorum, match=r"ray://.*did not respond.*rayraft gateway"):
        names.actor_names()
    with pytest.raises(rayraft.NoQuorum, match="did not respond"):
        rayraft.connect("kv", timeout=0.01)
    worker.online.set()
    assert names.actor_names() == []


def test_slow_ray_client_call_does_not_time_out_while_the_server_answers_pings(connect: Any) -> None:
    worker, opened = connect()
    pinged = threading.Event()
    worker.ping_server = lambda timeout: pinged.set() or True
    assert opened.run(lambda: pinged.wait(WAIT_TIMEOUT), 0.0) is True


def test_closing_does_not_wait_for_the_network(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CLOSE_TIMEOUT_SECONDS", 0.01)
    worker, opened = connect()
    worker.online.clear()
    worker.close()
    with pytest.raises(rayraft.ClientClosed, match="rayraft gateway"):
        opened.call(pytest.fail, pytest.fail)


def test_function_bound_to_a_ray_client_connection_keeps_it_after_another_one_opens(connect: Any) -> None:
    first, opened = connect()
    look = inherit_connection(lambda: (current_connection(), ray_client.ray.get_context().client_worker))
    _, second = connect()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(look).result() == look() == (opened, first)
        assert pool.submit(current_connection).result() is None
    assert current_connection() is second


def test_closing_one_ray_client_connection_runs_only_its_own_disconnect_hooks(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exit_hooks, "_disconnect_hooks", PerProcess(dict))
    monkeypatch.setattr(exit_hooks, "_replace_sigterm_handler", lambda: None)
    ran, connections = [], []
    for _ in range(2):
        connections.append(connect()[1])
        exit_hooks.call_before_disconnect("kv", lambda: ran.append(current_connection()))
    exit_hooks._run_disconnect_hooks(connections[0])
    assert ran == connections[:1]
    exit_hooks._run_disconnect_hooks()
    assert ran == connections


def test_remote_steps_reject_a_non_default_ray_client_connection(connect: Any) -> None:
    connect()
    with pytest.raises(rayraft.BadCall, match="allow_multiple"):
        context.can_launch_steps()


def _lose(worker: FakeWorker) -> None:
    worker.connected = False


def _fail(worker: FakeWorker) -> None:
    worker.data_client._in_shutdown = True


def _disconnect(worker: FakeWorker) -> None:
    ray_client.ray.get_context().disconnect()


@pytest.mark.parametrize("end", [_lose, _fail, _disconnect])
@pytest.mark.parametrize(
    "use",
    [
        lambda: rayraft.connect("kv"),
        session.ensure_ray,
        lambda: session.ray_session().__enter__(),
        context.require_ray,
        names.list_groups,
        lambda: names.node_handle.__wrapped__("kv", 1),  # type: ignore[attr-defined]
    ],
    ids=["connect", "start", "session", "require", "lookup", "unchecked"],
)
def test_lost_ray_client_connection_raises_instead_of_starting_local_ray(
    connect: Any, inits: list[Any], end: Any, use: Any
) -> None:
    end(connect()[0])
    with pytest.raises(rayraft.ClientClosed, match=r"ray://.*local cluster.*ray\.init.*rayraft gateway"):
        use()
    assert not inits
    assert not context.ray_is_up()


def test_local_ray_is_not_started_after_an_unused_ray_client_connection_was_closed(inits: list[Any]) -> None:
    with pytest.raises(rayraft.ClientClosed, match="local cluster"):
        session.ensure_ray()
    assert not inits


def test_application_can_still_auto_init_ray_after_a_disconnect(connect: Any, inits: list[Any]) -> None:
    _disconnect(connect()[0])
    auto_init_hook.auto_init_ray()
    assert inits == [None]


def test_client_reconnects_to_the_ray_client_url_in_the_ray_address_variable(
    inits: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "ray://127.0.0.1:10001")
    session.connect_to_ray("kv")
    assert inits == ["ray://127.0.0.1:10001"]


def test_ray_auto_init_is_allowed_again_after_a_direct_connection_replaces_ray_client(
    inits: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as direct:
        direct.setattr(ray, "is_initialized", lambda: True)
        session.ensure_ray()
    session.ensure_ray()
    assert inits == [None]


@pytest.fixture
def shut_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """End a direct connection."""
    monkeypatch.delitem(sys.modules, connection.CLIENT_WORKER_MODULE)
    monkeypatch.setattr(context, "_was_connected", False)
    context.record_ray_shutdown(finished=True)


@pytest.mark.usefixtures("shut_down")
def test_thread_that_outlives_ray_shutdown_raises_instead_of_joining_another_cluster(inits: list[Any]) -> None:
    with ThreadPoolExecutor(1) as pool, pytest.raises(rayraft.ClientClosed, match="Ray was shut down"):
        pool.submit(names.node_handle.__wrapped__, "kv", 1).result()  # type: ignore[attr-defined]
    assert not inits


@pytest.mark.usefixtures("shut_down")
def test_user_code_that_rayraft_runs_can_still_auto_init_ray_after_a_shutdown(inits: list[Any]) -> None:
    normalize_arguments(lambda: auto_init_hook.auto_init_ray())()
    assert inits == [None]
