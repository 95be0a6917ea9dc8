"""`rayraft flows`: inspect and control workflow runs."""

import shlex
import time
from collections import Counter
from typing import Annotated, Any

import typer

from rayraft.cli.common import (
    HELP_PANEL_COORDINATION,
    JsonFlag,
    argument,
    command,
    echo,
    flag,
    format_time,
    option,
    print_json,
    print_table,
    subcommands,
    warn,
)
from rayraft.cli.connection import Target, connected_coordinator
from rayraft.cli.run_report import RunReport, RunRow, Wait, run_status, run_warning
from rayraft.client.handle import Handle
from rayraft.errors import BadConfiguration
from rayraft.machine.coordination.runs import DONE, FAILED
from rayraft.machine.paused_runs import describe_pause
from rayraft.util.text import printable
from rayraft.workflows.flow import Flow
from rayraft.workflows.flows import FINISHED_STATES, STATES, Flows

flows_app = subcommands(
    "flows",
    HELP_PANEL_COORDINATION,
    "List, retry, cancel and delete workflow runs (rayraft.Flow).",
)
RUN_TABLE_COLUMNS = ("run", "state", "time in state", "steps done", "current step", "waits for", "worker or error")
DEFAULT_LIST_LIMIT = 1000  # default number of runs shown by `flows list`
RunPrefixArgument = Annotated[str, argument("PREFIX", "Only list runs whose names have this prefix.")]
RunNameArgument = Annotated[str, argument("RUN", "Name of the run, as shown by `rayraft flows list`.")]


def _require_existing_run(handle: Handle, run: str) -> Flow:
    if run_status(handle, run) is None:
        raise BadConfiguration(f"there is no run {run!r}: see `rayraft flows list {handle.name}`")
    return Flow(handle, run)


def recent_runs(handle: Handle, prefix: str, limit: int) -> dict[str, dict[str, Any]]:
    """Return the newest workflow runs, up to ``limit``. Failed runs are included in preference to others."""
    newest = {run: describe_pause(status) for run, status in handle.runs(prefix, limit).items()}
    if len(newest) < limit:
        return newest
    failed = dict(Flows(handle).list(prefix, state=FAILED, limit=limit // 2))
    others = [run for run in newest.items() if run[0] not in failed]
    return failed | dict(others[max(0, len(others) + len(failed) - limit) :])


def describe_omitted_runs(counts: dict[str, int], shown: dict[str, dict[str, Any]]) -> str:
    """Describe how many runs in each state a listing omits. Return an empty string if it is complete."""
    rest = Counter(counts) - Counter(facts["state"] for facts in shown.values())
    parts = ", ".join(f"{count:,} {state}" for state, count in rest.items())
    return f"{rest.total():,} more runs are not shown ({parts})" if rest else ""


@command(None, group=flows_app, name="list")
def list_runs(
    target: Target,
    prefix: RunPrefixArgument = "",
    state: Annotated[
        list[str] | None, option("STATE", f"Only list runs in this state: {', '.join(STATES)}. Repeatable.")
    ] = None,
    after: Annotated[str | None, option("RUN", "For paging: only list names that sort after RUN.")] = None,
    limit: Annotated[int, option("N", "Maximum number of runs to list; 0 lists all.", min=0)] = DEFAULT_LIST_LIMIT,
    as_json: JsonFlag = False,
) -> None:
    """List runs with their state, current step, waits, and worker or error.

    By default, lists the newest runs plus failed ones. With --state or --after, runs are sorted by name for paging. A
    note on standard error reports any omitted runs.

    A resting run waits without a process, for example for a timer or a message. A left run has lost the program that
    was executing it, and resumes when a client requests its result.
    """
    with connected_coordinator(target) as handle:
        runs = Flows(handle)
        if state or after is not None or not limit:
            listing = dict(runs.list(prefix, state=state, after=after or "", limit=limit + 1 if limit else None))
            has_more = bool(limit) and len(listing) > limit and listing.popitem()
            note = f"there are more runs: add --after {printable(shlex.quote([*listing][-1]))}" if has_more else ""
        else:
            listing = recent_runs(handle, prefix, limit)
            note = describe_omitted_runs(runs.counts(prefix), listing) if len(listing) == limit else ""
            note = note and f"{note}: use --limit 0, --state or a prefix"
    if as_json:
        print_json(listing)
    elif not listing:
        filters = (f" that start with {prefix}" if prefix else "") + (" that match" if state or after else "")
        echo(f"{handle.name} has no runs{filters.replace(' that match', ' and match') if prefix else filters}")
    else:
        print_table(RUN_TABLE_COLUMNS, [RunRow.from_summary(run, facts).cells() for run, facts in listing.items()])
    for run, status in listing.items():
        _warn_about_run(run, status)
    if note:
        echo(note, err=True)


def _warn_about_run(run: str, status: dict[str, Any]) -> None:
    if warning := run_warning(status):
        warn(f"{printable(run)}: {warning}")


@command(None, group=flows_app)
def steps(
    target: Target,
    run: RunNameArgument,
    as_json: JsonFlag = False,
    in_flight: Annotated[
        bool, flag("--in-flight", help="With --json, also list the steps that are running or backing off.")
    ] = False,
) -> None:
    """List a run's steps with their results, errors and attempts, and show what the run waits for.

    Pass a step's number to `rayraft flows retry --step`. A run's history is discarded once the run succeeds.
    """
    with connected_coordinator(target) as handle:
        report = RunReport(handle, run)
        rows = [*report.all_completed_steps()]
    if as_json:
        print_json(rows + report.steps_in_flight() if in_flight else rows)
    elif report.status["state"] == DONE:
        echo(f"{printable(run)} has succeeded, so its history was discarded")
    else:
        lines = [*map(_format_step, rows + report.steps_in_flight())] or [f"{run} has no completed steps"]
        echo("\n".join(map(printable, [*lines, "", *_format_status(run, report)])))
    _warn_about_run(run, report.status)


def _format_step(row: dict[str, Any]) -> str:
    attempt = f"attempt {row['attempt']}" if (row["attempt"] or 1) > 1 or row["next_retry"] else ""
    if row["number"] is not None:
        outcome = f"returned {row['result']}" if row["well"] else f"raised {row['error']}"
        parts = [f"{row['number']:>5}", format_time(row["at"]), row["step"], outcome, attempt]
    else:
        retry = row["next_retry"] and f"next retry at {format_time(row['next_retry'])}"
        error = row["error"] and f"last error: {row['error']}"
        parts = [f"{'-':>5}", f"{'backing off' if retry else 'running':19}", row["step"], attempt, retry, error]
    return "  ".join(filter(None, parts))


def _format_status(run: str, report: RunReport) -> list[str]:
    row, status = RunRow.from_summary(run, report.status), report.status
    waits = [*(Wait(f"the step {call}") for call in status["doing"]), *row.waits]
    lines = [f"state: {row.state}, for {row.time_in_state}", *(f"waits for: {wait}" for wait in waits)]
    if "paused" in status:
        lines.append(f"paused: {status['paused']}")
    elif status["process"]:
        lines.append(f"worker: {status['process']}")
    return lines + (report.traceback.split("\n") if status["error"] else [])


@command(None, group=flows_app)
def retry(
    target: Target,
    run: RunNameArgument,
    step: Annotated[
        int | None, option("NUMBER", "Rerun this step and all later ones; see `rayraft flows steps`.", min=1)
    ] = None,
    discard_messages: Annotated[
        bool, flag("--discard-messages", help="With --step, do not deliver the messages of those steps again.")
    ] = False,
) -> None:
    """Resume a failed, cancelled or paused run.

    Failed steps are rerun. Completed steps are not.
    """
    with connected_coordinator(target) as handle:
        if not _require_existing_run(handle, run).retry(step, discard_messages=discard_messages):
            raise BadConfiguration(f"{run} is neither failed nor cancelled: nothing was changed")
        resumes_automatically = handle.runs(run, exact=True)[run]["kept"]
    echo(f"{run} resumed" if resumes_automatically else f"{run} will resume when a client requests its result")


@command(None, group=flows_app)
def resume(
    target: Target,
    prefix: Annotated[str, argument("PREFIX", 'Resume runs whose names have this prefix; "" matches all.')],
) -> None:
    """Resume paused runs and schedules.

    A group's copy pauses those that it inherits. They repeat whatever the original has done since.
    Those whose runtime environment is lost move to the environment of this command.
    """
    with connected_coordinator(target) as handle:
        count = Flows(handle).resume(prefix)
    echo(f"{count:,} resumed")


@command(None, group=flows_app)
def cancel(
    target: Target,
    runs: Annotated[list[str], argument("RUN", "Names of the runs to cancel.")],
    terminate: Annotated[bool, typer.Option("--terminate", help="Skip or interrupt the runs' cleanup.")] = False,
) -> None:
    """Cancel runs and their children.

    Each run gets a CancelledError at its next step or wait, and can then clean up.
    """
    with connected_coordinator(target) as handle:
        known = [_require_existing_run(handle, run) for run in runs]
        finished = [run.name for run in known if not (run.terminate() if terminate else run.cancel())]
    echo(f"{len(runs) - len(finished)} cancelled")
    if finished:
        raise BadConfiguration(f"{', '.join(finished)}: already finished")


@command(None, group=flows_app)
def send(
    target: Target, run: RunNameArgument, message: Annotated[str, argument("MESSAGE", "The message, sent as a string.")]
) -> None:
    """Send a message to a run.

    The workflow function receives the message from `rayraft.receive`.
    """
    with connected_coordinator(target) as handle:
        _require_existing_run(handle, run).send(message)


@command(None, group=flows_app)
def forget(
    target: Target,
    prefix: Annotated[str, argument("PREFIX", 'Delete runs whose names have this prefix; "" matches all.')],
    state: Annotated[
        list[str] | None, option("STATE", f"{', '.join(FINISHED_STATES)}. Repeatable. Default: done.")
    ] = None,
    older_than: Annotated[float, option("DAYS", "Only delete runs that finished at least DAYS days ago.", min=0)] = 0.0,
    discard_messages: Annotated[
        bool, flag("--discard-messages", help="Do not keep the runs' messages for later runs with the same names.")
    ] = False,
) -> None:
    """Delete finished runs and their results.

    Starting a run with a deleted name executes it again.
    """
    with connected_coordinator(target) as handle:
        runs, age = Flows(handle), older_than * 86400
        before = time.time() - age
        count = runs.forget(prefix, state=state or DONE, older_than=age, discard_messages=discard_messages)
        left = runs.list(prefix, state=state or DONE)
        kept = [run for run, status in left if status["since"] <= before and not status["cleaning_up"]]
    echo(
        f"{count:,} deleted"
        + ("" if count or state or kept else ": without --state, only runs in the state 'done' are deleted")
    )
    if kept:
        names = ", ".join(map(printable, kept[:3])) + ", ..." * (len(kept) > 3)
        echo(f"{len(kept):,} kept for a parent that may still need the result ({names}): delete the parent first")
