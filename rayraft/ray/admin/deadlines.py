"""A single deadline for all the node calls that an admin operation makes, however deeply nested.

The operation's entry point sets the deadline in a context variable, so it is not passed as an argument. Each wait ends
at the deadline or at its own timeout, whichever comes first.
"""

import functools
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar

from rayraft.util.annotations import signature_of
from rayraft.util.parameters import NOT_NEGATIVE, Duration, to_seconds

FOREVER = float("inf")
MIN_WAIT_SECONDS = 0.5  # minimum wait for a call made after the deadline; most nodes respond sooner
POLL_SECONDS = 0.05
_deadline: ContextVar[float] = ContextVar("end", default=FOREVER)  # on the monotonic clock


class _DefaultTimeout(float):
    """A number of seconds that can be told from an equal one that a caller has passed."""


DEFAULT_SHUTDOWN_TIMEOUT: float = _DefaultTimeout(30.0)


def given_timeout(timeout_s: Duration) -> float | None:
    """Return the validated timeout of a shutdown in seconds, or None if the caller passed none."""
    if timeout_s is DEFAULT_SHUTDOWN_TIMEOUT:
        return None
    check_not_negative(seconds := to_seconds(timeout_s))
    return seconds


def check_not_negative(timeout_s: float) -> None:
    """Reject a negative or NaN timeout. Call this before an operation that must not stop halfway."""
    NOT_NEGATIVE.check("timeout", timeout_s)


def deadline(timeout_s: float) -> AbstractContextManager[None]:
    """Limit all waits in the block to about ``timeout_s`` in total. An earlier enclosing deadline still applies."""
    return independent_deadline(min(timeout_s, _deadline.get() - time.monotonic()))


@contextmanager
def independent_deadline(timeout_s: float = FOREVER) -> Iterator[None]:
    """Set a deadline that ignores any enclosing one, for cleanup and rollback. Also works as a decorator."""
    token = _deadline.set(time.monotonic() + timeout_s)
    try:
        yield
    finally:
        _deadline.reset(token)


@contextmanager
def deadline_extended() -> Iterator[None]:
    """Postpone the current deadline by the time that the block takes."""
    started = time.monotonic()
    yield
    _deadline.set(_deadline.get() + time.monotonic() - started)


def deadline_from_timeout_argument[**Arguments, Value](
    method: Callable[Arguments, Value],
) -> Callable[Arguments, Value]:
    """Decorate a method so that its ``timeout`` argument sets the deadline for the whole call."""
    signature = signature_of(method)

    @functools.wraps(method)
    def limited(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        given = signature.bind(*args, **kwargs)
        given.apply_defaults()
        with deadline(given.arguments["timeout"]):
            return method(*args, **kwargs)

    return limited


def deadline_expired() -> bool:
    return time.monotonic() > _deadline.get()


def seconds_left(at_most: float = FOREVER) -> float:
    """Return how long to wait for a response: the time until the deadline, capped by ``at_most``."""
    return min(at_most, max(MIN_WAIT_SECONDS, _deadline.get() - time.monotonic()))


def poll(timeout_s: float = FOREVER, pause: float | None = None) -> Iterator[None]:
    """Drive a polling loop for ``timeout_s`` or until the deadline, sleeping between iterations.

    The caller breaks out on success. The loop runs at least once, and one last time after the timeout.
    """
    end = time.monotonic() + timeout_s
    while True:
        yield
        if time.monotonic() > end or deadline_expired():
            return
        time.sleep(POLL_SECONDS if pause is None else pause)
