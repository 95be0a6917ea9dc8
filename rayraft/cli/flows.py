"""Commands for runs of functions: `flows list`, `flows steps`, `flows retry`, `flows cancel` and `flows send`."""

from __future__ import annotations

import time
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
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.ray.connecting import connect
from rayraft.ray.operate.events import Happened
from rayraft.ray.session import ray_session

flows = subcommands(
    "flows",
    COORDINATE,
    "Look at functions that survive (rayraft.Flow), go on with those that have failed, or cancel them.",
)
COLUMNS = ("run", "state", "for", "steps done", "now at", "worker or error")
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
            found = handle.runs() if "runs" in handle._group.queries else {}
    except RayraftError:
        return []
    failed = [RunRow.of(run, facts) for run, facts in found.items() if facts["state"] == "failed"]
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
    if handle.run(run) is None:
        raise BadConfiguration(f"there is no run {run!r}: `rayraft flows list {handle.name}` shows all")
    return Flow(handle, run)


@command(None, group=flows, name="list")
def list_runs(
    name: Group,
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="Only runs whose names begin with this.")] = "",
    address: Address = None,
    as_json: AsJson = False,
) -> None:
    """List the newest runs: how each is, since when, at which step, and where somebody works on it.

    A run that is left goes on when a program asks for its result.
    """
    with ray_session(address, local=False):
        found: dict[str, dict[str, Any]] = _connect(name).runs(prefix)
    if as_json:
        print_json(found)
    elif not found:
        typer.echo(f"{name} has no runs" + (f" that begin with {prefix}" if prefix else ""))
    else:
        print_table(COLUMNS, [RunRow.of(run, facts).cells() for run, facts in found.items()])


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
    """Let a run go on that has failed or was cancelled.

    What was done stays done, but for the step that has failed.
    """
    with ray_session(address, local=False):
        handle = _connect(name)
        if not _known(handle, run).retry(step):
            raise BadConfiguration(f"{run} has not failed and was not cancelled")
        goes_by_itself = handle.runs(run, exact=True)[run]["kept"]
    typer.echo(f"{run} goes on" if goes_by_itself else f"{run} goes on when a program asks for its result")


@command(None, group=flows)
def cancel(
    name: Group,
    runs: Annotated[list[str], typer.Argument(metavar="RUN", help="Which ones.")],
    address: Address = None,
) -> None:
    """Have nobody go on with runs. Who works on one stops at its next step."""
    with ray_session(address, local=False):
        handle = _connect(name)
        over = [run for run in runs if not _known(handle, run).cancel()]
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
