"""Run part of a command in a forked child, to see what it does without keeping any of its effects."""

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any

from rayraft.machine.disk.rows import CURRENT
from rayraft.replica.memory.forked import POLL_SECONDS, fork

_READ_METHODS = "get", "get_many", "scan"  # of a `RowEngine`
_OUTSIDE_EVENTS = "open", "os.", "socket.", "subprocess.", "sqlite3."  # the prefixes of their audit events


def dry_run(work: Callable[[], bytes], seconds: float, while_waiting: Callable[[], None]) -> bytes:
    """Return the result of ``work``. Call this in a command. Raise OSError if no child can be forked.

    Raise ChildFailed if ``work`` raises, takes more than ``seconds``, or is about to use a file, a socket or a process.
    """
    rows = CURRENT.rows
    assert rows is not None
    engine = rows.engine
    own_end, child_end = Pipe()

    def work_in_child() -> bytes:
        if engine is not None:
            rows.engine = _ParentsEngine(child_end)
        silence = os.open(os.devnull, os.O_WRONLY)
        os.dup2(silence, 1)
        os.dup2(silence, 2)
        sys.addaudithook(partial(_exit_before_outside_effect, threading.get_ident()))
        return work()

    with own_end, child_end:
        child = fork(work_in_child, keep=child_end.fileno(), background=False, may_exit=True)
        deadline = time.monotonic() + seconds
        with suppress(Exception):  # after a failed read or a deadlock, the command runs in the node
            while child.pipe not in wait([own_end, child.pipe], POLL_SECONDS) and time.monotonic() < deadline:
                while_waiting()
                child.raise_if_deadlocked()
                if own_end.poll():
                    method, args = own_end.recv()
                    own_end.send(getattr(engine, method)(*args))
        return child.wait(0)


def _exit_before_outside_effect(thread: int, event: str, args: tuple[Any, ...]) -> None:
    if event.startswith(_OUTSIDE_EVENTS) and threading.get_ident() == thread:
        os._exit(0)


class _ParentsEngine:
    """Reads the rows on disk through the node, since a child cannot use RocksDB. Writes stay in the buffer."""

    def __init__(self, parent: Connection) -> None:
        self._parent = parent

    def __getattr__(self, method: str) -> Callable[..., Any]:
        if method not in _READ_METHODS:
            os._exit(0)
        return partial(self._ask, method)

    def write(self, *args: Any) -> bool:
        return False

    def _ask(self, method: str, *args: Any) -> Any:
        self._parent.send((method, args))
        return self._parent.recv()
