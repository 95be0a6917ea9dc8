"""Connect to Ray from inside an application, and restore the process-wide state that Ray changes."""

import contextlib
import faulthandler
import logging
import signal
import threading
from collections.abc import Iterator
from typing import Any

import ray

from rayraft.util.env_vars import preserve_env_vars
from rayraft.util.linux import save_signal_handler
from rayraft.util.locks import new_rlock

_STDERR_DESCRIPTOR = 2
connect_lock = new_rlock()  # a server's request threads may all connect at once


def init_ray(**options: Any) -> None:
    """Call `ray.init`, but preserve the SIGTERM handler, ``breakpoint()``, the fault handler and the log level."""
    ray_log = logging.getLogger("ray")
    level = logging.ERROR if ray_log.level in (logging.NOTSET, logging.INFO) else ray_log.level  # INFO is Ray's default
    had_faulthandler = faulthandler.is_enabled()
    with _preserve_sigterm(), preserve_env_vars(["PYTHONBREAKPOINT"]):
        try:
            if not had_faulthandler:  # or else Ray would enable it on `sys.stderr`, which in Celery is no file
                faulthandler.enable(_STDERR_DESCRIPTOR, all_threads=False)
            ray.init(logging_level=level, **options)
        finally:
            if not had_faulthandler:
                faulthandler.disable()


@contextlib.contextmanager
def _preserve_sigterm() -> Iterator[None]:
    """Restore the application's SIGTERM handler. If it has none, keep Ray's, which lets pending commands drain.

    Ray replaces the handler twice, in Python and in C++. Only ``sigaction`` can undo the latter from any thread.
    """
    handler, is_main = signal.getsignal(signal.SIGTERM), threading.current_thread() is threading.main_thread()
    restore_native_handler = save_signal_handler(signal.SIGTERM)
    try:
        yield
    finally:
        if handler is not signal.SIG_DFL:
            if is_main and handler is not None:
                signal.signal(signal.SIGTERM, handler)
            restore_native_handler()
