"""The web UI's queries and actions on workflow runs."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final

from rayraft.cli.run_report import RunReport, RunRow
from rayraft.cli.ui.server import CancelAction, RunsQuery, StepsQuery
from rayraft.cli.ui.shards import MAX_ITEMS_PER_LIST
from rayraft.client.handle import Handle
from rayraft.errors import BadConfiguration
from rayraft.machine.coordination.runs import CANCELLED, DONE
from rayraft.workflows.flow import Flow
from rayraft.workflows.flows import STATES, Flows

STEPS_PER_PAGE: Final = 50
CANCELLABLE_STATES: Final = tuple(state for state in STATES if state not in (DONE, CANCELLED))


def run_row(name: str, status: dict[str, Any]) -> dict[str, Any]:
    return RunRow.from_summary(name, status)._asdict() | {"id": json.dumps(name)}


def _run_name(id: str) -> str:
    with suppress(ValueError):
        if id.startswith('"'):
            return str(json.loads(id))
    raise BadConfiguration(f"the ID of a run must be its name as a JSON string, not {id!r}")


def find_runs(handle: Handle, query: RunsQuery) -> dict[str, Any]:
    states = CANCELLABLE_STATES if query.unfinished else None
    runs = [*Flows(handle).list(query.prefix, state=states, limit=MAX_ITEMS_PER_LIST + 1)]
    return {
        "runs": [run_row(*run) for run in runs[:MAX_ITEMS_PER_LIST]],
        "runs_omitted": "More runs match" if runs[MAX_ITEMS_PER_LIST:] else "",
    }


def run_steps(handle: Handle, query: StepsQuery) -> dict[str, Any]:
    report = RunReport(handle, name := _run_name(query.id))
    completed = report.completed_steps(-STEPS_PER_PAGE if query.start is None else query.start, STEPS_PER_PAGE)
    return run_row(name, report.status) | {
        "completed": completed,
        "in_flight": report.steps_in_flight()[:STEPS_PER_PAGE],
        "step_count": report.step_count,
        "page_size": STEPS_PER_PAGE,
        "doing": report.status["doing"],
        "traceback": report.traceback,
    }


def cancel_run(handle: Handle, action: CancelAction) -> str:
    run = Flow(handle, _run_name(action.id))
    if not (run.terminate() if action.terminate else run.cancel()):
        raise BadConfiguration(f"the run {run.name!r} has already finished, or was deleted")
    return f"{run.name!r} {'terminated' if action.terminate else 'cancelled'}"
