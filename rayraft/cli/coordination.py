"""The `lock`, `locks` and `watch` commands."""

from typing import Annotated, Any

import typer

from rayraft.cli.common import (
    HELP_PANEL_COORDINATION,
    HELP_PANEL_DATA,
    JsonFlag,
    argument,
    command,
    echo,
    fail,
    flag,
    option,
    print_json,
    print_table,
)
from rayraft.cli.connection import Target, connected, connected_coordinator
from rayraft.cli.guarded_job import guarded_job
from rayraft.cli.stdout import is_closed_pipe, print_data, reserve_stdout
from rayraft.client.watches.watch import watch as follow
from rayraft.coordination.locks import Lock
from rayraft.coordination.payloads import read_overview


@command(
    HELP_PANEL_COORDINATION,
    exit_codes="0 if COMMAND succeeds, otherwise its exit code; also 1 if waiting for the lock timed out or the group "
    "is unavailable, 2 on a usage error.",
)
def lock(
    target: Target,
    lock_name: Annotated[str, argument("LOCK", "Name of the lock.")],
    command_line: Annotated[list[str], argument("COMMAND", "Command to run while holding the lock. Put -- before it.")],
    wait: Annotated[
        float | None,
        option("SECONDS", "Maximum time to wait for the lock; 0 fails immediately. Default: wait forever.", "--wait"),
    ] = None,
) -> None:
    """Run a command while holding a lock.

    NAME is a group running a rayraft.Coordinator. Waiters acquire the lock in FIFO order. The lock is held until the
    command and all its child processes have exited. If `rayraft lock` is signaled or killed, they are stopped before
    the lock is released. The command receives the fencing token in RAYRAFT_FENCE, for use with --fence and
    handle.options(fence=...).
    """
    with guarded_job(command_line) as job:
        reserve_stdout()  # for COMMAND, whose guard has inherited it by now
        with connected(target) as handle:
            held = Lock(handle, lock_name).acquire(timeout=wait)
            if held is None:
                fail(f"could not acquire {lock_name} within {wait:g} s")
            with held:
                code = job.run(held, is_leased=target.uses_gateway)
    raise typer.Exit(code)


@command(HELP_PANEL_COORDINATION)
def locks(target: Target, as_json: JsonFlag = False) -> None:
    """List a coordinator's locks, queues and other primitives.

    Shows holders and waiters. Each process is identified by its machine, its PID and a unique suffix. Unused primitives
    are not stored, so they are not listed.
    """
    with connected_coordinator(target) as handle:
        primitives: dict[str, dict[str, Any]] = read_overview(handle)
    if as_json:
        print_json(primitives)
    elif not primitives:
        echo(f"{handle.name} has no locks, queues or other primitives in use")
    else:
        rows = [_coordination_primitive_row(path, state) for path, state in primitives.items()]
        print_table(("kind", "name", "state"), rows)


def _coordination_primitive_row(path: str, state: dict[str, Any]) -> tuple[str, str, str]:
    kind, _, name = path.partition("/")
    return kind, name, _describe_coordination_primitive(state)


def _describe_coordination_primitive(state: dict[str, Any]) -> str:
    if "holding" not in state:
        text = ", ".join(f"{name} {count}" for name, count in state.items() if isinstance(count, int))
        return f"{text}; workers: {', '.join(state['workers'])}" if state.get("workers") else text
    amounts = [f" ({each['amount']})" if state["size"] > 1 else "" for each in state["holding"]]
    parts = [each["process"] + amount for each, amount in zip(state["holding"], amounts, strict=True)]
    text = f"held by {', '.join(parts)}" if parts else "free"
    return f"{text}; waiting: {', '.join(state['waiting'])}" if state["waiting"] else text


@command(
    HELP_PANEL_DATA,
    exit_codes="0 if the output pipe is closed, 1 on failure, 2 on a usage error, 130 on Ctrl-C.",
)
def watch(
    target: Target,
    prefix: Annotated[str, argument("PREFIX", "Only watch keys with this prefix.")] = "",
    key: Annotated[str | None, option("KEY", "Only watch this key.")] = None,
    after: Annotated[
        str | None, option("POSITION", "Resume after this position. --json shows the position of each change.")
    ] = None,
    old: Annotated[bool, flag("--old", help="Show the previous value of deleted keys.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Print an object's current contents, then stream its changes until Ctrl-C.

    Each line shows the kind of change, the key and the value. The kinds are put, delete and reset. A reset means that
    the watch missed changes, and is followed by the current contents.
    """
    with connected(target) as handle:
        for change in follow(handle, prefix, key=key, after=after, old=old):
            try:
                _print_change(change, as_json=as_json, old=old)
            except OSError as error:
                if not is_closed_pipe(error):
                    raise
                return


def _print_change(change: Any, *, as_json: bool, old: bool) -> None:
    if as_json:
        print_json(change._asdict(), indent=None)
    else:
        shown = change.key if change.key.isprintable() else repr(change.key)
        print_data(f"{change.kind:6}  {shown}" + (f"  {change.value!r}" if change.kind == "put" or old else ""))
