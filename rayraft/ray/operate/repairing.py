"""Recovers from a poison command, which crashes every node, by skipping it, upgrading the class or retrying it.

An operator makes the decision, which is recorded as a log entry. Every node honors that entry when it applies the
command, including when it replays its log much later.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from rayraft.errors import NoQuorum, RayraftError, UpgradeFailed
from rayraft.machine.code.unpickling import qualified_class_name
from rayraft.machine.marks import marked_methods
from rayraft.machine.requests import Status
from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId
from rayraft.ray.operate.actors import errors_by_node, format_node_reasons, gather, result_of
from rayraft.ray.operate.deadlines import (
    FOREVER,
    deadline_expired,
    deadline_from_timeout_argument,
    independent_deadline,
    poll,
    seconds_left,
)
from rayraft.ray.operate.group import (
    GroupActors,
    Reports,
    newest_class_report,
    newest_leader,
    running_replicas,
    serving_leader,
    status_with_newest_log,
)
from rayraft.ray.operate.upgrades import non_witness_members, upgrade_error, with_new_attributes
from rayraft.replica.administration import AdminRequest, RepairEntry, TryAgain, encode_admin_request
from rayraft.replica.status import ReplicaStatus, Stuck, repair_key

STUCK_CHECK_INTERVAL_SECONDS = 2.0  # interval between checks for stuck nodes
ADMIN_REQUEST_SECONDS = 10.0  # timeout for one attempt at an admin request


def _stuck_nodes(reports: Reports) -> dict[NodeId, Stuck]:
    return {node: replica.stuck for node, replica in running_replicas(reports).items() if replica.stuck is not None}


def stuck_command(reports: Reports) -> Stuck | None:
    """Return the command that the most advanced node is stuck on, or None if no node is stuck."""
    return max(_stuck_nodes(reports).values(), key=lambda stuck: stuck.index, default=None)


def wait_for_leader(cluster: GroupActors, timeout_s: float = FOREVER) -> Stuck | None:
    """Wait as `GroupActors.leader` does, but also accept a stuck group that is waiting for an operator.

    Returns the command that the group is stuck on, or None. Raises NoQuorum.
    """
    end = time.monotonic() + timeout_s
    while True:
        try:
            cluster.leader(STUCK_CHECK_INTERVAL_SECONDS)
            return None
        except NoQuorum:
            with independent_deadline():  # the reports are needed even after the deadline
                reports = cluster.reports()
            timed_out = time.monotonic() > end or deadline_expired()
            # Wait for all nodes or the timeout, because a node that is still starting may be able to apply the command.
            if is_stuck(reports) and (timed_out or len(running_replicas(reports)) == len(reports)):
                return stuck_command(reports)
            if timed_out:
                raise


def is_stuck(reports: Reports) -> bool:
    """Return whether a poison command blocks all running nodes other than witnesses, and at least one."""
    return stuck_command(reports) is not None and all(
        replica.stuck is not None or node in replica.configuration.witnesses
        for node, replica in running_replicas(reports).items()
    )


@deadline_from_timeout_argument
def skip_command(
    cluster: GroupActors, *, without_absent: bool = False, although_answered: bool = False, timeout_s: float = 120.0
) -> Stuck:
    """Make all nodes skip the command they are stuck on, so that the group is available again. Return the command.

    The command has no effect, and its caller gets CommandFailed. If any node has applied the command, there is nothing
    to skip, because the other nodes automatically adopt that node's state. Every member is therefore queried first.

    ``without_absent`` proceeds without unreachable members. If one of them has applied the command, it is rebuilt and
    the command's effect is undone. ``although_answered`` skips a command that a node applied before the command began
    to cause crashes, and that may thus have been acknowledged to its caller.

    Raises RayraftError if no command is stuck, only some members are stuck, or the command was applied in the meantime.
    Raises NoQuorum on timeout.
    """
    stuck, members = _wait_until_all_stuck(cluster, without_absent)
    if stuck.place is None:
        raise RayraftError(
            f"{stuck}. It cannot be skipped because it is not known which command in the entry caused the crash"
        )
    # Applied it in an earlier process.
    survivors = [node for node, own in members.items() if own.reached >= stuck.index]
    if survivors and not although_answered:
        names = ", ".join(map(str, survivors))
        raise RayraftError(
            f"{stuck.command} (entry {stuck.index}) was previously applied by node {names}, so it may have been "
            "acknowledged to its caller. Find and undo what has changed since then, such as a library or a machine, "
            "then run `rayraft retry`. To skip the command anyway, pass although_answered=True"
        )
    _repair(cluster, stuck, Repair(stuck.index, skipped=stuck.place))
    return stuck


def upgrade_stuck_group(cluster: GroupActors, cls: type, *, without_absent: bool) -> int:
    """Upgrade to ``cls`` and apply the command that all nodes are stuck on. Return the new class version.

    A regular upgrade cannot help, because it is a command queued behind the stuck one. Raises the same errors as
    `skip_command`. Raises UpgradeFailed, with nothing changed, if a node cannot load the class or migrate its state.
    """
    marked_methods(cls)
    stuck, members = _wait_until_all_stuck(cluster, without_absent)
    packed = with_new_attributes(cluster, cls, min(members))
    versions = gather({node: cluster.actor(node).prepare_upgrade.remote(packed) for node in members})
    if failed := errors_by_node(versions):
        raise upgrade_error(min(failed), qualified_class_name(cls), failed[min(failed)])
    _repair(cluster, stuck, Repair(stuck.index, upgrade=packed))
    version = int(max(versions.values())) + 1
    if newest_class_report(cluster.reports()).version < version:
        raise UpgradeFailed(
            f"{cluster.name!r} is past {stuck.command} but still runs its old class: upgrade again to see why"
        )
    return version


def nodes_awaiting_snapshot(nodes: Mapping[NodeId, ReplicaStatus]) -> list[NodeId]:
    """Return the nodes that are stuck on an entry that the leader's snapshot covers. Without a leader, any one counts.

    Such a node resumes on its own once it has the snapshot. It may then apply a later command that crashes the others.
    """
    leaders = [status for status in nodes.values() if status.role == "leader"]
    senders = [max(leaders, key=lambda status: status.term)] if leaders else nodes.values()
    covered = max((status.snapshot for status in senders), default=0)
    return [node for node, status in nodes.items() if status.stuck is not None and status.stuck.index <= covered]


def retryable_nodes(nodes: Mapping[NodeId, ReplicaStatus], commit: int) -> dict[NodeId, Stuck]:
    """Return the stuck nodes that have committed the log up to ``commit``.

    Any other node may be missing the repair entry that skips its command. It would apply the command, and stale reads
    would expose the result.
    """
    return {node: status.stuck for node, status in nodes.items() if status.stuck and status.commit >= commit}


@deadline_from_timeout_argument
def retry_command(cluster: GroupActors, *, timeout_s: float = 120.0) -> Stuck:
    """Make the stuck nodes retry their command after a library or machine was fixed. Return the command.

    If the command still crashes the nodes, they become stuck again after a few attempts. Raises the same errors as
    `skip_command`, and RayraftError if the command was skipped in the meantime.
    """
    commit = max((status.commit for status in running_replicas(cluster.reports()).values()), default=0)
    for _ in poll(STUCK_CHECK_INTERVAL_SECONDS):  # under load, a follower always lags slightly
        reports = cluster.reports()
        all_stuck, retryable = _stuck_nodes(reports), retryable_nodes(running_replicas(reports), commit)
        if retryable == all_stuck:
            break
    if not all_stuck:
        raise _not_stuck_error(cluster)
    if not retryable:
        raise NoQuorum(
            f"nothing was retried: node {', '.join(map(str, all_stuck))} of {cluster.name!r} is stuck but is missing "
            "log entries, possibly including the decision to skip its command. Check that it can reach the other "
            "nodes; it then adopts their state automatically"
        )
    requests = {node: encode_admin_request(TryAgain(stuck.index)) for node, stuck in retryable.items()}
    gather(
        {node: cluster.actor(node).order.remote(request) for node, request in requests.items()}, ADMIN_REQUEST_SECONDS
    )
    stuck = max(retryable.values(), key=lambda stuck: stuck.index)
    if _was_command_skipped(_wait_until_unstuck(cluster, stuck), stuck):
        raise RayraftError(
            f"{stuck.command} (entry {stuck.index}) was not applied because another operator skipped it. If you "
            "still need the command, call it again"
        )
    return stuck


# --- helpers ----------------------------------------------------------------------------------------------------------


def _wait_until_all_stuck(cluster: GroupActors, without_absent: bool) -> tuple[Stuck, dict[NodeId, Stuck]]:
    """Wait until all members are stuck. Return the `stuck_command` and where each reachable member is stuck.

    Until then, a node that is still starting or is about to receive a snapshot may be able to apply the command.
    """
    for _ in poll():
        cluster.look_again()
        reports = cluster.reports()
        up, newest, stuck = running_replicas(reports), status_with_newest_log(reports), stuck_command(reports)
        if newest is None or stuck is None:
            raise _not_stuck_error(cluster)
        members = non_witness_members(newest.configuration)
        absent = {node: reports.get(node, "it has no actor") for node in members if node not in up}
        resuming = nodes_awaiting_snapshot(up)
        waiting = [node for node in members if node in up and (up[node].stuck is None or node in resuming)]
        if not waiting and (not absent or without_absent):
            return stuck, {node: own for node, own in _stuck_nodes(reports).items() if node in members}
        text = f"no action was taken on {stuck.command} (entry {stuck.index})"
    if waiting:
        names = ", ".join(map(str, waiting))
        raise RayraftError(
            f"{text}: node {names} may be able to apply it, in which case the others adopt its state automatically"
        )
    raise RayraftError(
        f"{text}, because an unreachable node may have applied it ({format_node_reasons(absent)}). Bring that "
        "node back or remove "
        "it. To proceed without it and undo anything it acknowledged, pass without_absent=True"
    )


def _repair(cluster: GroupActors, stuck: Stuck, repair: Repair) -> None:
    """Make the leader append ``repair`` and wait for it to take effect. Duplicate repairs count once.

    Raises RayraftError if the group has moved past the command without this repair.
    """
    unanswered = False
    for _ in poll():
        status = _send_to_leader(cluster, RepairEntry(repair))
        if status is Status.OK:
            break
        unanswered |= status in (None, Status.NOT_LEADER)  # this attempt may have been appended
        # A leader also rejects the request while it replays its log, before it becomes stuck again.
        if status is Status.REFUSED and _is_past_poison_command(reports := cluster.reports(), stuck):
            if _was_repair_applied(reports, repair):
                break
            raise _repair_too_late_error(stuck, repair, reports, unanswered)
    else:
        raise NoQuorum(
            f"no leader of {cluster.name!r} confirmed the repair in time, but it may still take effect: check that a "
            "majority of the nodes is up"
        )
    _wait_until_unstuck(cluster, stuck)
    # Take a snapshot so that a restarting node does not reapply the command. Do not wait for slow nodes.
    cluster.take_snapshot(seconds_left() / len(cluster.nodes))


def _send_to_leader(cluster: GroupActors, request: AdminRequest) -> Status | None:
    """Send an admin request to the leader and return its status: BUSY if there is no leader, None if no reply."""
    leading = newest_leader(cluster.reports())
    if leading is None:
        return Status.BUSY
    answer = result_of(cluster.actor(leading.leader).order.remote(encode_admin_request(request)), ADMIN_REQUEST_SECONDS)
    return Status(answer[0]) if isinstance(answer, bytes) and answer else None


def _is_past_poison_command(reports: Reports, stuck: Stuck) -> bool:
    leading = newest_leader(reports)
    return leading is not None and (leading.serves or (leading.stuck is not None and leading.stuck.index > stuck.index))


def _was_repair_applied(reports: Reports, repair: Repair) -> bool:
    return any(repair_key(repair) in status.honoured for status in running_replicas(reports).values())


def _was_command_skipped(reports: Reports, stuck: Stuck) -> bool:
    return stuck.place is not None and _was_repair_applied(reports, Repair(stuck.index, skipped=stuck.place))


def _repair_too_late_error(stuck: Stuck, repair: Repair, reports: Reports, unanswered: bool) -> RayraftError:
    """Return the error for a repair that the leader rejected because it is already past the command."""
    command = f"{stuck.command} (entry {stuck.index})"
    if unanswered:
        return RayraftError(
            f"the group is past {command}, but the leader's reply was lost, so it is unknown whether this repair "
            "took effect: check the object's state"
        )
    outcome = "skipped" if _was_command_skipped(reports, stuck) else "applied"
    if repair.upgrade:
        return UpgradeFailed(
            f"the class was not upgraded because {command} was {outcome} in the meantime: upgrade again"
        )
    return RayraftError(
        f"{command} was not skipped: it was applied in the meantime by a retry, an upgrade or a node that came back. "
        "If its effect is unwanted, undo it with another command"
    )


def _wait_until_unstuck(cluster: GroupActors, before: Stuck) -> Reports:
    """Wait until a leader is serving, which means it has applied its whole log. Return the reports showing that.

    Raises RayraftError if the nodes become stuck on another command.
    """
    for _ in poll():
        reports = cluster.reports()
        if serving_leader(reports) is not None:
            return reports
        now = stuck_command(reports)
        if now is not None and now.index >= before.index and (now.index, now.place) != (before.index, before.place):
            raise RayraftError(f"{before.command} was repaired, but the nodes are now stuck on another command: {now}")
    raise NoQuorum(f"{cluster.name!r} is not available yet. {now or 'Its nodes are starting'}")


def _not_stuck_error(cluster: GroupActors) -> RayraftError:
    return RayraftError(
        f"{cluster.name!r} is not stuck on any command: see `rayraft status {cluster.name}` or cluster.status() for "
        "the state of its nodes"
    )
