"""What a run can wait for without a process that waits: a time, and a message."""

from __future__ import annotations

import asyncio
import functools
import time
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from rayraft.client.waiting import Both, Either, Steps
from rayraft.coordination.journal import FREE_SLOT, Branch, Stop, TakenRun
from rayraft.coordination.mailbox import request
from rayraft.coordination.outcomes import pack_error
from rayraft.coordination.steps import scope_of
from rayraft.errors import BadCall, CommandTimeout, LockLost
from rayraft.machine.arguments import pickled
from rayraft.machine.coordination.runs import RUNS

PATIENCE = 1.0  # seconds for which a worker of Ray's waits before it puts a run down, and more if much was done:
STEPS_A_SECOND = 100  # all steps are called again when it goes on
POLL_SECONDS = 60.0  # between two looks at the clock, which may be set meanwhile


class _Function(Both[..., Any]):
    """A function for threads, whose ``remote`` is for coroutines."""

    def __init__(self, steps: Callable[..., Steps[Any]]) -> None:
        super().__init__(steps, steps.__name__)
        functools.update_wrapper(self, steps)

    def __reduce__(self) -> str:
        return self._name


def _patience(run: TakenRun) -> float:
    """Return for how long to wait in place before the run may be put down."""
    return PATIENCE + len(run.done) / STEPS_A_SECOND if run.is_kept else POLL_SECONDS


def _only_waits(run: TakenRun) -> bool:
    """Return whether the run can be put down: no program waits in it, and nothing else goes on in it."""
    in_threads = any(thread.is_alive() for thread in run.threads - {run.thread})
    in_tasks = running_loop() is not None and len(asyncio.all_tasks()) > 1
    return run.is_kept and not (run.open or in_threads or in_tasks)


def seconds_until(when: float | timedelta | datetime) -> float:
    """Return in how many seconds a time is over, or a moment has come."""
    if isinstance(when, datetime):
        return max(0.0, when.timestamp() - time.time())
    return when.total_seconds() if isinstance(when, timedelta) else when


def _suspend(run: TakenRun, until: float | None, *, listens: bool) -> Stop:
    """Return what to raise so that the run costs nothing until then."""

    def then() -> Steps[None]:
        yield from run.send(run.coordinator.pause_run, until, listens, time.time())

    return run.stopped(then())


def _checked(name: str, span: Any) -> float:
    if not isinstance(span, (int, float)) or not 0 <= span < 9e8:
        raise BadCall(f"rayraft.{name} takes a time from 0 s on, not {span!r}")
    return span


def _until(branch: Branch, name: str, span: float, *shown: float) -> Steps[float]:
    """Return the time of day at which a time is over, as it was found the first time."""
    claim = branch.run.claim(name, shown, {})
    if claim.done is None:
        yield from branch.run.store(claim, True, pickled(until := time.time() + span))
        claim.branch.is_new = True
        return until
    return claim.outcome()  # type: ignore[no-any-return]


@_Function
def sleep(
    seconds: float | timedelta | datetime = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
) -> Steps[None]:
    """Let a run sleep. A worker that Ray keeps does not wait with it: the run costs nothing until it goes on.

    With a `datetime` it sleeps until then. In a coroutine function write ``await rayraft.sleep.remote(days=3)``. As
    long as the run does other things beside it, its worker waits.
    """
    span, minutes, hours, days = (_checked("sleep", each) for each in (seconds_until(seconds), minutes, hours, days))
    span = _checked("sleep", span + 60 * (minutes + 60 * (hours + 24 * days)))
    branch = scope_of("sleep")
    if not isinstance(branch, Branch):
        yield Either(lambda: time.sleep(span), lambda: asyncio.sleep(span))
        return
    run = branch.run
    until = yield from _until(branch, "sleep", span, *(() if isinstance(seconds, datetime) else (span,)))
    while (left := until - time.time()) > 0:
        if left > _patience(run):
            if _only_waits(run):
                raise _suspend(run, until, listens=False)
            FREE_SLOT.get()()
        yield run.rest(min(left, _patience(run)))
        run.check()


@_Function
def receive(timeout: float | None = None) -> Steps[Any]:
    """Return the next message for the run, from `Flow.send`. Raise TimeoutError after ``timeout`` seconds.

    This costs as little as `sleep` does, and is for the function of the run, not for its steps.
    """
    branch = scope_of("receive")
    if not isinstance(branch, Branch):
        raise BadCall("rayraft.receive() is for the function of a rayraft.Flow, outside of its steps")
    run = branch.run
    until = None if timeout is None else (yield from _until(branch, "receive", _checked("receive", timeout), timeout))
    claim = run.claim("receive", (), {})
    patience = _patience(run)
    while claim.done is None:
        limit = patience if until is None else min(patience, max(0.0, until - time.time()))
        about = run.ticket, claim.key, claim.call, claim.mark
        try:
            found = yield from request(run.coordinator, "read_in_run", RUNS, limit, *about, is_final=True)
        except (LockLost, CommandTimeout):  # the answer was missed, and is there when it is asked for again
            continue
        if found:
            claim.branch.is_new = True
            return claim.unpack(found[0])
        if found is False:  # the run is somebody else's, or was cancelled
            run.lose()
        run.check()
        if until is None or time.time() < until:
            if _only_waits(run):
                raise _suspend(run, until, listens=True)
            FREE_SLOT.get()()
            patience = min(2 * patience + PATIENCE, POLL_SECONDS)
            continue
        error = run.raised(TimeoutError(f"no message came within {timeout:g} s"), claim)
        yield from run.store(claim, False, pack_error(error))
        with run.noting(claim):
            raise error
    with run.noting(claim):
        return claim.outcome()
