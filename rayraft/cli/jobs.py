"""Commands for jobs and parts of batch jobs that have failed: `jobs failed`, `jobs retry` and `jobs cancel`."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Annotated, Any, Literal

import typer

from rayraft.cli.common import COORDINATE, Address, AsJson, Group, command, print_json, print_table, subcommands
from rayraft.client.handle import Handle
from rayraft.console import format_duration
from rayraft.coordination.tasks import Failure
from rayraft.errors import BadConfiguration
from rayraft.ray.connecting import connect
from rayraft.ray.session import ray_session

KINDS = ("queue", "progress", "flow")
ALL = 1 << 60  # as a limit: a list must not leave a failure out
COLUMNS = ("place", "id", "failures", "again", "last error", "worker")
jobs = subcommands(
    "jobs", COORDINATE, "Look at jobs and parts of batch jobs that have failed, try them again or drop them."
)
Place = Annotated[
    str, typer.Argument(metavar="PLACE", help="A queue or a batch job, as in queue/jobs or progress/embed.")
]


def _connect(name: str) -> Handle:
    handle = connect(name)
    if "failed" not in handle._group.queries:
        raise BadConfiguration(
            f"{name!r} has no jobs that can fail: its object is no rayraft.Coordinator, or one of an earlier version, "
            f"which `rayraft upgrade {name} rayraft:Coordinator` replaces"
        )
    return handle


def _check(place: str) -> str:
    if place.partition("/")[0] not in KINDS or not place.partition("/")[2]:
        raise BadConfiguration(f"{place!r} must be queue/NAME or progress/NAME, as `rayraft jobs failed` shows it")
    return place


def format_id(id: Hashable) -> str:
    """Return an id as people type it."""
    return id if isinstance(id, str) else repr(id)


@command(None, group=jobs)
def failed(
    name: Group,
    place: Annotated[str, typer.Argument(metavar="PLACE", help="Only this queue or batch job, as queue/jobs.")] = "",
    address: Address = None,
    as_json: AsJson = False,
) -> None:
    """List the jobs and parts that have failed.

    Those that rest are tried again by themselves; the others were set aside for good. `rayraft jobs retry` tries them
    now, `rayraft jobs cancel` drops them. With --json the errors are whole.
    """
    with ray_session(address, local=False):
        found: dict[str, list[list[Any]]] = _connect(name).failed(_check(place) if place else "", ALL)
    failures = {path: [Failure(*each) for each in all_of] for path, all_of in found.items() if place in ("", path)}
    if as_json:
        print_json({path: [each._asdict() for each in all_of] for path, all_of in failures.items()})
    elif not failures:
        typer.echo(f"no job of {place or name} has failed and was not done since")
    else:
        print_table(COLUMNS, [_cells(path, each) for path, all_of in failures.items() for each in all_of])


def _cells(place: str, failure: Failure) -> tuple[object, ...]:
    again = "never" if failure.rests is None else f"in {format_duration(failure.rests)}"
    error = failure.error.strip().rpartition("\n")[2]
    return place, format_id(failure.id), failure.failures, again, error, failure.worker


@command(None, group=jobs)
def retry(
    name: Group,
    place: Place,
    ids: Annotated[list[str] | None, typer.Argument(metavar="ID", help="Which ones. Default: all.")] = None,
    address: Address = None,
) -> None:
    """Try jobs or parts again that have failed.

    They begin at once, and count as if they had never failed. A part of a batch job that is done is done anew.
    """
    with ray_session(address, local=False):
        handle = _connect(name)
        if ids:
            _each(handle, _check(place), ids, "retry")
        typer.echo(f"{len(ids) if ids else handle.retry(_check(place))} of {place} begin again")


@command(None, group=jobs)
def cancel(
    name: Group,
    place: Place,
    ids: Annotated[list[str], typer.Argument(metavar="ID", help="Which ones.")],
    address: Address = None,
) -> None:
    """Drop jobs or parts, also those that have not failed.

    Nobody does them any more. A worker that has one is told that it has lost it.
    """
    with ray_session(address, local=False):
        _each(_connect(name), _check(place), ids, "drop")
        typer.echo(f"{len(ids)} of {place} dropped")


def settle(handle: Handle, place: str, order: Literal["retry", "drop"], id: str | None) -> str:
    """Do what a button says, and return in words what was done. ``id`` is shown by `repr`; None: retry all."""
    if id is None and order == "retry":
        return f"{handle.retry(_check(place))} of {place} begin again"
    known = {repr(each[0]): each[0] for each in handle.failed(_check(place), ALL).get(place, ())}
    if id not in known or not getattr(handle, order)(place, [known[id]]):
        raise BadConfiguration(f"{place} has nothing called {id} any more that has failed")
    return f"{place} {format_id(known[id])} {'begins again' if order == 'retry' else 'is dropped'}"


def _each(handle: Handle, place: str, ids: list[str], method: str) -> None:
    """Call a command for each id. It may be a text, a number, or whatever else `failed` shows. Say which ones fail."""
    known = {format_id(each[0]): each[0] for each in handle.failed(place, ALL).get(place, ())}
    unknown = []
    for typed in ids:
        meant = [known[typed]] if typed in known else [typed, *([int(typed)] if typed.isdecimal() else [])]
        if not any(getattr(handle, method)(place, [id]) for id in meant):
            unknown.append(typed)
    if unknown:
        raise BadConfiguration(f"{place} has nothing for this called {', '.join(unknown)}")
