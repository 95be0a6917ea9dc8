"""Ray Client (``ray://``) connections, and the threads that wait in them so that callers do not have to.

Ray Client waits for its server without a timeout almost everywhere, even to register a callback or to drop a reference.
It also selects its connection per thread, so a new thread does not inherit an ``allow_multiple=True`` connection.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import copy_context
from queue import SimpleQueue
from typing import Any, cast

import ray

from rayraft.client.handle import Handle, client_of, group_of, provider_of, timeout_of
from rayraft.client.process.interrupts import wait_for
from rayraft.client.waiting import WaitableFuture
from rayraft.errors import ClientClosed, NoQuorum
from rayraft.ray.admin.deadlines import FOREVER, seconds_left
from rayraft.ray.client.auto_init import guard_auto_init
from rayraft.ray.private import CLIENT_WORKER_MODULE, ClientWorker, attach_to_client_worker, has_other_connections
from rayraft.util.locks import new_rlock

PING_TIMEOUT_SECONDS = 1.0  # after a deadline, a server that is silent for this long counts as unreachable
CLOSE_TIMEOUT_SECONDS = 3.0  # time for the server to acknowledge a disconnect
LOOKUP_TIMEOUT_SECONDS = 30.0  # for lookups outside any deadline
GATEWAY_HINT = "A connection through `rayraft gateway` survives outages of any length (see docs/operations/gateway.md)"


class _ThreadState(threading.local):
    connection: RayClientConnection | None = None  # overrides the connection that Ray selects for the thread
    may_block = False  # whether the thread has no deadline and no caller depends on it to keep one


_thread = _ThreadState()
_is_superseded = False  # whether this process has joined a cluster directly since it last used Ray Client


class RayClientConnection:
    """One Ray Client connection. Thread-safe.

    1. `call` never blocks, and `run` blocks past its timeout only while the server responds.
    2. Calls are sent in order, and each gets exactly one reply or error.
    3. Work that is bound to this connection never uses another, even one that replaces it after it has closed.
    """

    def __init__(self, worker: ClientWorker) -> None:
        self._worker = worker
        self._lock = new_rlock()  # keeps calls from being queued behind the end of the queue
        self._closing, self._closed = threading.Event(), threading.Event()
        worker.replace_close(self._close)
        # The stages of a call. Each has its own thread, so that calls are pipelined and callbacks cannot stall Ray.
        self._unsent, self._sent, self._answered = (SimpleQueue[Callable[[], None] | None]() for _ in range(3))
        threads: dict[str, Callable[[], None]] = {
            "send": self.bind(functools.partial(_run_stage, self._unsent, self._sent), may_block=True),
            "subscribe": self.bind(functools.partial(_run_stage, self._sent, self._answered), may_block=True),
            "reply": functools.partial(_run_stage, self._answered, None),
            "close": self._abort_slow_close,
        }
        for name, target in threads.items():
            threading.Thread(target=target, name=f"rayraft-ray-client-{name}", daemon=True).start()

    @property
    def is_open(self) -> bool:
        """False once the connection is closed or Ray has given up reconnecting. True during a shorter outage."""
        return not self._closing.is_set() and self._worker.is_connected()

    def require_open(self) -> None:
        """Raise ClientClosed unless the connection is open."""
        if not self.is_open:
            raise disconnected_error()

    def call(self, start: Callable[[], Any], on_reply: Callable[[Any], None]) -> None:
        """Make the remote call that ``start`` returns a reference to. ``on_reply`` gets the reply or the error.

        Raises ClientClosed.
        """
        with self._lock:
            self.require_open()
            self._unsent.put(functools.partial(self._send, start, on_reply))

    def _send(self, start: Callable[[], Any], on_reply: Callable[[Any], None]) -> None:
        try:
            self.require_open()
            self._sent.put(functools.partial(self._subscribe, start(), on_reply))
        except Exception as error:
            self._deliver(on_reply, error)

    def _subscribe(self, reference: Any, on_reply: Callable[[Any], None]) -> None:
        """Wait until the server has assigned the reference's ID. After that, any thread can drop the reference."""
        try:
            future = reference.future()
        except Exception as error:
            self._deliver(on_reply, error)
        else:
            future.add_done_callback(lambda ended: self._deliver(on_reply, ended.exception() or ended.result()))

    def _deliver(self, on_reply: Callable[[Any], None], reply: Any) -> None:
        self._answered.put(functools.partial(on_reply, reply))

    def bind[**Arguments, Value](
        self, work: Callable[Arguments, Value], *, may_block: bool = False
    ) -> Callable[Arguments, Value]:
        """Return a function that runs ``work`` with this connection, on whichever thread calls it."""

        def bound(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
            with self._selected(may_block):
                return work(*args, **kwargs)

        return bound

    @contextlib.contextmanager
    def _selected(self, may_block: bool) -> Iterator[None]:
        before = _thread.connection, _thread.may_block
        context = self._worker.select_context(self._worker.context)
        _thread.connection, _thread.may_block = self, may_block
        try:
            yield
        finally:
            _thread.connection, _thread.may_block = before
            self._worker.select_context(context)

    def run[Value](self, work: Callable[[], Value], timeout_s: float) -> Value:
        """Return the result of ``work``, which may block in Ray Client. Raises ClientClosed.

        Raises NoQuorum if the server is unreachable after ``timeout_s`` seconds, and leaves ``work`` to finish in the
        background. While the server responds, ``work`` applies its own timeouts, whose errors say more.
        """
        self.require_open()
        bound, outcome = self.bind(work, may_block=True), WaitableFuture()
        if _thread.may_block:
            return bound()
        thread = threading.Thread(
            target=copy_context().run, args=(outcome.compute, bound), name="rayraft-ray-client-run", daemon=True
        )
        try:
            thread.start()
        except RuntimeError:  # no thread can start while the interpreter exits
            self._check_reachable(0.0)
            return bound()
        seconds = timeout_s
        while not wait_for(outcome.wait_done, seconds):
            self._check_reachable(timeout_s)
            seconds = PING_TIMEOUT_SECONDS
        if outcome.exception() is not None:
            self.require_open()  # Ray reports a lost connection with many different errors
        return outcome.result()  # type: ignore[no-any-return]

    def _check_reachable(self, timeout_s: float) -> None:
        if self._worker.ping(PING_TIMEOUT_SECONDS):
            return
        self.require_open()
        raise NoQuorum(
            f"the Ray Client server (ray://) did not respond within {max(timeout_s, PING_TIMEOUT_SECONDS):.3g} s. "
            f"Check the network and try again. {GATEWAY_HINT}"
        )

    def _close(self) -> None:
        """Replace the worker's ``close``, which Ray calls to disconnect and at exit."""
        with self._lock:
            self._closing.set()
        try:
            self._worker.close()  # fails the calls in flight
        finally:
            self._closed.set()
            self._unsent.put(None)

    def _abort_slow_close(self) -> None:
        """Cancel the gRPC streams if the server does not end them, which Ray would wait ten minutes for."""
        self._closing.wait()
        while not self._closed.wait(CLOSE_TIMEOUT_SECONDS):
            self._worker.cancel_streams()


def _run_stage(
    queue: SimpleQueue[Callable[[], None] | None], next_stage: SimpleQueue[Callable[[], None] | None] | None
) -> None:
    """Run the queued functions until None arrives, then end the next stage."""
    while (work := queue.get()) is not None:
        try:
            work()
        except Exception:  # later calls still need their replies
            sys.excepthook(*sys.exc_info())
        del work  # an idle thread must not keep a client alive
    if next_stage is not None:
        next_stage.put(None)


def current_connection() -> RayClientConnection | None:
    """Return this thread's Ray Client connection, which may have been lost, or None if it has none."""
    if CLIENT_WORKER_MODULE not in sys.modules:
        return None
    if _thread.connection is not None:
        return _thread.connection
    guard_auto_init(_allows_auto_init, disconnected_error)
    return attach_to_client_worker(_open_connection)


def _open_connection(worker: ClientWorker) -> RayClientConnection:
    global _is_superseded
    _is_superseded = False
    return RayClientConnection(worker)


def connection_of(handle: Handle) -> RayClientConnection | None:
    """Return the Ray Client connection that a handle's calls use, if any."""
    owner = getattr(group_of(handle), "_binding", None)
    # A passed handle connects on first use.
    if owner is None and (client := provider_of(handle).current_client) is not None:
        owner = client.endpoints
    return getattr(owner, "ray_client", None)


def record_direct_connection() -> None:
    """Record that this process has joined a cluster without Ray Client."""
    global _is_superseded
    _is_superseded = CLIENT_WORKER_MODULE in sys.modules


def has_used_ray_client() -> bool:
    """Return whether this process last reached Ray through Ray Client, even if rayraft was not in use then."""
    return CLIENT_WORKER_MODULE in sys.modules and not _is_superseded


def _allows_auto_init() -> bool | None:
    """Return whether a Ray call may connect by itself, or None if rayraft's calls must fail."""
    if (connection := current_connection()) is not None:
        return False if connection.is_open else None
    return True if not has_used_ray_client() or ray.is_initialized() else None


def disconnected_error() -> ClientClosed:
    """Return the error for a call that needs a Ray Client connection and has none."""
    if current_connection() is None and has_other_connections():
        return ClientClosed(
            "the Ray Client connection (ray://) for this call is closed, or was opened with allow_multiple=True and is "
            "not selected in this thread. Call rayraft.connect, rayraft.start and the methods of handle.cluster inside "
            f"the `with` block of an open connection. {GATEWAY_HINT}"
        )
    return ClientClosed(
        "the Ray Client connection (ray://) was closed, or lost for longer than Ray's reconnection grace period, and "
        'rayraft does not fall back to a local cluster. Call ray.shutdown() and ray.init("ray://...") to reconnect, '
        f"then rayraft.connect(name). {GATEWAY_HINT}"
    )


def inherit_connection[**Arguments, Value](
    work: Callable[Arguments, Value], *, may_block: bool = False
) -> Callable[Arguments, Value]:
    """Return ``work`` for another thread to run with this thread's Ray Client connection, if it has one."""
    connection = current_connection()
    return work if connection is None else connection.bind(work, may_block=may_block)


def run_with_timeout[Value](work: Callable[[], Value], timeout_s: float, handle: Handle | None = None) -> Value:
    """Call ``work``, through `RayClientConnection.run` if ``handle`` or else this thread uses Ray Client."""
    if CLIENT_WORKER_MODULE not in sys.modules:
        return work()
    connection = (None if handle is None else connection_of(handle)) or current_connection()
    return work() if connection is None else connection.run(work, timeout_s)


def run_until_deadline[Value](work: Callable[[], Value], default_s: float = LOOKUP_TIMEOUT_SECONDS) -> Value:
    """Call `run_with_timeout` with the current operation's deadline, or with ``default_s`` if it has none."""
    left = seconds_left()
    return run_with_timeout(work, default_s if left == FOREVER else left)


def honors_deadline[**Arguments, Value](lookup: Callable[Arguments, Value]) -> Callable[Arguments, Value]:
    """Decorate a function that waits for Ray so that it runs through `run_until_deadline`."""

    @functools.wraps(lookup)
    def limited(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        return run_until_deadline(functools.partial(lookup, *args, **kwargs))

    return limited


def in_cluster_of_handle[Function: Callable[..., Any]](work: Function) -> Function:
    """Decorate a function so that it uses the connection and the timeout of its first argument, a handle."""

    @functools.wraps(work)
    def limited(handle: Handle, /, *args: Any, **kwargs: Any) -> Any:
        if CLIENT_WORKER_MODULE in sys.modules:
            client_of(handle)  # a passed handle chooses its connection now
        return run_with_timeout(lambda: work(handle, *args, **kwargs), timeout_of(handle), handle)

    return cast("Function", limited)
