"""Applies a workflow's commands to its own coordinator exactly once, even if it crashes before recording them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rayraft.client.handle import Handle, Method, is_same_group, supports
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.machine.coordination.runs import DEDUPLICATED_COMMANDS

if TYPE_CHECKING:
    from rayraft.coordination.replay.execution import HistorySlot


def deduplicated(claim: HistorySlot, steps: WaitGenerator[Any], *, may_wait: bool) -> WaitGenerator[Any]:
    """Run a primitive's method, which sends at most one of the `DEDUPLICATED_COMMANDS`."""
    try:
        awaited = next(steps)
        while True:
            try:
                value = yield from _wait_for(claim, awaited, may_wait)
            except BaseException as error:
                awaited = steps.throw(error)
            else:
                awaited = steps.send(value)
    except StopIteration as end:
        return end.value


def _wait_for(claim: HistorySlot, awaited: Any, may_wait: bool) -> WaitGenerator[Any]:
    run, method = claim.branch.run, awaited._method if isinstance(awaited, LazyCall) else None
    if not isinstance(method, Method) or (name := method._name) not in DEDUPLICATED_COMMANDS:
        return (yield awaited)
    if not is_same_group(handle := Handle(*method._settings), run.coordinator):
        return (yield awaited)
    command = (handle if supports(handle, "call_from_run") else run.coordinator).call_from_run
    args = claim.key, claim.hash, name, *awaited._args
    if not may_wait:
        response = yield from run.recorder.send(command, *args)
    elif not (response := (yield LazyCall(command, run.ticket, *args))):  # a queued request must not be sent twice
        run.lose()
    if not response:
        raise run.stop_execution()
    return response[0]
