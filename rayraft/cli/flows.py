"""`rayraft flows`: inspect and control workflow runs."""

from __future__ import annotations

import shlex
import time
from collections import Counter
from typing import Annotated, Any, NamedTuple

import typer

from rayraft.cli.common import (
    COORDINATE,
    Address,
    AsJson,
    Group,
    command,
    format_time,
    print_json,
    print_table,
    subcommands,
)
from rayraft.client.handle import Handle
from rayraft.console import format_duration
from rayraft.coordination.flow import Flow
from rayraft.coordination.flows import FINISHED, STATES, Flows
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.machine.coordination.runs import DONE, FAILED, INTERNAL, TIMED_OUT
from rayraft.ray.connecting import connect
from rayraft.ray.operate.events import Happened
from rayraft.ray.session import ray_session

flows = subcommands(
    "flows",
    COORDINATE,
    "List, retry, cancel and delete workflow runs (rayraft.Flow).",
)
COLUMNS = ("run", "state", "for", "steps done", "now at", "worker or error")
LIMIT = 1000  # runs that `flows list` shows by default
Prefix = Annotated[str, typer.Argument(metavar="PREFIX", help="Only runs whose names start with this.")]
CONNECT_SECONDS = 5.0  # for the events of a group that may not serve
Run = Annotated[str, typer.Argument(metavar="RUN", help="Name of the run, as `rayraft flows list` shows it.")]


class RunRow(NamedTuple):
    """A run in words, for a table, an event or the page of `ui`."""

    run: str
    state: str
    since: float
    until: float | None
    steps: int
    at: str  # the steps under way, or else the last one that was done
    who: str  # the last line of the error, or else the process that works on it

    @classmethod
    def of(cls, run: str, facts: dict[str, Any]) -> RunRow:
        state = facts["state"]
        if state == "resting" and facts["until"] is None and not facts["error"]:
            state = "waits for a message"
        if state == "cancelled" and facts.get("cleaning_up"):
            state = "cancelling"
        elif state == "cancelled" and facts.get("cancelled_by") == TIMED_OUT:
            state = "timed out"
        if facts["doing"]:
            at = ", ".join(facts["doing"])
        elif facts.get("failed_at"):
            at = f"at {facts['failed_at']}"
        else:
            at = f"after {facts['last']}" if facts["last"] and state != "done" else ""
        who = facts["error"].strip().rpartition("\n")[2] or (facts["process"] if state == "working" else "")
        if facts.get("environment_replaced"):
            who = f"{who} (not in its original runtime environment)".lstrip()
        return cls(run, state, facts["since"], facts["until"], facts["steps"], at, who)

    def cells(self) -> tuple[object, ...]:
        state = self.state if self.until is None else f"rests until {format_time(self.until)}"
        lasts = format_duration(max(0.0, time.time() - self.since))
        return self.run, state, lasts, "all" if self.state == "done" else self.steps, self.at, self.who


def events_of_runs(name: str) -> list[Happened]:
    """Return which runs of a group have failed, and why; none if it has no runs or does not serve."""
    try:
        with connect(name, timeout_s=CONNECT_SECONDS) as handle:
            found = dict(Flows(handle).list(state=FAILED)) if "runs" in handle._group.queries else {}
    except RayraftError:
        return []
    failed = [RunRow.of(run, facts) for run, facts in found.items()]
    return [
        Happened(row.since, [], f"the run {row.run} has failed {row.at}".strip() + f": {row.who}", True)
        for row in failed
    ]


def _connect(name: str) -> Handle:
    handle = connect(name)
    if "runs" not in handle._group.queries:
        raise BadConfiguration(
            f"{name!r} has no runs: its object is no rayraft.Coordinator, or one of an earlier version, which `rayraft "
            f"upgrade {name} rayraft:Coordinator` replaces"
        )
    return handle


def _known(handle: Handle, run: str) -> Flow:
    if not handle.runs(run, exact=True):
        raise BadConfiguration(f"there is no run {run!r}: `rayraft flows list {handle.name}` shows all")
    return Flow(handle, run)


def overview(handle: Handle, prefix: str, limit: int) -> dict[str, dict[str, Any]]:
    """Return the newest runs. If there are more than ``limit``, failed ones take the place of older ones."""
    newest: dict[str, dict[str, Any]] = handle.runs(prefix, limit)
    if len(newest) < limit:
        return newest
    failed = dict(Flows(handle).list(prefix, state=FAILED, limit=limit // 2))
    others = [run for run in newest.items() if run[0] not in failed]
    return failed | dict(others[max(0, len(others) + len(failed) - limit) :])


def omitted(counts: dict[str, int], shown: dict[str, dict[str, Any]]) -> str:
    """Say how many runs in which states a list leaves out; empty if it is complete."""
    rest = Counter(counts) - Counter(facts["state"] for facts in shown.values())
    parts = ", ".join(f"{count:,} {state}" for state, count in rest.items())
    return f"{rest.total():,} more runs are not shown ({parts})" if rest else ""


@command(None, group=flows, name="list")
def list_runs(
    name: Group,
    prefix: Prefix = "",
    state: Annotated[
        list[str] | None,
        typer.Option(metavar="STATE", help=f"Only runs in this state: {', '.join(STATES)}. Repeatable."),
    ] = None,
    after: Annotated[str | None, typer.Option(metavar="RUN", help="The next page: names that sort after this.")] = None,
    limit: Annotated[int, typer.Option(metavar="N", min=0, help="At most so many runs; 0 shows all.")] = LIMIT,
    address: Address = None,
    as_json: AsJson = False,
) -> None:
    """List runs with their state, their current step, and their worker or error.

    By default these are the newest runs, and failed ones. With --state or --after they are sorted by name, for paging.
    A note on standard error says what a list leaves out. A run that is left resumes when a program asks for its result.
    """
    with ray_session(address, local=False):
        runs = Flows(handle := _connect(name))
        if state or after is not None or not limit:
            found = dict(runs.list(prefix, state=state, after=after or "", limit=limit + 1 if limit else None))
            has_more = bool(limit) and len(found) > limit and found.popitem()
            note = f"there are more runs: add --after {shlex.quote([*found][-1])}" if has_more else ""
        else:
            found = overview(handle, prefix, limit)
            note = omitted(runs.counts(prefix), found) if len(found) == limit else ""
            note = note and f"{note}: use --limit 0, --state or a prefix"
    if as_json:
        print_json(found)
    elif not found:
        filters = (f" that begin with {prefix}" if prefix else "") + (" that match" if state or after else "")
        typer.echo(f"{name} has no runs{filters.replace(' that match', ' and match') if prefix else filters}")
    else:
        print_table(COLUMNS, [RunRow.of(run, facts).cells() for run, facts in found.items()])
    if note:
        typer.echo(note, err=True)


@command(None, group=flows)
def steps(name: Group, run: Run, address: Address = None, as_json: AsJson = False) -> None:
    """List what a run has done: each step with its arguments and when it ended.

    The numbers are those for `rayraft flows retry --step`. What a run has done is forgotten when it has ended well.
    """
    with ray_session(address, local=False):
        handle = _connect(name)
        _known(handle, run)
        ahead = handle.runs(run, exact=True)[run]["ahead"]  # of the group's clock is the time of day
        found: list[Any] = []
        while more := handle.run(run, len(found))[-1]:
            found += more
    found = [entry for entry in found if not entry[0].startswith(INTERNAL)]
    rows = [
        {"number": number, "step": call, "well": well, "at": at + ahead}
        for number, (_, (call, _, well, _, at)) in enumerate(found, 1)
    ]
    if as_json:
        print_json(rows)
        return
    for each in rows:
        at = format_time(each["at"])
        typer.echo(f"{each['number']:>5}  {at}  {each['step']}" + ("" if each["well"] else "  has raised an exception"))
    if not rows:
        typer.echo(f"{run} has no steps that are done")


@command(None, group=flows)
def retry(
    name: Group,
    run: Run,
    step: Annotated[
        int | None,
        typer.Option(metavar="NUMBER", min=1, help="Do this step and all after it again; see `rayraft flows steps`."),
    ] = None,
    address: Address = None,
) -> None:
    """Resume a run that has failed or was cancelled.

    The failed steps are repeated, and no completed one.
    """
    with ray_session(address, local=False):
        handle = _connect(name)
        if not _known(handle, run).retry(step):
            raise BadConfiguration(f"{run} has not failed and was not cancelled: nothing was changed")
        goes_by_itself = handle.runs(run, exact=True)[run]["kept"]
    typer.echo(f"{run} goes on" if goes_by_itself else f"{run} goes on when a program asks for its result")


@command(None, group=flows)
def cancel(
    name: Group,
    runs: Annotated[list[str], typer.Argument(metavar="RUN", help="Which ones.")],
    terminate: Annotated[bool, typer.Option("--terminate", help="Skip their cleanup, or end it.")] = False,
    address: Address = None,
) -> None:
    """Cancel runs and their children. Each gets CancelledError at its next step or wait, and may clean up."""
    with ray_session(address, local=False):
        handle = _connect(name)
        known = [_known(handle, run) for run in runs]
        over = [run.name for run in known if not (run.terminate() if terminate else run.cancel())]
    typer.echo(f"{len(runs) - len(over)} cancelled")
    if over:
        raise BadConfiguration(f"{', '.join(over)}: over already")


@command(None, group=flows)
def send(
    name: Group,
    run: Run,
    message: Annotated[str, typer.Argument(metavar="MESSAGE", help="A text.")],
    address: Address = None,
) -> None:
    """Send a run a message, which its function gets from `rayraft.receive`."""
    with ray_session(address, local=False):
        _known(_connect(name), run).send(message)


@command(None, group=flows)
def forget(
    name: Group,
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help='Runs whose names start with this; "" for all.')],
    state: Annotated[
        list[str] | None, typer.Option(metavar="STATE", help=f"{', '.join(FINISHED)}. Repeatable. Default: done.")
    ] = None,
    older_than: Annotated[
        float, typer.Option(metavar="DAYS", min=0, help="Only runs that finished at least so many days ago.")
    ] = 0.0,
    address: Address = None,
) -> None:
    """Delete finished runs with their results. Starting one of their names again executes it again."""
    with ray_session(address, local=False):
        count = Flows(_connect(name)).forget(prefix, state=state or DONE, older_than=older_than * 86400)
    typer.echo(f"{count:,} deleted" + ("" if count or state else ": without --state, only runs that are done count"))
