"""The one exit hook of a process, and the ways in which a process ends without running `atexit` handlers."""

import atexit
import contextlib
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from enum import IntEnum, auto
from functools import cache
from typing import Any, NoReturn

from rayraft.util.linux import enable_uwsgi_option, set_signal_handler
from rayraft.util.per_process import PerProcess, current_process

log = logging.getLogger("rayraft")
LOCK_TIMEOUT_SECONDS = 5.0  # a thread that holds a lock for this long is stuck
_WORKER_LIBRARIES = "multiprocessing", "billiard"  # they end their workers with `os._exit`


class ExitStage(IntEnum):
    """The work of an exiting process, in order. Commands are drained after each stage that sends some."""

    RETURN_UNREAD = auto()
    RETURN_PREFETCHED = auto()
    DRAIN = auto()
    LOG_DROPPED_ERRORS = auto()
    RELEASE_HOLDINGS = auto()
    LOG_KEPT_ERRORS = auto()
    LEAVE_RAY = auto()


# A hook takes a description of the event, for the log.
_hooks = PerProcess(dict[ExitStage, Callable[[str], object]])


def call_at_exit(stage: ExitStage, hook: Callable[[str], object]) -> None:
    """Set the hook of a stage for this process, but not its children. It must be idempotent and bound its waits."""
    is_first = not _hooks()
    _hooks()[stage] = hook
    if is_first or stage is ExitStage.LEAVE_RAY:
        atexit.unregister(run_exit_hooks)
        atexit.register(run_exit_hooks)  # handlers run in reverse order, so this one runs before Ray's
        adapt_to_uwsgi()
    if is_first and (current_process().is_forked or any(map(_is_worker_of, _WORKER_LIBRARIES))):
        _wrap_os_exit()
        _drain_after_pool_tasks()


def run_exit_hooks(event: str = "the end of this process", last: ExitStage = ExitStage.LEAVE_RAY) -> None:
    for stage in ExitStage:
        try:
            if stage <= last and (hook := _hooks().get(stage)):  # an earlier stage may have set it
                hook(event)
        except KeyboardInterrupt:
            return
        except Exception:
            log.exception("a cleanup failed at %s", event)


def run_with_timeout(work: Callable[[], object], what: str, timeout_s: float | None = None) -> None:
    """Run ``work``, which may block on a lock or on Ray, and log if it fails or is still running after the timeout."""
    timeout_s = timeout_s or LOCK_TIMEOUT_SECONDS

    def run() -> None:
        try:
            work()
        except Exception as error:
            log.error("%s failed: %s", what, error)

    thread = threading.Thread(target=run, name="rayraft-exit", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # no thread can start once the interpreter is finalizing
        run()
        return
    thread.join(timeout_s)
    if thread.is_alive():
        log.error("%s did not finish within %g s", what, timeout_s)


def _is_worker_of(library: str) -> bool:
    module = sys.modules.get(f"{library}.process")
    return module is not None and module.current_process().name != "MainProcess"


def _calling_module(depth: int) -> str:
    with contextlib.suppress(ValueError):
        return str(sys._getframe(depth + 1).f_globals.get("__name__"))
    return ""


@cache  # a child inherits the wrapper
def _wrap_os_exit() -> None:
    """Run the hooks in `os._exit`, the normal end of a forked child. An application's own abort stays immediate."""
    exit_now = os._exit

    def _exit(status: int) -> NoReturn:
        try:
            if status == 0 or _calling_module(1).partition(".")[0] in _WORKER_LIBRARIES:
                # A pool terminates a worker that has announced its exit, which would cut the drain short.
                with contextlib.suppress(ValueError):  # only the main thread can do this
                    signal.signal(signal.SIGTERM, signal.SIG_IGN)
                run_exit_hooks()
        finally:
            exit_now(status)

    _exit.__module__, _exit.__qualname__ = "os", "_exit"  # keeps it picklable
    os._exit = _exit


@cache
def _drain_after_pool_tasks() -> None:
    """Drain before a `multiprocessing.Pool` worker pickles a task's result, because ``with Pool()`` ends with SIGTERM.

    A signal handler could make the worker impossible to terminate, since Python runs it only between bytecodes.
    """
    from multiprocessing import queues, reduction  # slow to import, and only workers need it

    class DrainingPickler(reduction.ForkingPickler):
        @classmethod
        def dumps(cls, obj: Any, protocol: int | None = None) -> Any:
            if _calling_module(2) == "multiprocessing.pool" and threading.current_thread() is threading.main_thread():
                run_exit_hooks("the end of this task", ExitStage.LOG_DROPPED_ERRORS)
            return original.dumps(obj, protocol)

    original = vars(queues).get("_ForkingPickler", reduction.ForkingPickler)
    vars(queues)["_ForkingPickler"] = DrainingPickler


# The application's handlers may run after the hook, and send commands.
atexit.register(lambda: run_exit_hooks(last=ExitStage.LOG_DROPPED_ERRORS))


def adapt_to_uwsgi() -> None:
    """Work around uWSGI, which forks and stops its workers in C.

    Do nothing unless uWSGI runs this process. Call it after registering the exit hook.
    """
    if (worker_id := getattr(sys.modules.get("uwsgi"), "worker_id", None)) is None:
        return
    if worker_id() == 0:
        _enable_fork_hooks()
    else:
        # A graceful stop would make an exiting worker exit again, which aborts its drain. Any thread may end it.
        atexit.register(set_signal_handler, signal.SIGHUP, signal.SIG_IGN)


def _enable_fork_hooks() -> None:
    """Make uWSGI reset the GIL in each worker, which hangs if a client thread held or awaited the GIL at the fork."""
    uwsgi = sys.modules["uwsgi"]
    option = "py-call-uwsgi-fork-hooks" if uwsgi.has_threads else "py-call-osafterfork"
    if option in uwsgi.opt:
        return
    if not enable_uwsgi_option(option):
        log.warning(
            "uWSGI workers can hang if they are forked after rayraft.connect. Start uWSGI with --lazy-apps or --%s",
            option,
        )
