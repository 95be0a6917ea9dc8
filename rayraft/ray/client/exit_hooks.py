"""Drain pending commands before Ray shuts down in this process, and before a task returns.

After either event, the process may be killed at any time without Python being notified. A canceled actor method
is interrupted, so that it ends too.
"""

import contextlib
import functools
import logging
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any

import ray
from ray.exceptions import TaskCancelledError

from rayraft.client.client import commands_left_by, log_leftovers, wait_for_pending_commands, wait_for_replies
from rayraft.client.handle import Handle, provider_of
from rayraft.client.process import interrupts, unawaited
from rayraft.client.process.holdings import release_all_holdings, release_holdings_at_exit
from rayraft.client.process.process_exit import ExitStage, call_at_exit, run_with_timeout
from rayraft.client.process.unawaited import Work
from rayraft.client.started import finish_withdrawals
from rayraft.client.waiting import run_in_thread
from rayraft.ray import private
from rayraft.ray.client.connection import RayClientConnection, connection_of, current_connection
from rayraft.ray.context import record_ray_shutdown
from rayraft.util.per_process import PerProcess, current_process

log = logging.getLogger("rayraft")
AsgiSend = Callable[[Mapping[str, Any]], Awaitable[None]]
RAY_POLL_SECONDS = 0.2
EXIT_WITHOUT_RAY_SECONDS = 3
UNREACHABLE_SECONDS = 3.0  # how long a hook waits for a Ray Client server that does not respond
HOOK_TIMEOUT_SECONDS = 90.0  # hooks have shorter deadlines, but a lookup on the Ray head ignores them
_disconnect_hooks = PerProcess(dict[tuple[str, RayClientConnection | None], Callable[[], None]])
TASK_END = "the end of this task"
_running_tasks: dict[object, Work] = {}  # by task ID
_last_cancelled_task = threading.local()  # ``task`` is the last task interrupted on this thread; it may be cleaning up
_ForeignThread = getattr(threading, "_DummyThread", threading.Thread)  # how Python represents the threads of Ray


def call_before_disconnect(key: str, hook: Callable[[], None]) -> None:
    """Call ``hook`` once after the last commands are drained, before this driver exits or shuts Ray down."""
    _disconnect_hooks().pop((key, current_connection()), None)  # the latest registration runs first
    _disconnect_hooks()[key, current_connection()] = hook
    _replace_sigterm_handler()


def _replace_sigterm_handler() -> None:
    """Keep Ray's Python handler for SIGTERM, which exits cleanly, but remove the C++ handler that runs before it.

    The C++ handler sets an alarm that aborts the process 3 s later, which would cut the hooks short.
    """
    handler = signal.getsignal(signal.SIGTERM)
    is_installed_by_ray = str(getattr(handler, "__module__", "")).startswith("ray.")
    if not (callable(handler) and is_installed_by_ray and threading.current_thread() is threading.main_thread()):
        return
    processes = private.own_ray_processes()

    def on_sigterm(number: int, frame: Any) -> None:
        with contextlib.suppress(RuntimeError):  # no thread can start while the interpreter exits
            threading.Thread(target=_exit_if_ray_stops, args=(processes,), name="rayraft-sigterm", daemon=True).start()
        handler(number, frame)

    signal.signal(signal.SIGTERM, on_sigterm)


def _exit_if_ray_stops(processes: list[Any]) -> None:
    """A signal to the process group also stops a Ray that this process started, and calls to it then block."""
    while processes and _disconnect_hooks():
        if any(process.poll() is not None for process in processes):
            log.error("Ray stopped before this process, so the last commands may exist only on the nodes' disks")
            signal.alarm(EXIT_WITHOUT_RAY_SECONDS)
            return
        time.sleep(RAY_POLL_SECONDS)


def _run_disconnect_hooks(only: RayClientConnection | None = None) -> None:
    """Run the hooks of the connection ``only``, or else all hooks, in reverse order."""
    for (key, connection), hook in reversed([*_disconnect_hooks().items()]):
        if only not in (None, connection):
            continue
        try:
            if connection is None:
                run_with_timeout(hook, f"the final work for {key!r}", HOOK_TIMEOUT_SECONDS)
            elif connection.is_open:
                connection.run(hook, UNREACHABLE_SECONDS)
        except Exception as error:  # Ray must shut down regardless
            log.error("the final work for %r failed: %s", key, error)
        finally:
            _disconnect_hooks().pop((key, connection), None)


def install_drain_hooks() -> None:
    """Install hooks that drain pending commands whenever Ray shuts down or this process exits.

    Call this every time a client connects, because Ray may have registered new exit handlers since the last call.
    """
    current_process().uses_ray = True
    if private.is_ray_worker():  # a worker is killed before `atexit` handlers run
        unawaited.is_recording = True
        private.wrap_async_methods(_run_async_method)
        if "ray.serve" in sys.modules:
            private.wrap_serve_responses(_respond_after_commands)
        private.call_around_tasks(_at_task_start, _at_task_end)
        install_cancellation_check()
        return
    if private.is_ray_client():
        release_holdings_at_exit()
    call_at_exit(ExitStage.LEAVE_RAY, _leave_ray)
    for module, name in ((ray, "shutdown"), (private.client_disconnect_module(), "disconnect")):
        shutdown = getattr(module, name)
        if not hasattr(shutdown, "waits"):
            setattr(module, name, _wrap_to_drain_commands(shutdown))


def _wrap_to_drain_commands(shutdown: Callable[..., None]) -> Callable[..., None]:
    """Wrap ``shutdown`` to drain commands first, because it may stop the nodes or cut off access to them.

    Disconnecting from Ray by other means loses nothing as long as links are up, because links outlive Ray.
    """

    @functools.wraps(shutdown)
    def wait_and_shut_down(*args: Any, **kwargs: Any) -> None:
        # Closing a connection with ``allow_multiple=True`` leaves the others open.
        only = None if private.uses_default_connection() else current_connection()
        # The holdings become unusable, and the process may run for a long time.
        release_all_holdings(lambda handle: _uses_ray(handle) and (only is None or connection_of(handle) is only))
        wait_for_pending_commands("the shutdown of Ray in this process")
        _run_disconnect_hooks(only)
        record_ray_shutdown()
        try:
            shutdown(*args, **kwargs)
        finally:
            record_ray_shutdown(finished=True)

    wait_and_shut_down.waits = True  # type: ignore[attr-defined]
    return wait_and_shut_down


def _uses_ray(handle: Handle) -> bool:
    client = provider_of(handle).current_client
    return client is None or client.gateway is None


def _leave_ray(event: str) -> None:
    try:
        _run_disconnect_hooks()
    finally:
        record_ray_shutdown()


def _at_task_start(task_id: object) -> None:
    _running_tasks[task_id] = work = Work()
    work.begin()


def _at_task_end(task_id: object) -> None:
    """Wait for the task's own commands, or for all of them if its actor is exiting.

    In an asyncio actor, a wait here holds up the replies of all methods, so `_run_async_method` waits instead. It can
    do that only for a task that began after the hooks were installed.
    """
    began_with_hooks = task_id in _running_tasks
    work = _running_tasks.pop(task_id) if began_with_hooks else Work()
    work.is_running = False
    with contextlib.suppress(KeyboardInterrupt):  # the task was canceled but has already finished
        finish_withdrawals()
        if private.is_actor_exiting():
            wait_for_pending_commands(TASK_END)
            return
        has_already_waited = began_with_hooks and private.is_asyncio_actor()
        if not has_already_waited:
            wait_for_replies(commands_left_by(work), TASK_END)
            log_leftovers()


async def _run_async_method(method: Awaitable[Any]) -> Any:
    """Run a method, and then wait for its own commands while the actor's other methods continue."""
    work = Work()
    work.begin()
    try:
        return await method
    finally:
        work.is_running = False
        finish_withdrawals()
        await _wait_for_commands(work, TASK_END)


async def _wait_for_commands(work: Work, event: str) -> None:
    if packets := commands_left_by(work):
        await run_in_thread(functools.partial(wait_for_replies, packets, event))


def _respond_after_commands(send: AsgiSend) -> AsgiSend:
    """Make a response wait for its request's commands. A stream waits only at its end."""

    async def send_after_commands(message: Mapping[str, Any]) -> None:
        if _may_complete_response(message):
            await _wait_for_commands(unawaited.current_work(), "this response")
        await send(message)

    return send_after_commands


def _may_complete_response(message: Mapping[str, Any]) -> bool:
    if message["type"] == "http.response.start":
        has_length = any(name.lower() == b"content-length" for name, _ in message.get("headers", ()))
        return has_length or message["status"] in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
    return bool(message["type"] == "http.response.body" and not message.get("more_body"))


def raise_if_cancelled() -> bool:
    """Raise TaskCancelledError, once, if the method running on this thread was canceled.

    Return False on a thread that runs no actor method, so that hundreds of waiting workflows do not poll.
    """
    thread = threading.current_thread()
    if thread is not threading.main_thread() and not isinstance(thread, _ForeignThread):
        return False
    context = ray.get_runtime_context()
    try:
        cancelled = context.is_canceled()
    except Exception:  # an asyncio actor, which uses asyncio cancellation, or Ray was shut down
        return False
    task = context.get_task_id()
    if cancelled and task != getattr(_last_cancelled_task, "task", None):
        _last_cancelled_task.task = task
        raise TaskCancelledError
    return True


def install_cancellation_check() -> None:
    """Make blocked threads check for cancellation, if this worker runs an actor.

    This interrupts a blocked actor method after `ray.cancel`. Ray itself only sets a flag.
    """
    if ray.get_runtime_context().get_actor_id() is not None:
        interrupts.check_cancelled = raise_if_cancelled
