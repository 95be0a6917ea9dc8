"""Load a copy of the state beside the live one, to observe what a restart or a rollback would make of it."""

import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FunctionType
from typing import Any

from rayraft.errors import BadCall, StorageError
from rayraft.machine.api.services import Services
from rayraft.machine.code.canonical import dry_run
from rayraft.machine.disk.tables import loading_state
from rayraft.machine.pickling.fidelity.losses import LossCounts, describe_losses, not_rebuilt
from rayraft.machine.pickling.fidelity.reducer import Reduce
from rayraft.machine.pickling.recursion import dump_with_losses
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.pickling.unpicklable import explain_unpickle_error
from rayraft.machine.pickling.unpickling import load_object

_code_by_id: ContextVar[dict[int, Any]] = ContextVar("rayraft_code_by_id")


@contextmanager
def loading_copy(services: Services) -> Iterator[None]:
    """Keep what this thread unpickles from changing the live rows, script classes and global generators."""
    rows = services.rows.scratch_copy(is_paused=True)
    generators = services.generators.saved()
    try:
        with dry_run(), rows.writable(), loading_state(rows):
            yield
    finally:
        services.generators.restore(generators)


def lasting_losses(obj: Any, services: Services) -> LossCounts:
    """Return what pickling ``obj`` loses, and no ``__setstate__`` rebuilds. Raise whatever loading it raises."""
    with _sharing_code() as wrap:
        state, losses = dump_with_losses(obj, wrap)
        if not losses:
            return losses
        with loading_copy(services):
            copy = load_object(type(obj), state)
            _, losses_of_copy = dump_with_losses(copy, wrap)
    return not_rebuilt(losses, losses_of_copy)


def losses_in(obj: Any) -> LossCounts:
    """Return what pickling ``obj`` loses, whether or not it is rebuilt."""
    with _sharing_code() as wrap:
        _, losses = dump_with_losses(obj, wrap)
    return losses


@contextmanager
def _sharing_code() -> Iterator[Callable[[Reduce], Reduce]]:
    """Yield a ``wrap`` for `dump`, with which a pickle refers to its classes and functions until the block ends.

    In the dry run of an upgrade they cannot be pickled by name, because their modules are not installed yet.
    """
    shared: dict[int, Any] = {}

    def wrap(reduce: Reduce) -> Reduce:
        def reduce_sharing_code(obj: Any) -> Any:
            if not issubclass(type(obj), (type, FunctionType)) or obj is _shared_code:
                return reduce(obj)
            shared[id(obj)] = obj
            return _shared_code, (id(obj),)

        return reduce_sharing_code

    token = _code_by_id.set(shared)
    try:
        yield wrap
    finally:
        _code_by_id.reset(token)


def _shared_code(key: int) -> Any:
    return _code_by_id.get()[key]


def state_for_rollback(obj: Any, services: Services) -> bytes:
    """Return the pickled state of ``obj``. Raise BadCall unless loading it gives the same object again."""
    cls = type(obj)
    state, losses = dump_with_losses(obj)
    is_plain_data = pickle.STACK_GLOBAL not in state and not hasattr(cls, "__setstate__")
    if is_plain_data and not losses:  # loading it runs no code that could fail
        return state
    refusal = "the atomic command did not run, because it could not be rolled back"
    try:
        if losses:
            losses = lasting_losses(obj, services)
        else:
            with loading_copy(services):
                load_object(cls, state)
    except StorageError as error:  # the live rows have the same engine, so this node must stop
        raise services.rows.record_fault(error) from error
    except MemoryError as error:  # the other nodes may run the command, so this one must not refuse it
        raise RollbackFailed(f"this node lacks the memory to copy a {cls.__name__} for an atomic command") from error
    except Exception as error:
        raise BadCall(f"{refusal}: {explain_unpickle_error(cls, error)}") from error
    if losses:
        raise BadCall(f"{refusal}: {describe_losses(losses, cls)}")
    return state
