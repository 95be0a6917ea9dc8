"""One deadline for everything that an operator's call asks the nodes, however deep.

Whoever begins an operation sets it. The steps are not given it: each wait ends with it, or with its own shorter limit.
"""

from __future__ import annotations

import functools
import inspect
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import ParamSpec, TypeVar

Arguments = ParamSpec("Arguments")
Value = TypeVar("Value")

FOREVER = float("inf")
LAST_SECONDS = 0.5  # for an answer to what is asked when the time is over: most nodes need less
POLL_SECONDS = 0.05
_end: ContextVar[float] = ContextVar("end", default=FOREVER)  # by the monotonic clock


def deadline(timeout_s: float) -> AbstractContextManager[None]:
    """Let nothing that is asked here be waited for much longer than ``timeout_s``. An earlier deadline stays."""
    return own_deadline(min(timeout_s, _end.get() - time.monotonic()))


@contextmanager
def own_deadline(timeout_s: float = FOREVER) -> Iterator[None]:
    """Take no notice of an earlier deadline, in order to undo what was begun. This can also decorate a function."""
    token = _end.set(time.monotonic() + timeout_s)
    try:
        yield
    finally:
        _end.reset(token)


def sets_deadline(method: Callable[Arguments, Value]) -> Callable[Arguments, Value]:
    """Make the argument ``timeout_s`` of a method hold for everything in it."""
    signature = inspect.signature(method)

    @functools.wraps(method)
    def limited(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        given = signature.bind(*args, **kwargs)
        given.apply_defaults()
        with deadline(given.arguments["timeout_s"]):
            return method(*args, **kwargs)

    return limited


def expired() -> bool:
    return time.monotonic() > _end.get()


def seconds_left(at_most: float = FOREVER) -> float:
    """Return for how long an answer can be waited for."""
    return min(at_most, max(LAST_SECONDS, _end.get() - time.monotonic()))


def poll(timeout_s: float = FOREVER, pause: float | None = None) -> Iterator[None]:
    """Repeat a loop, with pauses, for ``timeout_s`` or until the deadline. The caller leaves it when it is content.

    The loop runs at least once, and once more when the time is over.
    """
    end = time.monotonic() + timeout_s
    while True:
        yield
        if time.monotonic() > end or expired():
            return
        time.sleep(POLL_SECONDS if pause is None else pause)
