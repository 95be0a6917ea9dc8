"""Workarounds for uWSGI, which forks and stops its workers in C."""

from __future__ import annotations

import atexit
import logging
import signal
import sys
from typing import Any

log = logging.getLogger("rayraft")


def adapt_to_uwsgi() -> None:
    """Do nothing unless uWSGI runs this process. Call it after registering the exit hook."""
    if (worker_id := getattr(sys.modules.get("uwsgi"), "worker_id", None)) is None:
        return
    import ctypes

    program = ctypes.PyDLL(None)
    if worker_id() == 0:
        _enable_fork_hooks(program)
    else:
        # A graceful stop would make an exiting worker exit again, which aborts its drain. Any thread may end the
        # worker, but `signal.signal` works only in the main one.
        atexit.register(program.signal, signal.SIGHUP, ctypes.c_void_p(signal.SIG_IGN))


def _enable_fork_hooks(program: Any) -> None:
    """Make uWSGI reset the GIL in each worker, which hangs if a client thread held or awaited the GIL at the fork."""
    uwsgi = sys.modules["uwsgi"]
    option = "py-call-uwsgi-fork-hooks" if uwsgi.has_threads else "py-call-osafterfork"
    if option in uwsgi.opt:
        return
    if not (hasattr(program, "uwsgi_manage_opt") and program.uwsgi_manage_opt(option.encode(), None)):
        log.warning(
            "uWSGI workers can hang if they are forked after rayraft.connect. Start uWSGI with --lazy-apps or --%s",
            option,
        )
