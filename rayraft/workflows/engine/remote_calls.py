"""The result of ``.remote`` on a primitive, a run, a sleep or a receive inside a workflow function."""

import asyncio
from collections.abc import Coroutine, Generator
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.started import RECEIVING_METHODS
from rayraft.client.waiting import WaitGenerator, send_first_call, wait, wait_async
from rayraft.errors import BadCall
from rayraft.workflows.engine.results import RecordedResult
from rayraft.workflows.outcomes import Outcome

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import RunExecution

_WITHDRAWN_AT_END: Final = RECEIVING_METHODS - {"result"}  # which may have to create the run that it waits for


class CallInRun(Coroutine[Any, Any, Any]):
    """A call that takes its place in the history and starts when it is made. Whoever waits for it finishes it.

    1. Of the calls that were never awaited, a run that returns withdraws those that receive, and waits for the rest.
    2. Without `HistoryRules.sends_at_once`, the call starts when it is first waited for, and has that position.
    """

    def __init__(self, run: RunExecution, steps: WaitGenerator[Any], name: str) -> None:
        self._run, self._name = run, name
        self._steps = send_first_call(steps)
        self._has_started = self._is_awaited = False
        self._first_wait: Any = None
        self._outcome: Outcome | None = None
        if not run.history.rules.sends_at_once:
            self._coroutine.__qualname__ = f"{name}.remote"  # type: ignore[attr-defined]  # for "never awaited"
            return
        self._start()
        (run.steps.receiving if name in _WITHDRAWN_AT_END else run.steps.unawaited)[self] = None

    def _start(self) -> None:
        if self._has_started:
            return
        self._has_started = True
        first = self._first_wait = next(self._steps)
        if isinstance(first, RecordedResult):  # a wait that has ended must not keep waking a suspended run
            waits = self._run.suspender.waits
            self._run.history.commit_future(first.key).add_done_callback(lambda _: waits.pop(first.key, None))

    def mark_awaited(self) -> None:
        self._run.steps.unawaited.pop(self, None)
        if isinstance(self._first_wait, RecordedResult):
            self._first_wait.mark_awaited()

    def _remaining_steps(self) -> WaitGenerator[Any]:
        self._start()
        self.mark_awaited()
        self._run.steps.receiving.pop(self, None)
        return self._steps

    def withdraw(self) -> None:
        """Give back whatever the call has received."""
        with suppress(asyncio.CancelledError):
            self._remaining_steps().throw(asyncio.CancelledError())

    # --- waiting in a thread ------------------------------------------------------------------------------------------

    def start_waiting(self) -> None:
        """Announce that the workflow waits for the call without ``await``."""
        if not self._is_awaited:
            self.close()
        self._start()
        self._run.steps.unawaited.pop(self, None)

    def future(self) -> RecordedResult:
        """Return a future that is done when `result` no longer has to wait."""
        if not isinstance(self._first_wait, RecordedResult):
            raise BadCall(
                f"in a workflow function, {self._name}.remote() cannot be waited for with a timeout or with "
                "rayraft.wait_ready. Use asyncio.wait in a coroutine, or rayraft.as_completed for runs"
            )
        return self._first_wait

    def result(self) -> Any:
        """Return the call's result or raise its exception."""
        if self._outcome is None:
            self.start_waiting()
            try:
                self._outcome = Outcome(wait(self._remaining_steps()))
            except BaseException as error:
                self._outcome = Outcome(error=error)
        return self._outcome.get()

    # --- the coroutine protocol ---------------------------------------------------------------------------------------

    async def _wait(self) -> Any:
        self._is_awaited = True
        if self._outcome is None:
            try:
                self._outcome = Outcome(await wait_async(self._remaining_steps()))
            except BaseException as error:
                self._outcome = Outcome(error=error)
        return self._outcome.get()

    @cached_property
    def _coroutine(self) -> Coroutine[Any, Any, Any]:
        return self._wait()

    def __await__(self) -> Generator[Any, None, Any]:
        return (self._coroutine if self._outcome is None else self._wait()).__await__()

    def send(self, value: None) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        if self._has_started and not self._is_awaited:  # its task was cancelled before it began, but the call has begun
            self.send(None)
        return self._coroutine.throw(*error)

    def close(self) -> None:
        if (coroutine := vars(self).pop("_coroutine", None)) is not None:
            coroutine.close()

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("cr_"):  # anyio inspects the coroutine of a task
            raise AttributeError(f"the result of .remote in a workflow function has no attribute {name!r}")
        return getattr(self._coroutine, name)

    def __repr__(self) -> str:
        return f"<rayraft call {self._name}.remote()>"
