"""Commands for runs of functions: `flows list`, `flows steps`, `flows retry`, `flows cancel` and `flows send`."""

from __future__ import annotations

import json
import time
from typing import Annotated, Any

import typer
from rich.markup import escape

from rayraft.cli.common import Address, AsJson, Group, app, command, help_of
from rayraft.cli.coordination import COORDINATE
from rayraft.client.handle import Handle
from rayraft.console import format_duration, make_console, table
from rayraft.coordination.flow import Flow
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.ray.connecting import connect
from rayraft.ray.operate.events import Happened
from rayraft.ray.session import ray_session

flows = typer.Typer(no_args_is_help=True)
app.add_typer(
    flows,
    name="flows",
    help=help_of("Look at functions that survive (rayraft.Flow), go on with those that have failed, or cancel them."),
    rich_help_panel=COORDINATE,
)
LOOK_SECONDS = 5.0  # for the events of a group that may not serve
Run = Annotated[str, typer.Argument(metavar="RUN", help="Name of the run, as `rayraft flows list` shows it.")]


def events_of_runs(name: str) -> list[Happened]:
    """Return which runs of a group have failed, and why; none if it has no runs or does not serve."""
    try:
        with connect(name, timeout_s=LOOK_SECONDS) as handle:
            found = handle.runs() if "runs" in handle._group.queries else {}
    except RayraftError:
        return []
    return [
        Happened(
            state["since"], [], f"the run {run} has failed {at_step(state)}".strip() + f": {who_or_why(state)}", True
        )
        for run, state in found.items()
        if state["state"] == "failed"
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
        typer.echo(json.dumps(found, indent=2))
        return
    if not found:
        typer.echo(f"{name} has no runs" + (f" that begin with {prefix}" if prefix else ""))
        return
    rows = table("", "run", "state", "for", "steps done", "now at", "worker or error")
    for run, state in found.items():
        lasts = format_duration(max(0.0, time.time() - state["since"]))
        done = "all" if state["state"] == "done" else str(state["steps"])
        cells = (run, _state(state), lasts, done, at_step(state), who_or_why(state))
        rows.add_row(*map(escape, cells))
    for column in rows.columns:
        column.overflow = "fold"
    make_console().print(rows)


def in_words(state: dict[str, Any]) -> str:
    """Return the state of a run, and whether it rests for a message."""
    listens = state["state"] == "resting" and state["until"] is None and not state["error"]
    return "waits for a message" if listens else str(state["state"])


def _state(state: dict[str, Any]) -> str:
    if state["until"] is None:
        return in_words(state)
    return time.strftime("rests until %Y-%m-%d %H:%M:%S", time.localtime(state["until"]))


def at_step(state: dict[str, Any]) -> str:
    """Return the steps under way, or else the last one that was done."""
    if state["doing"]:
        return ", ".join(state["doing"])
    if state.get("failed_at"):
        return f"at {state['failed_at']}"
    return f"after {state['last']}" if state["last"] and state["state"] != "done" else ""


def who_or_why(state: dict[str, Any]) -> str:
    """Return the last line of the error, or else the process that works on the run."""
    error: str = state["error"].strip().rpartition("\n")[2]
    return error or (state["process"] if state["state"] == "working" else "")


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
    told = [
        {"number": number, "step": call, "well": well, "at": at + ahead}
        for number, (_, (call, _, well, _, at)) in enumerate(found, 1)
    ]
    if as_json:
        typer.echo(json.dumps(told, indent=2))
        return
    for each in told:
        at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each["at"]))
        typer.echo(f"{each['number']:>5}  {at}  {each['step']}" + ("" if each["well"] else "  has raised an exception"))
    if not told:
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
        typer.echo(
            f"{run} goes on"
            + ("" if handle.runs(run, exact=True)[run]["kept"] else " when a program asks for its result")
        )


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
