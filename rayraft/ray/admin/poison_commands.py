"""Recovers from a poison command, which crashes every node, by skipping it, upgrading the class or retrying it.

A skip or an upgrade is decided in the log, in two phases (`rayraft.replica.faults.repair_decision`). Every node honors
the decision when it applies the command, including when it replays its log much later.
"""

import time
from collections.abc import Sequence

from rayraft.client.upgrading import upgrade_error
from rayraft.errors import DamagedLog, LostDisk, NoQuorum, RayraftError, ReplayRefused, UpgradeFailed
from rayraft.machine.wire.requests import Status
from rayraft.raft.quorum import majority
from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import errors_by_node, format_node_reasons, gather, restart_process
from rayraft.ray.admin.deadlines import (
    FOREVER,
    deadline_expired,
    deadline_from_timeout_argument,
    independent_deadline,
    poll,
    seconds_left,
)
from rayraft.ray.admin.group import GroupActors, newest_class_report, newest_leader, serving_leader
from rayraft.ray.admin.upgrades import GroupTarget, non_witness_members
from rayraft.ray.reports import (
    Reports,
    nodes_in_slow_command,
    received_reports,
    running_replicas,
    status_with_newest_log,
)
from rayraft.replica.administration import AdminRequest, CommitRepair, ReleaseHold, encode_admin_request
from rayraft.replica.faults.repair_decision import Goal, RepairStep, RepairVerdict, decide, furthest_stuck
from rayraft.replica.status import Stuck, repair_key

STUCK_CHECK_INTERVAL_SECONDS = 2.0  # interval between checks for stuck nodes
ADMIN_REQUEST_SECONDS = 10.0  # timeout for one attempt at an admin request


def stuck_command(reports: Reports) -> Stuck | None:
    """Return the command that the most advanced node is stuck on, or None if no node is stuck."""
    return furthest_stuck(running_replicas(reports).values())


def wait_for_leader(cluster: GroupActors, timeout_s: float = FOREVER) -> Stuck | None:
    """Wait as `GroupActors.leader` does, but also accept a stuck group that is waiting for an operator.

    Returns the command that the group is stuck on, or None. Raises NoQuorum, LostDisk or DamagedLog if a majority of
    the disks is unusable, or ReplayRefused if no node can rebuild the state.
    """
    end = time.monotonic() + timeout_s
    while True:
        try:
            cluster.leader(STUCK_CHECK_INTERVAL_SECONDS)
            return None
        except NoQuorum:
            with independent_deadline():  # the reports are needed even after the deadline
                reports = cluster.status()
            timed_out = time.monotonic() > end or deadline_expired()
            # Wait for all nodes or the timeout, because a node that is still starting may be able to apply the command.
            if timed_out or len(running_replicas(reports)) == len(reports):
                if is_stuck(reports):
                    return stuck_command(reports)
                if refusal := replay_refusal(reports):
                    raise ReplayRefused(f"{cluster.name!r} cannot serve: {refusal}") from None
            errors = [each.error for each in received_reports(reports).values()]
            refused = [error for error in errors if isinstance(error, (LostDisk, DamagedLog))]
            if len(refused) >= majority(len(reports)):
                raise refused[0] from None
            if timed_out:
                raise


def replay_refusal(reports: Reports) -> str:
    """Return why the log is not replayed, if a running node refuses it and none has a state to rebuild it from."""
    replicas = [each for node, each in running_replicas(reports).items() if node not in each.configuration.witnesses]
    refusals = [each.replay_refusal for each in replicas if each.replay_refusal]
    return refusals[0] if refusals and all(each.replay_refusal or each.diverged for each in replicas) else ""


def is_stuck(reports: Reports) -> bool:
    """Return whether a poison command blocks all running nodes other than witnesses, and at least one."""
    return stuck_command(reports) is not None and all(
        replica.stuck is not None or node in replica.configuration.witnesses
        for node, replica in running_replicas(reports).items()
    )


@deadline_from_timeout_argument
def skip_command(
    cluster: GroupActors, *, ignore_unreachable: bool = False, allow_acknowledged: bool = False, timeout: float = 120.0
) -> Stuck:
    """Make all nodes skip the command they are stuck on, so that the group is available again. Return the command.

    The command has no effect, and its caller gets CommandFailed. If any node has applied the command, there is nothing
    to skip, because the other nodes automatically adopt that node's state. The command is therefore held first, and
    skipped only if every member reports that it has not applied it.

    A command that does not return is first made a poison command, by killing the processes that run it.

    ``ignore_unreachable`` proceeds without unreachable members. If one of them has applied the command, it is rebuilt
    and the command's effect is undone. ``allow_acknowledged`` skips a command that a node applied before the command
    began to cause crashes, and that may thus have been acknowledged to its caller.

    Raises RayraftError if no command is stuck, only some members are stuck, or the command was applied in the meantime.
    Raises NoQuorum on timeout.
    """
    _interrupt_slow_command(cluster)
    stuck, _ = _wait_until_all_stuck(cluster)
    if stuck.place is None:
        raise RayraftError(
            f"{stuck}. It cannot be skipped because it is not known which command in the entry caused the crash"
        )
    repair = Repair(stuck.index, skipped=stuck.place)
    _repair(cluster, stuck, repair, ignore_unreachable=ignore_unreachable, allow_acknowledged=allow_acknowledged)
    return stuck


class StuckTarget(GroupTarget):
    """A group whose nodes are all stuck on a command, which the new class applies. Raises as `skip_command` does.

    A regular upgrade cannot help, because it is a command queued behind the stuck one.
    """

    def __init__(self, cluster: GroupActors, *, ignore_unreachable: bool, dry_run: bool = False) -> None:
        _wait_until_all_stuck(cluster)
        report = newest_class_report(cluster.quick_reports())
        super().__init__(cluster, report, ignore_unreachable=ignore_unreachable, dry_run=dry_run)

    def try_class(self, packed: bytes) -> int:
        return self.try_while_stuck(packed)[1]

    def try_while_stuck(self, packed: bytes) -> tuple[Stuck, int]:
        """Try the class on every reachable member. Return the stuck command and the current class version."""
        stuck, members = _wait_until_all_stuck(self._cluster)
        versions = self._try_on(members, packed)
        if failed := errors_by_node(versions):
            raise upgrade_error(min(failed), packed, failed[min(failed)])
        return stuck, int(max(versions.values()))

    def commit(self, replaces: int, packed: bytes) -> int:
        return repair_by_upgrade(self._cluster, packed, ignore_unreachable=self._ignore_unreachable)


def repair_by_upgrade(cluster: GroupActors, packed: bytes, *, ignore_unreachable: bool) -> int:
    """Upgrade to a packed class, and apply the command that all nodes are stuck on. Return the new class version."""
    stuck, replaces = StuckTarget(cluster, ignore_unreachable=ignore_unreachable).try_while_stuck(packed)
    _repair(cluster, stuck, Repair(stuck.index, upgrade=packed), ignore_unreachable=ignore_unreachable)
    if (version := newest_class_report(cluster.status()).version) <= replaces:
        raise UpgradeFailed(
            f"{cluster.name!r} is past {stuck.command} but still runs its old class: upgrade again to see why"
        )
    return version


@deadline_from_timeout_argument
def retry_command(cluster: GroupActors, *, timeout: float = 120.0) -> Stuck:
    """Make the stuck nodes retry their command after a library or machine was fixed. Return the command.

    If the command still crashes the nodes, they become stuck again after a few attempts. Raises the same errors as
    `skip_command`, and RayraftError if the command was skipped in the meantime.
    """
    reports = cluster.status()
    stuck = stuck_command(reports)
    if stuck is None:
        raise _not_stuck_error(cluster, reports)
    _send(cluster, decide(Goal(), running_replicas(reports)).requests)
    if _was_command_skipped(_wait_until_unstuck(cluster, stuck), stuck):
        raise RayraftError(
            f"{stuck.command} (entry {stuck.index}) was not applied because another operator skipped it. If you "
            "still need the command, call it again"
        )
    return stuck


# --- helpers ----------------------------------------------------------------------------------------------------------


def _interrupt_slow_command(cluster: GroupActors) -> None:
    """Kill the processes that a slow command occupies, until their nodes are stuck on it or a leader serves."""
    killed: set[NodeId] = set()
    for _ in poll():
        reports = cluster.status()
        occupied = nodes_in_slow_command(reports)
        if serving_leader(reports) is not None or not (occupied or killed):
            return
        if not occupied and is_stuck(reports) and killed <= running_replicas(reports).keys():
            return
        for node in occupied:
            restart_process(cluster.actor(node))
        killed.update(occupied)
    raise NoQuorum(f"the nodes of {cluster.name!r} have not given up their slow command yet: skip it again")


def _wait_until_all_stuck(cluster: GroupActors) -> tuple[Stuck, list[NodeId]]:
    """Wait until all reachable members are stuck. Return the `stuck_command` and those members.

    Until then, a node that is still starting may be able to apply the command, or get stuck on a later one.
    """
    for _ in poll():
        cluster.refresh()
        reports = cluster.status()
        up, newest, stuck = running_replicas(reports), status_with_newest_log(reports), stuck_command(reports)
        if newest is None or stuck is None:
            raise _not_stuck_error(cluster, reports)
        members = [node for node in non_witness_members(newest.configuration) if node in up]
        waiting = [node for node in members if up[node].stuck is None]
        if members and not waiting:
            return stuck, members
        error = _no_action_error(cluster, stuck, RepairStep(RepairVerdict.NOT_STUCK, waiting), reports)
    raise error


def _repair(
    cluster: GroupActors, stuck: Stuck, repair: Repair, *, ignore_unreachable: bool, allow_acknowledged: bool = False
) -> None:
    """Follow `decide` until ``repair`` is committed, and wait for it to take effect.

    Raises RayraftError if the repair is not allowed, or if the group has moved past the command without it.
    """
    goal = Goal(repair, ignore_unreachable, allow_acknowledged)
    unanswered = False  # whether a request for the repair may have been appended
    for _ in poll():
        cluster.refresh()
        reports = cluster.status()
        decision = decide(goal, running_replicas(reports))
        replies = _send(cluster, decision.requests)
        if any(isinstance(request, CommitRepair) for _, request in decision.requests):
            if replies == [Status.OK]:
                break
            unanswered |= replies not in ([Status.REFUSED], [Status.BUSY])
        elif decision.verdict is RepairVerdict.PAST:
            if _was_repair_applied(reports, repair):
                break
            raise _repair_too_late_error(stuck, repair, reports, unanswered)
        elif decision.verdict is RepairVerdict.APPLIED and not unanswered:
            raise _already_applied_error(stuck, repair, decision.nodes)
    else:
        _release_hold(cluster, reports)
        if unanswered:
            raise NoQuorum(
                f"no leader of {cluster.name!r} confirmed the repair in time, but it may still take effect: check "
                "that a majority of the nodes is up"
            )
        raise _no_action_error(cluster, stuck, decision, reports)
    _wait_until_unstuck(cluster, stuck)
    # Take a snapshot so that a restarting node does not reapply the command. Do not wait for slow nodes.
    cluster.take_snapshot(seconds_left() / len(cluster.nodes))


def _send(cluster: GroupActors, requests: Sequence[tuple[NodeId, AdminRequest]]) -> list[Status | None]:
    """Send admin requests and return the status of each, or None if it got no reply."""
    calls = [cluster.actor(node).order.remote(encode_admin_request(request)) for node, request in requests]
    answers = gather(dict(enumerate(calls)), ADMIN_REQUEST_SECONDS).values()
    return [Status(answer[0]) if isinstance(answer, bytes) and answer else None for answer in answers]


def _release_hold(cluster: GroupActors, reports: Reports) -> None:
    leading = newest_leader(reports)
    if leading is not None and leading.hold_index:
        _send(cluster, [(leading.leader, ReleaseHold(leading.hold_index))])


def _was_repair_applied(reports: Reports, repair: Repair) -> bool:
    return any(repair_key(repair) in status.honoured for status in running_replicas(reports).values())


def _was_command_skipped(reports: Reports, stuck: Stuck) -> bool:
    return stuck.place is not None and _was_repair_applied(reports, Repair(stuck.index, skipped=stuck.place))


def _join(nodes: list[NodeId]) -> str:
    return ", ".join(map(str, nodes))


def _already_applied_error(stuck: Stuck, repair: Repair, nodes: list[NodeId]) -> RayraftError:
    text = (
        f"{stuck.command} (entry {stuck.index}) was previously applied by node {_join(nodes)}, or was in its log at a "
        "power loss, so it may have been acknowledged to its caller. Find and undo what has changed since then, such "
        "as a library or a machine, then run `rayraft retry`."
    )
    if repair.upgrade:
        return UpgradeFailed(f"{text} The class was not upgraded, because it could give the command another result")
    return RayraftError(f"{text} To skip the command anyway, pass allow_acknowledged=True")


def _no_action_error(cluster: GroupActors, stuck: Stuck, decision: RepairStep, reports: Reports) -> RayraftError:
    """Return the error for a repair that timed out at ``decision``, before it could be committed."""
    text = f"no action was taken on {stuck.command} (entry {stuck.index})"
    if decision.verdict is RepairVerdict.NOT_STUCK and decision.nodes:
        return RayraftError(
            f"{text}: node {_join(decision.nodes)} may be able to apply it, in which case the others adopt its state "
            "automatically"
        )
    if decision.verdict is RepairVerdict.ABSENT:
        reasons = {node: _absence_reason(reports, node) for node in decision.nodes}
    elif decision.verdict is RepairVerdict.UNANSWERED:
        reasons = dict.fromkeys(decision.nodes, "it does not receive the leader's log")
    else:
        return NoQuorum(f"{text}: {cluster.name!r} has no stable leader. Check that a majority of the nodes is up")
    return RayraftError(
        f"{text}, because an unreachable node may have applied it ({format_node_reasons(reasons)}). Bring that node "
        "back. To proceed without it and undo anything it acknowledged, pass ignore_unreachable=True"
    )


def _absence_reason(reports: Reports, node: NodeId) -> str:
    leading, report = newest_leader(reports), reports.get(node)
    if leading is not None and not leading.configuration.has_member(node):
        return "it was removed after the command was logged"
    if report is None:
        return "it has no actor"
    return str(report if isinstance(report, Exception) else report.error or report.state.value)


def _repair_too_late_error(stuck: Stuck, repair: Repair, reports: Reports, unanswered: bool) -> RayraftError:
    """Return the error for a repair that came after the leader had moved past the command."""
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
        reports = cluster.status()
        if serving_leader(reports) is not None:
            return reports
        now = stuck_command(reports)
        if now is not None and _is_another_command(now, before):
            raise RayraftError(f"{before.command} was repaired, but the nodes are now stuck on another command: {now}")
    raise NoQuorum(f"{cluster.name!r} is not available yet. {now or 'Its nodes are starting'}")


def _is_another_command(now: Stuck, before: Stuck) -> bool:
    """A node that is only held has not identified the command, so its entry alone counts."""
    is_identified = now.place is not None and before.place is not None
    return now.index > before.index or (now.index == before.index and is_identified and now.place != before.place)


def _not_stuck_error(cluster: GroupActors, reports: Reports) -> RayraftError:
    if not received_reports(reports):
        return NoQuorum(
            f"no node of {cluster.name!r} is responding. If a command keeps crashing them, wait until "
            f"`rayraft status {cluster.name}` names it, then try again"
        )
    return RayraftError(
        f"{cluster.name!r} is not stuck on any command: see `rayraft status {cluster.name}` or cluster.status() for "
        "the state of its nodes"
    )
