"""Commands for a group that does not serve: `retry`, `skip` and `recover`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from rayraft.cli.common import REPAIR, Address, Group, Yes, command, flag, out
from rayraft.errors import BadConfiguration
from rayraft.ray.leases import refuse_if_leased
from rayraft.ray.operate.repairing import retry_command, skip_command, stuck_command
from rayraft.ray.session import ray_session
from rayraft.ray.spread.cluster import find_one
from rayraft.storage.identity import IDENTITY_FILE
from rayraft.storage.recovery import plan_recovery
from rayraft.storage.recovery import recover as run_recovery


@command(REPAIR)
def retry(name: Group, address: Address = None) -> None:
    """Apply the command at which the group is stuck once more.

    A group is stuck when a command has ended the process of every node; `rayraft status` names the command. Use this
    after you have mended what made it crash, such as a library or a machine. To mend your class, use `rayraft upgrade`.
    """
    with ray_session(address, local=False):
        stuck = retry_command(find_one(name))
    typer.echo(f"{name} serves again, and has applied {stuck.command}")


@command(REPAIR)
def skip(
    name: Group,
    without_absent: Annotated[
        bool,
        flag(
            "--without-absent",
            help="Skip it even if some nodes do not answer. If one of them has applied the command, that is undone.",
        ),
    ] = False,
    although_answered: Annotated[
        bool,
        flag(
            "--although-answered",
            help="Skip it even if a node has applied it once, so that its caller may have been told that it is done.",
        ),
    ] = False,
    yes: Yes = False,
    address: Address = None,
) -> None:
    """Leave out the command at which the group is stuck.

    A group is stuck when a command has ended the process of every node; `rayraft status` names the command. Once
    skipped, it has no effect on any node, for good, and its caller gets an error that says so. Asks before it does so.
    """
    with ray_session(address, local=False):
        cluster = find_one(name)
        stuck = stuck_command(cluster.reports())
        if stuck is not None and not yes:
            typer.echo(f"{stuck.command} will have no effect, on any node, for good.")
            if not typer.confirm("Skip it?"):
                raise typer.Exit(1)
        stuck = skip_command(cluster, without_absent=without_absent, although_answered=although_answered)
    typer.echo(f"{name} serves again, without {stuck.command}")


@command(REPAIR)
def recover(
    directories: Annotated[
        list[Path],
        typer.Argument(
            metavar="DIR",
            help="All data directories that are left, of all machines: the group's data_dir, in which node-1, node-2, "
            "… are, or those of single nodes.",
        ),
    ],
    yes: Yes = False,
) -> None:
    """Go on after a majority of the disks is lost for good.

    This is the last resort. Commands that only the lost disks held are lost. Prints what is kept and what may be lost,
    and asks before it changes anything. No node of the group may be running. Afterwards start the group with
    rayraft.start, as the last line says.

    All disks that are left have to be named in one call. Mount those of other machines here, or copy them here and
    carry the copies back afterwards. Called once for each machine, it makes separate groups that can never be joined.
    """
    nodes = [node for directory in directories for node in _node_directories(directory)]
    for node in nodes:
        refuse_if_leased(node)
    plan = plan_recovery(nodes)
    for directory, reason in plan.unreadable.items():
        out.print(f"[yellow]not usable:[/] {escape(str(directory))}: {escape(reason)}")
    typer.echo(plan.explain())
    if not yes and not typer.confirm("Go on?"):
        raise typer.Exit(1)
    run_recovery(plan)
    voters = len(plan.configuration.voters)
    typer.echo(
        f"Done. Start the group with rayraft.start(..., nodes={voters}), then add nodes with cluster.add_node()."
    )


def _node_directories(directory: Path) -> list[Path]:
    if (directory / IDENTITY_FILE).exists():
        return [directory]
    found = sorted(directory.glob("node-*"))
    if not found:
        raise BadConfiguration(f"{directory} is not a data directory: there is no node-1, node-2, … in it")
    return found
