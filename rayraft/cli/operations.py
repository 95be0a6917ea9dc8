"""Orders to a group that serves: `scale`, `reshard`, `restart`, `upgrade`, `snapshot`, `shutdown` and `forget`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer
import yaml
from rich.markup import escape

from rayraft.cli.common import OPERATE, Address, Group, Timeout, command, err, find_class, flag, odd, out, plural
from rayraft.errors import BadConfiguration
from rayraft.machine.routes import SLOTS
from rayraft.machine.table import Table
from rayraft.ray.cluster import find_cluster, shut_down
from rayraft.ray.cluster import forget as forget_object
from rayraft.ray.names import list_groups
from rayraft.ray.operate.environments import checked_runtime_env
from rayraft.ray.operate.rolling import Progress
from rayraft.ray.session import ray_session
from rayraft.ray.spread.cluster import ShardedCluster, groups_of


@contextmanager
def _progress_line() -> Iterator[Progress]:
    """Show progress on stderr: one line that changes on a terminal, else a line for each step."""
    if not err.is_terminal:
        yield lambda text: err.print(escape(text))
        return
    with err.status("") as status:
        yield lambda text: status.update(escape(text))


def _of_group(progress: Progress, group: str) -> Progress:
    """Name the group in each line, if the object has several."""
    return (lambda text: progress(f"{group}: {text}")) if "#" in group else progress


@command(OPERATE)
def scale(
    name: Group,
    nodes: Annotated[int, typer.Argument(metavar="N", help="Nodes that it shall have: 1, 3, 5, 7 or 9.", callback=odd)],
    timeout: Timeout = 600.0,
    address: Address = None,
) -> None:
    """Change the number of nodes while the group serves.

    New nodes first copy the data, then they vote; nodes that are too many leave, those that do not answer first. Prints
    the nodes that the group has then. If it is interrupted, call it again.
    """
    with ray_session(address, local=False), _progress_line() as progress:
        scaled = {
            group: find_cluster(group).scale(nodes, timeout_s=timeout, on_progress=_of_group(progress, group))
            for group in groups_of(name)
        }
    for group, configuration in scaled.items():
        voters = configuration.voters
        typer.echo(f"{group} has {plural(len(voters), 'voter')}: {', '.join(map(str, voters))}")


@command(OPERATE)
def reshard(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of an object that is spread over groups.")],
    shards: Annotated[int, typer.Argument(metavar="N", help="Groups that it shall have.", min=1)],
    timeout: Timeout = 3600.0,
    address: Address = None,
) -> None:
    """Spread an object over another number of groups while it serves.

    New groups are started, and those that are too many end. Keys go from group to group, some at a time, and programs
    follow them. If it is interrupted, call it again: it goes on.
    """
    whole, _, part = name.partition("#")
    if part:
        raise typer.BadParameter(f"{name!r} is one group of an object that is spread over several: name {whole!r}")
    with ray_session(address, local=False), _progress_line() as progress:
        if name in list_groups():
            find_cluster(name).reshard(shards)

        def print_progress(table: Table) -> None:
            progress(f"{table.to_move()} of {SLOTS} slots of keys are to move")

        ShardedCluster(name).reshard(shards, timeout_s=timeout, on_progress=print_progress)
    typer.echo(f"{name} is spread over {plural(shards, 'group')}")


@command(OPERATE)
def restart(
    name: Group,
    allow_downtime: Annotated[
        bool,
        flag(
            "--allow-downtime",
            help="Restart a node even if the others cannot serve without it. Needed for groups of one node.",
        ),
    ] = False,
    timeout: Timeout = 600.0,
    address: Address = None,
    runtime_env: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Move the group to this runtime environment: a YAML or JSON file as for `ray job submit`.",
            exists=True,
            dir_okay=False,
        ),
    ] = None,
) -> None:
    """Restart every node, one at a time, while the group serves.

    Use it after installing another version of rayraft or of a library. The next node is restarted only when the last
    one is back and has caught up; the leader comes last.
    """
    environment = None if runtime_env is None else _read_runtime_env(runtime_env)
    # As the job's environment, because Ray uploads local directories only for a job.
    with ray_session(address, local=False, runtime_env=environment), _progress_line() as progress:
        cluster = find_cluster(name) if groups_of(name) == [name] else ShardedCluster(name)
        cluster.restart_nodes(
            allow_downtime=allow_downtime,
            timeout_s=timeout,
            on_progress=progress,
            runtime_env=None if environment is None else {},
        )
    typer.echo(f"every node of {name} runs in a new process")


def _read_runtime_env(path: Path) -> dict[str, Any]:
    try:
        return checked_runtime_env(yaml.safe_load(path.read_bytes()) or {})
    except (yaml.YAMLError, BadConfiguration) as error:
        raise typer.BadParameter(f"{path} is not a runtime environment: {error}") from None


@command(OPERATE)
def upgrade(
    name: Group,
    machine: Annotated[
        str,
        typer.Argument(
            metavar="MODULE:CLASS", help="The new class, such as shop.state:Shop. This directory is searched, too."
        ),
    ],
    without_absent: Annotated[
        bool,
        flag("--without-absent", help="Go on even if some nodes do not answer, and may be unable to load the class."),
    ] = False,
    address: Address = None,
) -> None:
    """Replace the class of the object while the group serves.

    The new class takes over the attributes of the object, or builds it anew in its class method
    __rayraft_migrate__(cls, old). Every node tries that on a copy first; if one cannot, nothing is changed. A group
    that is stuck at a command applies it with the new class.
    """
    with ray_session(address, local=False):
        cls = find_class(machine)
        for group in groups_of(name):
            version = find_cluster(group).upgrade(cls, without_absent=without_absent)
    typer.echo(f"{name} runs {cls.__name__}, version {version} of its class")


@command(OPERATE, exit_codes="0 when at least one node did it, 1 when none did, 2 for a wrong argument.")
def snapshot(name: Group, address: Address = None) -> None:
    """Have every node save its state and shorten its log now.

    Nodes do so by themselves from time to time. Use it to free disk space, or to make the next start faster. They go
    one after the other, the leader last. Prints which nodes have saved their state, and why others have not.
    """
    with ray_session(address, local=False):
        clusters = {group: find_cluster(group) for group in groups_of(name)}
        failures = [cluster.take_snapshot() for cluster in clusters.values()]
    saved = False
    for (group, cluster), failed in zip(clusters.items(), failures, strict=True):
        for node, reason in failed.items():
            out.print(f"[yellow]node {node} did not save it:[/] {escape(' '.join(reason.split()))}")
        if done := [node for node in cluster.nodes if node not in failed]:
            saved = True
            typer.echo(f"nodes {', '.join(map(str, done))} of {group} have saved their state")
    if not saved:
        raise typer.Exit(1)


@command(OPERATE)
def shutdown(name: Group, address: Address = None) -> None:
    """Stop a group. Its data stays on disk.

    rayraft.start with the same name and data_dir starts it again, with all its data.
    """
    with ray_session(address, local=False):
        if groups_of(name) == [name]:
            shut_down(name)
        else:
            ShardedCluster(name).shutdown()
    typer.echo(f"{name} is shut down; its data directories are kept")


@command(OPERATE)
def forget(name: Group, address: Address = None) -> None:
    """Forget where a stopped group had its data, so that it can start empty.

    rayraft.start refuses to bootstrap a group whose data was on machines that are gone. Use this if that data is lost
    or no longer needed. It deletes no files.
    """
    with ray_session(address, local=False):
        was_known = forget_object(name)
    typer.echo(f"{name} is forgotten" if was_known else f"this Ray cluster has no record of {name}")
