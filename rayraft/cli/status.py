"""The `status` command."""

import shlex
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Annotated, Any

import msgspec

from rayraft.cli.common import HELP_PANEL_ESSENTIALS, JsonFlag, command, echo, flag, print_json, stdout_console, warn
from rayraft.cli.connection import Target, connected
from rayraft.cli.durable_actors import print_actors, with_durable_actors
from rayraft.client.handle import Handle
from rayraft.gateway.url import parse_url
from rayraft.machine.sharding.reshard_request import RUNNING
from rayraft.ray.admin.group_status import LOG_COLUMNS, MEMBER_COLUMNS, PROCESS_COLUMNS, GroupStatus, shard_table
from rayraft.ray.admin.machine_status import GroupOnMachines, MachineStatus, ObjectStatus, SupervisorAnswer
from rayraft.ray.control.policy import Supervision
from rayraft.ray.reports import node_locations
from rayraft.ray.spec import SUPERVISOR_EXITED, explain_no_reply
from rayraft.sharding.handle import ShardedHandle
from rayraft.util.console import make_console, plain
from rayraft.util.text import counted

NO_SUPERVISION_BY_URL = "its state is not available through a gateway"
VerboseFlag = Annotated[bool, flag("--verbose", help="Show everything, also for a healthy group.")]


@command(
    HELP_PANEL_ESSENTIALS,
    exit_codes="0 if the group exists (even with nodes down), 1 if it does not, 2 on a usage error.",
)
def status(target: Target, as_json: JsonFlag = False, verbose: VerboseFlag = False) -> None:
    """Show the state of each node in a group, and any problems.

    For a healthy group, prints one line that says so, a table of its nodes or shards, and any warnings.

    Otherwise, or with --verbose, it adds tables for the log and the processes, the state of the archive and of an
    unfinished reshard, and one line per problem. Lines that start with "supervisor" come from the actor that replaces
    lost nodes, and show what it is doing. For a store of durable actors, it lists each actor with the size of its state
    and the time of its last save.

    It then also shows draining and lost machines, and says for each machine whether it may be switched off. That
    answer covers only this object: other groups may use the same machine.

      state   running; no answer (unreachable, or busy with a slow command);
              stuck (see `rayraft skip`); diverged (being rebuilt);
              failed (see the error below the tables)
      member  voter; learner (does not vote); witness (votes, holds no replica)
      role    leader, follower or candidate
      lag     committed log entries that the node has not applied yet
      first   first and last index of the log entries on disk
      nice    process priority, from -20 (highest) to 19 (lowest)
    """
    locate: Callable[[str], str]
    if target.uses_gateway:
        with connected(target) as handle:
            found, locate = _fetch_through_gateway(handle), parse_url(target.name)[0].url
    else:
        from rayraft.cli.ray_status import fetch_status  # imports Ray

        found, locate = fetch_status(target.name, target.address), str
    is_sharded = len(found.groups) > 1
    warnings = [text for part, group in found.groups.items() for text in group.warnings(f"{part}: " * is_sharded)]
    found = found._replace(warnings=found.warnings + warnings)
    if found.is_healthy and not as_json:
        stdout_console.print(plain(_healthy_line(found), "green"), soft_wrap=True)
        if not verbose:
            _show_briefly(found)
            return
    if is_sharded:
        _show_sharded_object(found, as_json, locate)
    else:
        _show_group(found, as_json)


def _healthy_line(found: ObjectStatus) -> str:
    groups = [*found.groups.values()]
    nodes = counted(sum(len(group.running_nodes) for group in groups), "node")
    leaders = "every shard has a leader" if len(groups) > 1 else f"node {groups[0].leader} is the leader"
    return f"{found.name} is healthy: {nodes} running, and {leaders}"


def _show_briefly(found: ObjectStatus) -> None:
    if len(found.groups) > 1:
        make_console().print(shard_table(found.name, found.groups, found.shards))
    else:
        [group] = found.groups.values()
        make_console().print(group.node_table("", MEMBER_COLUMNS))
    _print_warnings(found.warnings)
    _print_supervisor_activity(found, with_steps=False)


def _fetch_through_gateway(handle: Handle) -> ObjectStatus:
    reports: Mapping[int, Any] = handle.cluster.status()
    if isinstance(handle, ShardedHandle):
        groups = {f"{handle.name}#{number}": GroupStatus(shard) for number, shard in sorted(reports.items())}
        shards = handle._router.table.groups
    else:
        groups, shards = {handle.name: GroupStatus(reports)}, 1
    located = {
        part: GroupOnMachines(group, node_locations(group.reports.values()), NO_SUPERVISION_BY_URL)
        for part, group in groups.items()
    }
    machines = MachineStatus(handle.name, located, lambda label: None)
    found = ObjectStatus(handle.name, groups, shards, NO_SUPERVISION_BY_URL, [], machines)
    return with_durable_actors(found, lambda: handle)


def _show_group(found: ObjectStatus, as_json: bool) -> None:
    name, groups, _, supervision, warnings, machines, _, actors = found
    [group] = groups.values()
    if as_json:
        print_json(
            {
                "group": name,
                "nodes": [*group.rows_by_node.values()],
                "archive": group.archive,
                "keys": group.keys,
                "actor_options": group.actor_options,
                "reshard": group.reshard,
                "supervisor": _supervisor_json(supervision),
                "durable_actors": actors,
                "warnings": warnings,
                **machines.to_json(),
            }
        )
        return
    for title, columns in ((f"group {name}", MEMBER_COLUMNS), ("log", LOG_COLUMNS), ("processes", PROCESS_COLUMNS)):
        make_console().print(group.node_table(title, columns))
    print_actors(actors)
    storage = *group.disk_state_lines(), *group.archive_lines()
    for line in (*group.actor_option_lines(), *storage, *group.reshard_lines(), *group.problem_lines()):
        stdout_console.print(line)
    _print_warnings(warnings)
    _print_supervisor_activity(found)
    _print_machines(machines)


def _supervisor_json(supervision: SupervisorAnswer) -> Any:
    is_unknown = isinstance(supervision, (Exception, str))
    return {"error": _supervisor_activity_lines(supervision, ())[0]} if is_unknown else msgspec.to_builtins(supervision)


def _show_sharded_object(found: ObjectStatus, as_json: bool, locate: Callable[[str], str]) -> None:
    """Show one line per shard of a sharded object. ``locate`` turns a shard's name into an argument of this command."""
    name, groups, shards, supervision, warnings, machines, by_shard, actors = found
    first = next(iter(groups.values()))
    shards = max(shards, reshard["shards"]) if (reshard := first.reshard) and reshard["state"] == RUNNING else shards
    if as_json:
        print_json(
            {
                "object": name,
                "groups": {part: [*group.rows_by_node.values()] for part, group in groups.items()},
                "archives": {part: group.archive for part, group in groups.items()},
                "keys": {part: group.keys for part, group in groups.items()},
                "actor_options": first.actor_options,
                "reshard": reshard,
                "supervisor": msgspec.to_builtins(dict(by_shard)) or _supervisor_json(supervision),
                "durable_actors": actors,
                "warnings": warnings,
                **machines.to_json(),
            }
        )
        return
    make_console().print(shard_table(name, groups, shards))
    print_actors(actors)
    for text in (*first.actor_option_lines(), *first.reshard_lines()):
        stdout_console.print(text)
    for part, group in groups.items():
        prefix = f"{part}: "
        for line in (*group.disk_state_lines(prefix), *group.archive_lines(prefix), *group.problem_lines(prefix)):
            stdout_console.print(line)
    _print_warnings(warnings)
    _print_supervisor_activity(found)
    for part in groups:
        if int(part.rpartition("#")[2]) >= shards:
            echo(f"{part} will shut down once it has no keys and no connected clients")
    _print_machines(machines)
    first_shard = shlex.quote(locate(next(iter(groups))))
    stdout_console.print(plain(f"for details on a shard, run: rayraft status {first_shard} --verbose", "dim"))


def _print_machines(machines: MachineStatus) -> None:
    for line in (*machines.problem_lines(), *machines.switch_off_lines()):
        stdout_console.print(line, soft_wrap=True)


def _print_warnings(warnings: list[str]) -> None:
    for warning in warnings:
        warn(warning, err=False)


def _print_supervisor_activity(found: ObjectStatus, *, with_steps: bool = True) -> None:
    answers: Mapping[str, Supervision] = found.shard_supervision
    if not isinstance(found.supervision, Supervision):
        echo(f"supervisor: {_supervisor_activity_lines(found.supervision, ())[0]}")
    elif len(found.groups) == 1:
        answers = dict.fromkeys(found.groups, found.supervision)
    for part, answer in answers.items():
        prefix = f"{part}: " * (len(found.groups) > 1)
        omitted = {*found.groups[part].running_nodes, *found.machines.explains(part)}
        for activity in _supervisor_activity_lines(answer if with_steps else replace(answer, steps=()), omitted):
            echo(f"supervisor: {prefix}{activity}")


def _supervisor_activity_lines(supervision: SupervisorAnswer, omitted: Collection[int]) -> list[str]:
    """Return the latest actions of the supervisor, which replaces lost nodes, and its reasons for waiting.

    Notes about the ``omitted`` nodes are left out: those that have recovered since the supervisor's last pass, and
    those whose notes are shown with their machine.
    """
    if supervision is None:
        return ["not running, so lost nodes are not replaced; rayraft.start starts one"]
    if isinstance(supervision, Exception):
        return [f"unreachable: {explain_no_reply(supervision, SUPERVISOR_EXITED)}"]
    if isinstance(supervision, str):
        return [supervision]
    about = [*supervision.about, *[0] * len(supervision.notes)]
    notes = [note for note, node in zip(supervision.notes, about, strict=False) if node not in omitted]
    return [*supervision.steps[-3:], *notes, *([supervision.error] if supervision.error else [])]
