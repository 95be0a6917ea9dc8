"""Applies a workflow's commands to its own coordinator exactly once, even if it crashes before recording them."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from rayraft.client.handle import Handle, Method, is_same_group, supports
from rayraft.client.interception import ObjectCall
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.machine.coordination.runs import DEDUPLICATED_COMMANDS
from rayraft.workflows.values.call_identity import call_hash

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot

log = logging.getLogger("rayraft")


def deduplicated(claim: HistorySlot, call: ObjectCall, steps: WaitGenerator[Any]) -> WaitGenerator[Any]:
    """Run a primitive's method, which sends at most one of the `DEDUPLICATED_COMMANDS`."""
    try:
        awaited = next(steps)
        while True:
            try:
                value = yield from _wait_for(claim, call, awaited)
            except BaseException as error:
                awaited = steps.throw(error)
            else:
                awaited = steps.send(value)
    except StopIteration as end:
        return end.value


def _wait_for(claim: HistorySlot, call: ObjectCall, awaited: Any) -> WaitGenerator[Any]:
    run, method = claim.branch.run, awaited._method if isinstance(awaited, LazyCall) else None
    if not isinstance(method, Method) or (name := method._name) not in DEDUPLICATED_COMMANDS:
        return (yield awaited)
    if not is_same_group(handle := Handle(*method._settings), run.coordinator):
        return (yield awaited)
    command = (handle if supports(handle, "call_from_run") else run.coordinator).call_from_run
    args = claim.key, call_hash(call.name, (), {}).hash + claim.hash, name, *awaited._args
    if not call.may_wait:
        response = yield from run.recorder.send(command, *args)
    elif not (response := (yield LazyCall(command, run.ticket, *args))):  # a queued request must not be sent twice
        run.lose()
    if not response:
        raise run.stop_execution()
    if len(response) > 1:
        warn_of_changed_arguments(claim, call.name)
    return response[0]


def warn_of_changed_arguments(claim: HistorySlot, original: str) -> None:
    log.warning(
        f"the replay of the run {claim.branch.run.name!r} does not send {claim.call}: it already called {original} "
        "at that position with different arguments, and reuses that outcome. Compute random values and times in a "
        "step, sort sets, and guard changes to the code with rayraft.patched()"
    )
