"""Decides whether a sandbox's workflows are idle, so that its clock may jump.

Each execution is compared with the coordinator's record of its run. Any difference is an event in transit between
threads, however long the threads take to deliver it.
"""

from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.runs import MAIL, Run
from rayraft.machine.coordination.workflows import Workflows
from rayraft.workflows.engine.execution import RunExecution
from rayraft.workflows.engine.history import FLAG_RECEIVED_MESSAGE
from rayraft.workflows.engine.recording import WAIT

# A run or its ticket, and a number that changes when the run makes progress.
BusyRun = tuple[str, float]


def busy_runs(coord: Coordinator, flows: Workflows, runs: list[RunExecution], now: float) -> set[BusyRun]:
    """Return the runs that do not wait for a future time, the test or another run. The node must be paused."""
    not_started = [*flows.line, *(flows.taken[ticket] for ticket in flows.taken.keys() - {run.ticket for run in runs})]
    busy: set[BusyRun] = {(run.ticket, run.history.version) for run in runs if not _is_idle(coord, flows, run, now)}
    return busy | {(name, flows.runs[name].since) for name in not_started}


def timer_deadlines(run: RunExecution) -> list[float]:
    pauses = [pause.until for pause in [*run.suspender.waits.values()] if pause.until is not None]
    return [*pauses, *run.suspender.timer_deadlines.values(), *run.steps.retry_times.values()]


def _is_idle(coord: Coordinator, flows: Workflows, run: RunExecution, now: float) -> bool:
    if run.ticket not in flows.taken or run.steps.running or run.stop_exception or not run.history.is_settled:
        return False
    record, operations = flows.runs[run.name], {**run.recorder.operations}
    if record.cancel != run.cancellation.reason or _has_undelivered_message(record, run):
        return False
    if any(key not in record.requests for wait in [*run.suspender.waits.values()] for key in wait.requests):
        return False
    if min(timer_deadlines(run), default=now + 1) <= now:
        return False
    waits = {*run.suspender.waits}
    if {*run.steps.retry_times} - waits:
        return True
    if any(operation.kind != WAIT and key not in waits for key, operation in operations.items()):
        return bool(run.steps.retry_times)  # during a backoff, the other steps may be waiting for the retried step
    awaited = {key: name for key, name in [*run.children.awaited.items()] if key not in run.history.entries}
    if not all(_is_in_progress(flows, name) for key, name in awaited.items() if key in operations):
        return False
    in_executors = [branch for loop in [*run.branches.event_loops.values()] for branch in [*loop.jobs]]
    if {run.branches.idle_at_version, *(branch.idle_at_version for branch in in_executors)} == {run.history.version}:
        return bool(timer_deadlines(run) or run.suspender.waits or awaited)
    children = {name for name in {*awaited.values(), *record.children} if _blocks_parent(flows, name)}
    if record.cancel and all(flows.runs[name].is_cleaning_up for name in children):
        return bool(children and flows.cancelled_children(run.name, coord))  # it stops waiting for blocked cleanups
    return bool(children)


def _has_undelivered_message(record: Run, run: RunExecution) -> bool:
    if not any(pause.awaits_message for pause in [*run.suspender.waits.values()]):
        return False
    received = {entry.data for entry in [*run.history.entries.values()] if entry.flags & FLAG_RECEIVED_MESSAGE}
    is_in_transit = any(key.startswith(MAIL) and key.encode() not in received for key in record.steps)
    return is_in_transit or bool(record.mail) or run.inbox.holds_unread


def _is_in_progress(flows: Workflows, name: str) -> bool:
    """Return whether a run is executing or suspended. Otherwise its parent is about to execute it or get its result."""
    return name in flows.resting or (name in flows.runs and bool(flows.runs[name].ticket))


def _blocks_parent(flows: Workflows, name: str) -> bool:
    """Return whether a child occupies its parent's thread, which executes it or waits for its cleanup."""
    return _is_in_progress(flows, name) and (not flows.runs[name].kept or flows.runs[name].is_cleaning_up)
