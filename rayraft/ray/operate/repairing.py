"""Going on after a command that ends the process of every node: without it, with repaired code, or by trying again.

An operator decides, and the decision is an entry of the log. Every node follows it when it applies the command, also
when it applies its log again much later.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from rayraft.errors import NoQuorum, RayraftError, UpgradeFailed
from rayraft.machine.code.border import full_name
from rayraft.machine.marks import marked_methods
from rayraft.machine.requests import Status
from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId
from rayraft.ray.operate.actors import failures, gather, listed, result_of
from rayraft.ray.operate.deadlines import FOREVER, expired, own_deadline, poll, seconds_left, sets_deadline
from rayraft.ray.operate.group import (
    GroupActors,
    Reports,
    newest_leader,
    newest_log,
    newest_of,
    running,
    serving_leader,
)
from rayraft.ray.operate.upgrades import full_members, refusal, with_new_attributes
from rayraft.replica.administration import Order, RepairEntry, TryAgain, encode_order
from rayraft.replica.status import ReplicaStatus, Stuck, repair_key

CHECK_SECONDS = 2.0  # between two checks whether the nodes are stuck
ORDER_SECONDS = 10.0  # for one attempt to have an order carried out


def _stuck_nodes(reports: Reports) -> dict[NodeId, Stuck]:
    return {node: replica.stuck for node, replica in running(reports).items() if replica.stuck is not None}


def stuck_command(reports: Reports) -> Stuck | None:
    """Return the command at which the node that got furthest is stuck; None if no node is stuck."""
    return max(_stuck_nodes(reports).values(), key=lambda stuck: stuck.index, default=None)


def wait_for_leader(cluster: GroupActors, timeout_s: float = FOREVER) -> Stuck | None:
    """Wait as `GroupActors.leader` does; but a group that waits for an operator counts as started, too.

    Returns the command at which it is stuck, or None. Raises NoQuorum.
    """
    end = time.monotonic() + timeout_s
    while True:
        try:
            cluster.leader(CHECK_SECONDS)
            return None
        except NoQuorum:
            with own_deadline():  # what they report when the time is over decides
                reports = cluster.reports()
            is_over = time.monotonic() > end or expired()
            # Until then a node may start that can apply the command.
            if is_stuck(reports) and (is_over or len(running(reports)) == len(reports)):
                return stuck_command(reports)
            if is_over:
                raise


def is_stuck(reports: Reports) -> bool:
    """Return whether a node is stuck, and so are all others that run and apply commands."""
    return stuck_command(reports) is not None and all(
        replica.stuck is not None or node in replica.configuration.witnesses
        for node, replica in running(reports).items()
    )


@sets_deadline
def skip_command(
    cluster: GroupActors, *, without_absent: bool = False, although_answered: bool = False, timeout_s: float = 120.0
) -> Stuck:
    """Have all nodes skip the command at which they are stuck, so that the group serves again. Returns the command.

    The command changes nothing, and its caller gets a CommandFailed. If a node has applied it, there is nothing to
    skip: the others take over the state of that node by themselves. So every member is asked first. ``without_absent``
    goes on without those that do not answer: if one of them has applied the command, it is rebuilt and its answer is
    undone. ``although_answered`` skips a command that a node has applied once, before it began to end processes: its
    caller may have been told that it was done.

    Raises RayraftError if nothing is stuck, not all members are, or the command was applied meanwhile; NoQuorum if it
    is not done in time.
    """
    stuck, members = _wait_until_all_stuck(cluster, without_absent)
    if stuck.place is None:
        raise RayraftError(f"{stuck}. It cannot be skipped, because it is not known which command of the entry it is")
    survivors = [node for node, own in members.items() if own.reached >= stuck.index]  # in an earlier process
    if survivors and not although_answered:
        names = ", ".join(map(str, survivors))
        raise RayraftError(
            f"{stuck.command} (entry {stuck.index}) was applied once by node {names}, so its caller may have been told "
            "that it is done. Find out what has changed since then, such as a library or a machine, undo that, and try "
            "again (`rayraft retry`). although_answered=True skips the command all the same"
        )
    _repair(cluster, stuck, Repair(stuck.index, skipped=stuck.place))
    return stuck


def upgrade_stuck(cluster: GroupActors, cls: type, *, without_absent: bool) -> int:
    """Have the new class ``cls`` apply the command at which all nodes are stuck. Returns the new version.

    `Cluster.upgrade` would come too late: it is a command after the one that is stuck. Raises the same as
    `skip_command`, and UpgradeFailed if a node cannot load the class or migrate its state: then nothing is changed.
    """
    marked_methods(cls)
    stuck, members = _wait_until_all_stuck(cluster, without_absent)
    packed = with_new_attributes(cluster, cls, min(members))
    versions = gather({node: cluster.actor(node).prepare_upgrade.remote(packed) for node in members})
    if failed := failures(versions):
        raise refusal(min(failed), full_name(cls), failed[min(failed)])
    _repair(cluster, stuck, Repair(stuck.index, upgrade=packed))
    version = int(max(versions.values())) + 1
    if newest_of(cluster.reports()).version < version:
        raise UpgradeFailed(
            f"{cluster.name!r} is past {stuck.command}, but still runs its old class: upgrade again to see why"
        )
    return version


def may_retry(nodes: Mapping[NodeId, ReplicaStatus], commit: int) -> dict[NodeId, Stuck]:
    """Return the stuck nodes that have all that was committed, up to ``commit``.

    Another one may lack the repair that skips its command. It would apply that, and stale reads would show it.
    """
    return {node: status.stuck for node, status in nodes.items() if status.stuck and status.commit >= commit}


@sets_deadline
def retry_command(cluster: GroupActors, *, timeout_s: float = 120.0) -> Stuck:
    """Have the stuck nodes try their commands again, after a library or a machine was repaired. Returns the command.

    If it still ends the processes, the nodes are stuck again after a few more attempts. Raises the same as
    `skip_command`, and RayraftError if the command was skipped meanwhile.
    """
    commit = max((status.commit for status in running(cluster.reports()).values()), default=0)
    for _ in poll(CHECK_SECONDS):  # under load a follower is always a moment behind
        reports = cluster.reports()
        everyone, found = _stuck_nodes(reports), may_retry(running(reports), commit)
        if found == everyone:
            break
    if not everyone:
        raise _nothing_stuck(cluster)
    if not found:
        raise NoQuorum(
            f"nothing was tried again: node {', '.join(map(str, everyone))} of {cluster.name!r} is stuck, but lacks "
            "entries that the others have, perhaps the decision to skip its command. Check that it reaches them: "
            "then it takes over their state by itself"
        )
    orders = {node: encode_order(TryAgain(stuck.index)) for node, stuck in found.items()}
    gather({node: cluster.actor(node).order.remote(order) for node, order in orders.items()}, ORDER_SECONDS)
    stuck = max(found.values(), key=lambda stuck: stuck.index)
    if _was_skipped(_wait_until_past(cluster, stuck), stuck):
        raise RayraftError(
            f"{stuck.command} (entry {stuck.index}) was not applied: another operator has skipped it. If it is still "
            "wanted, call it again"
        )
    return stuck


# --- the steps --------------------------------------------------------------------------------------------------------


def _wait_until_all_stuck(cluster: GroupActors, without_absent: bool) -> tuple[Stuck, dict[NodeId, Stuck]]:
    """Return the `stuck_command`, and where each member that answers is stuck.

    Until all of them are, a node may start that can apply the command.
    """
    for _ in poll():
        cluster.look_again()
        reports = cluster.reports()
        up, newest, stuck = running(reports), newest_log(reports), stuck_command(reports)
        if newest is None or stuck is None:
            raise _nothing_stuck(cluster)
        members = full_members(newest.configuration)
        absent = {node: reports.get(node, "it has no actor") for node in members if node not in up}
        waiting = [node for node in members if node in up and up[node].stuck is None]
        if not waiting and (not absent or without_absent):
            return stuck, {node: own for node, own in _stuck_nodes(reports).items() if node in members}
        text = f"nothing was decided about {stuck.command} (entry {stuck.index})"
    if waiting:
        names = ", ".join(map(str, waiting))
        raise RayraftError(
            f"{text}: node {names} may be able to apply it; the others then take over its state by themselves"
        )
    raise RayraftError(
        f"{text}, because a node that does not answer may have applied it ({listed(absent)}). Bring it back or remove "
        "it; without_absent=True goes on without it, and undoes what it has answered"
    )


def _repair(cluster: GroupActors, stuck: Stuck, repair: Repair) -> None:
    """Have the leader log ``repair``, and wait until it has helped. It may be repeated: equal repairs count once.

    Raises RayraftError if the group has moved past the command without it.
    """
    unanswered = False
    for _ in poll():
        status = _ask_leader(cluster, RepairEntry(repair))
        if status is Status.OK:
            break
        unanswered |= status in (None, Status.NOT_LEADER)  # this attempt may have been logged
        # A leader also refuses while it replays its log, before it is stuck again.
        if status is Status.REFUSED and _is_past(reports := cluster.reports(), stuck):
            if _was_honoured(reports, repair):
                break
            raise _overtaken(stuck, repair, reports, unanswered)
    else:
        raise NoQuorum(
            f"no leader of {cluster.name!r} confirmed the order in time, and it may still take effect: is a majority "
            "of its nodes up?"
        )
    _wait_until_past(cluster, stuck)
    # So that a node which restarts does not apply the command again. Do not wait for a node that takes too long.
    cluster.take_snapshot(seconds_left() / len(cluster.nodes))


def _ask_leader(cluster: GroupActors, order: Order) -> Status | None:
    """Return the status of the leader's answer to ``order``: BUSY if there is no leader, None if it does not answer."""
    leading = newest_leader(cluster.reports())
    if leading is None:
        return Status.BUSY
    answer = result_of(cluster.actor(leading.leader).order.remote(encode_order(order)), ORDER_SECONDS)
    return Status(answer[0]) if isinstance(answer, bytes) and answer else None


def _is_past(reports: Reports, stuck: Stuck) -> bool:
    leading = newest_leader(reports)
    return leading is not None and (leading.serves or (leading.stuck is not None and leading.stuck.index > stuck.index))


def _was_honoured(reports: Reports, repair: Repair) -> bool:
    return any(repair_key(repair) in status.honoured for status in running(reports).values())


def _was_skipped(reports: Reports, stuck: Stuck) -> bool:
    return stuck.place is not None and _was_honoured(reports, Repair(stuck.index, skipped=stuck.place))


def _overtaken(stuck: Stuck, repair: Repair, reports: Reports, unanswered: bool) -> RayraftError:
    """Return the error for a repair that the leader refuses, because it is past the command."""
    command = f"{stuck.command} (entry {stuck.index})"
    if unanswered:
        return RayraftError(
            f"the group is past {command}, but the leader's answer was lost, so it is unknown whether this order took "
            "effect: check the state of the object"
        )
    outcome = "skipped" if _was_skipped(reports, stuck) else "applied"
    if repair.upgrade:
        return UpgradeFailed(f"the class was not upgraded, because {command} was {outcome} meanwhile: upgrade again")
    return RayraftError(
        f"{command} was not skipped: it was applied meanwhile, after a retry, an upgrade or by a node that came back. "
        "If its effect is unwanted, undo it with another command"
    )


def _wait_until_past(cluster: GroupActors, before: Stuck) -> Reports:
    """Wait until a leader serves: it has then applied its whole log. Returns the reports that show it.

    Raises RayraftError if the nodes are stuck again, at another command.
    """
    for _ in poll():
        reports = cluster.reports()
        if serving_leader(reports) is not None:
            return reports
        now = stuck_command(reports)
        if now is not None and now.index >= before.index and (now.index, now.place) != (before.index, before.place):
            raise RayraftError(f"{before.command} is repaired, but now the nodes are stuck at another command: {now}")
    raise NoQuorum(f"{cluster.name!r} does not serve yet. {now or 'Its nodes are starting'}")


def _nothing_stuck(cluster: GroupActors) -> RayraftError:
    return RayraftError(
        f"no command of {cluster.name!r} is stuck: `rayraft status {cluster.name}` (cluster.status()) shows the state "
        "of its nodes"
    )
