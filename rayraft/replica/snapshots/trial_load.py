"""Unpickle a snapshot before it replaces the log, because some objects can be pickled but not unpickled.

1. The trial runs in a process of its own, because unpickling runs user code and redefines classes.
2. Only an error in the state fails the snapshot. A trial that hangs, crashes or lacks a resource proves nothing.
3. Once the ordinary unpickler has failed, the state counts as loadable only if the fallback finishes.
"""

from __future__ import annotations

import io
import os
import pickle
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, BinaryIO, cast

from rayraft.machine.pickling.fidelity.fallback import without_fallback
from rayraft.machine.pickling.recursion import set_recursion_headroom
from rayraft.machine.protocol import StateMachine
from rayraft.replica.memory.forked import ChildFailed, fork
from rayraft.replica.memory.headroom import headroom
from rayraft.replica.snapshots.snapshotter import SaveStateCallback

TRIAL_SECONDS = 10.0
MEMORY_PER_PICKLED_BYTE = 16
_STATE_ERRORS = (AssertionError, AttributeError, LookupError, RecursionError, TypeError, ValueError, pickle.PickleError)


def save_with_trial_load(machine: StateMachine, save: SaveStateCallback) -> SaveStateCallback:
    """Return a function like ``save`` that, in a forked child, also tests the state of a user's class."""
    if not machine.queries.has_user_class:
        return save
    node = os.getpid()

    def save_and_load(stream: BinaryIO) -> None:
        if os.getpid() == node:  # the node could not fork, so neither can the trial
            save(stream)
            return
        tee = _Tee(stream, headroom() // MEMORY_PER_PICKLED_BYTE)
        save(cast(BinaryIO, tee))
        if tee.copy is not None and (error := _load_error(machine, tee.copy)):
            raise pickle.UnpicklingError(
                f"the state can be pickled but not unpickled ({error}). Remove that object with a command, and store "
                "plain values instead or give its class a working __reduce__ method"
            )

    return save_and_load


def _load_error(machine: StateMachine, state: BinaryIO) -> str:
    error = _trial(machine, state, without_fallback)
    return error if error and _trial(machine, state, nullcontext) != "" else ""


def _trial(machine: StateMachine, state: BinaryIO, context: Callable[[], AbstractContextManager[None]]) -> str | None:
    """Return the error in the state, "" if it loads, or None if the trial proves nothing."""

    def load() -> bytes:
        set_recursion_headroom()
        state.seek(0)
        try:
            with context():
                machine.trial_load(state)
        except _STATE_ERRORS as error:
            function = traceback.extract_tb(error.__traceback__, -1)[0].name
            where = f", in {function}" if function.startswith("__") else ""
            return f"{type(error).__name__}: {error!s:.500}{where}".encode()
        return b""

    with suppress(ChildFailed, OSError):
        # A new thread gets a new OpenMP pool. The forking thread's pool has lost its workers, so it would hang.
        child = fork(lambda: ThreadPoolExecutor(1).submit(load).result(), background=False)
        return child.wait(TRIAL_SECONDS).decode()
    return None


class _Tee:
    """Forwards writes to ``target``, and keeps a copy unless that would exceed ``limit`` bytes."""

    def __init__(self, target: BinaryIO, limit: int) -> None:
        self._target, self._limit = target, limit
        self.copy: io.BytesIO | None = io.BytesIO()

    def write(self, data: Any) -> int:
        if self.copy is not None and self.copy.tell() + memoryview(data).nbytes <= self._limit:
            self.copy.write(pickle.PickleBuffer(data).raw())
        else:
            self.copy = None
        return self._target.write(data)
