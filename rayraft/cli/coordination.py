"""Commands for scripts and people: `lock`, `locks` and `watch`."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from rayraft.cli.common import COORDINATE, Address, AsJson, Group, command, fail, flag, print_json, print_table
from rayraft.cli.guarded_job import guarded_job
from rayraft.client.watch import watch as follow
from rayraft.coordination.locks import Lock
from rayraft.errors import BadConfiguration
from rayraft.ray.connecting import connect
from rayraft.ray.session import ray_session


@command(
    COORDINATE,
    exit_codes="0 when COMMAND has ended well, else that of COMMAND; 1 also when the lock was not free in time or the "
    "group does not serve, 2 for a wrong argument.",
)
def lock(
    name: Group,
    lock_name: Annotated[str, typer.Argument(metavar="LOCK", help="Name of the lock.")],
    command_line: Annotated[
        list[str], typer.Argument(metavar="COMMAND", help="What to run while this holds the lock. Write -- before it.")
    ],
    wait: Annotated[
        float | None,
        typer.Option("--wait", metavar="SECONDS", help="Give up after so long; 0: at once. Default: wait for ever."),
    ] = None,
    address: Address = None,
) -> None:
    """Run a command while holding a lock.

    NAME is a group with a rayraft.Coordinator. Waiters get the lock in order. It is held until the command and every
    process that it started have exited. If this process is signalled or killed, they are stopped first. In the
    command's environment, RAYRAFT_FENCE is for --fence and handle.options(fence=...).
    """
    with guarded_job(command_line) as job, ray_session(address, local=False):
        held = Lock(connect(name), lock_name).acquire(timeout=wait)
        if held is None:
            fail(f"{lock_name} was not free within {wait:g} s")
        with held:
            code = job.run(held)
    raise typer.Exit(code)


@command(COORDINATE)
def locks(name: Group, address: Address = None, as_json: AsJson = False) -> None:
    """List the locks, queues and the like of a coordinator.

    Shows who has them and who waits: each process by its machine, its number and a mark. What nobody uses is not kept,
    and so not listed.
    """
    with ray_session(address, local=False):
        handle = connect(name)
        if "overview" not in handle._group.queries:
            raise BadConfiguration(f"{name!r} has no locks: its object is no rayraft.Coordinator")
        found: dict[str, dict[str, Any]] = handle.overview()
    if as_json:
        print_json(found)
    elif not found:
        typer.echo(f"nobody uses a lock, a queue or the like of {name}")
    else:
        print_table(("kind", "name", "state"), [_cells(path, state) for path, state in found.items()])


def _cells(path: str, state: dict[str, Any]) -> tuple[str, str, str]:
    kind, _, name = path.partition("/")
    return kind, name, _describe(state)


def _describe(state: dict[str, Any]) -> str:
    if "holding" not in state:
        text = ", ".join(f"{name} {count}" for name, count in state.items() if isinstance(count, int))
        return f"{text}; at work: {', '.join(state['workers'])}" if state.get("workers") else text
    amounts = [f" ({each['amount']})" if state["size"] > 1 else "" for each in state["holding"]]
    parts = [each["process"] + amount for each, amount in zip(state["holding"], amounts, strict=True)]
    text = f"held by {', '.join(parts)}" if parts else "free"
    return f"{text}; waiting: {', '.join(state['waiting'])}" if state["waiting"] else text


@command(
    COORDINATE,
    exit_codes="0 when nobody reads the output any more, 1 when it failed, 2 for a wrong argument, 130 after Ctrl-C.",
)
def watch(
    name: Group,
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="Only keys that begin with this.")] = "",
    key: Annotated[str | None, typer.Option(metavar="KEY", help="Only this key.")] = None,
    after: Annotated[
        str | None,
        typer.Option(metavar="POSITION", help="Go on after this position, which --json shows with each change."),
    ] = None,
    old: Annotated[bool, flag("--old", help="Show the value that a deleted key had.")] = False,
    as_json: AsJson = False,
    address: Address = None,
) -> None:
    """Print the changes of an object: first what is there, then each change, until Ctrl-C.

    Each line has the kind of the change, the key and its value. The kinds are put, delete, and reset: this watch has
    missed changes, and what is there now follows.
    """
    with ray_session(address, local=False):
        for change in follow(connect(name), prefix, key=key, after=after, old=old):
            if as_json:
                typer.echo(json.dumps(change._asdict(), default=repr))
            else:
                shown = change.key if change.key.isprintable() else repr(change.key)
                typer.echo(f"{change.kind:6}  {shown}" + (f"  {change.value!r}" if change.kind == "put" or old else ""))
