"""Makes the threads and thread pool jobs that a workflow function starts part of its run.

Python does not pass context variables on to them, so their calls would be repeated by every replay.
"""

import functools
import sys
import threading
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from types import FrameType
from typing import Any, Final

from rayraft.client.interception import register_trampoline
from rayraft.client.waiting import current_task_or_thread
from rayraft.coordination.workflow_scope import StopExecution
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, THREAD_BRANCH_PREFIX, Branch
from rayraft.workflows.values.call_identity import call_hash

register_trampoline(__name__)  # a job may be a handle's method
# The threads of these packages serve the whole process, not the run that happens to start them.
_INFRASTRUCTURE: Final = "rayraft.", "ray.", "asyncio.", "concurrent."


class _ThreadBranch:
    """The branch of one thread or job, from its start to its end."""

    def __init__(self, scope: Branch, function: Any, arguments: Iterable[Any], *, is_daemon: bool = False) -> None:
        self._run, self._context = scope.run, copy_context()
        parent = self._run.branches.find(scope) or scope
        # Not by position alone: a library may start a thread only once per process, and jobs may come from a set.
        scalars = tuple(each for each in arguments if type(each) in PLAIN_TYPES)
        identity = call_hash(getattr(function, "__name__", ""), scalars, {}).hash
        with self._run.history.lock:
            count = parent.first_call_counts[identity] = parent.first_call_counts.get(identity, 0) + 1
            name = f"{THREAD_BRANCH_PREFIX}{identity.hex()}.{count}"
            self._branch = parent.spawn_child_branch(is_task=False, name=name)
            self._run.branches.started_threads[self._branch] = is_daemon

    def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._branch.owner_thread_or_task = current_task_or_thread()
        self._context.run(CURRENT_WORKFLOW_SCOPE.set, self._branch)
        return self._context.run(function, *args, **kwargs)

    def end(self) -> None:
        del self._run.branches.started_threads[self._branch]
        self._run.history.notify()


def _adopting_scope(caller: FrameType | None) -> Branch | None:
    """Return the scope that a new thread or job joins, or None unless a workflow's own code is starting it."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if caller is None or not isinstance(scope, Branch) or not scope.run.history.rules.adopts_threads:
        return None
    module = caller.f_globals.get("__name__", "")
    if module == "asyncio.base_events":  # a `ReplayLoop` gives its jobs their branches itself
        return None if running_loop() in scope.run.branches.event_loops else scope
    return None if module.startswith(_INFRASTRUCTURE) else scope


@functools.cache
def adopt_threads() -> None:
    """Wrap the two methods that start work in a thread. They behave as before outside workflow functions."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(start)
    def start_in_run(thread: threading.Thread) -> None:
        scope = _adopting_scope(sys._getframe().f_back)
        if scope is None or thread.ident is not None:
            return start(thread)
        target, arguments = getattr(thread, "_target", None) or type(thread), getattr(thread, "_args", ())
        is_sequence = isinstance(arguments, (tuple, list))  # an iterator belongs to the thread
        # An installed package may keep a thread until the process exits, as joblib does, so a run cannot wait for it.
        is_daemon = thread.daemon or "-packages" in sys._getframe(1).f_code.co_filename
        branch = _ThreadBranch(scope, target, arguments if is_sequence else (), is_daemon=is_daemon)
        run = thread.run

        def run_in_branch() -> None:
            try:
                with suppress(StopExecution):  # the run reports why it has stopped
                    branch.call(run)
            finally:
                del thread.run
                branch.end()

        thread.run = run_in_branch  # type: ignore[method-assign]
        try:
            return start(thread)
        except RuntimeError:  # the system has no thread to spare
            del thread.run
            branch.end()
            raise

    @functools.wraps(submit)
    def submit_in_run(pool: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        caller = sys._getframe().f_back
        while caller is not None and caller.f_globals.get("__name__") == "concurrent.futures._base":  # in `map`
            caller = caller.f_back
        scope = _adopting_scope(caller)
        if scope is None:
            return submit(pool, function, *args, **kwargs)
        branch = _ThreadBranch(scope, function, (*args, *kwargs.values()))
        try:
            job = submit(pool, branch.call, function, *args, **kwargs)
        except RuntimeError:  # the pool has been shut down
            branch.end()
            raise
        job.add_done_callback(lambda _: branch.end())
        return job

    threading.Thread.start = start_in_run  # type: ignore[method-assign,assignment]
    ThreadPoolExecutor.submit = submit_in_run  # type: ignore[method-assign,assignment]
