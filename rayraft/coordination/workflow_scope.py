"""What code inside a workflow run sees of it: its step, the exceptions that unwind it, and the run's holdings.

Locks and queues reach the workflow engine only through `RunRecorder`, because the engine is built on them.
"""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from rayraft.client.interception import current_interceptor
from rayraft.client.waiting import WaitGenerator
from rayraft.coordination.held import Holding, HoldingRequest

HoldingT = TypeVar("HoldingT", bound=Holding)


class StopExecution(BaseException):
    """Unwinds a workflow function past any ``except Exception``. ``then`` runs after the unwinding."""

    def __init__(self, then: WaitGenerator[None] | None) -> None:
        super().__init__()
        self.after_unwind = then


def raising(error: BaseException) -> WaitGenerator[None]:
    """Return a ``then`` for `StopExecution` that raises ``error``."""
    yield from ()
    raise error


class RunCancelled(asyncio.CancelledError):
    """Raised in a workflow function when its run is cancelled or times out."""


class ThisStep(NamedTuple):
    """Information about the running step. See `rayraft.this_step`."""

    run: str  # the name of the run, or empty outside a run
    call: str  # the call, formatted for display
    attempt: int  # greater than 1 if the step may have started before
    fence: str  # for ``handle.options(fence=...)``


class RunRecorder(Protocol):
    """What locks and queues ask of the workflow that calls them."""

    @property
    def rules(self) -> Any:
        """The run's `HistoryRules`."""
        ...

    def acquire(
        self, request: HoldingRequest, make: Callable[[str, Any], HoldingT | None]
    ) -> WaitGenerator[HoldingT | None]:
        """Acquire a lock or job for the run. Return ``make(ticket, response)``, or None if nothing is granted."""
        ...

    def withdraw(self, place: str) -> None:
        """End the run's waits for a primitive, and release its holdings there."""
        ...

    def is_next_step_recorded(self) -> bool:
        """Return whether the workflow is about to replay a step."""
        ...


def current_recorder() -> RunRecorder | None:
    """Return the recorder of the calling workflow, or None unless its calls to primitives are recorded."""
    return cast("RunRecorder | None", current_interceptor())


def is_next_step_recorded() -> bool:
    """Return whether the caller is a workflow with recorded calls that is about to replay a step."""
    recorder = current_recorder()
    return recorder is not None and recorder.is_next_step_recorded()
