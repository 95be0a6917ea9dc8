"""Take snapshots before nodes stop, so that they replay nothing when they start, possibly with other packages.

A class upgrade ends with such snapshots too.
"""

import logging
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

import msgspec

from rayraft.errors import LostDisk, NoQuorum, RayraftError, WrongVersion
from rayraft.machine.calls import warn_once
from rayraft.raft.quorum import majority
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.admin.actors import error_message, format_node_reasons, gather
from rayraft.ray.admin.deadlines import FOREVER, deadline, independent_deadline, poll
from rayraft.ray.admin.group import GroupActors, serving_leader
from rayraft.ray.admin.notices import announce
from rayraft.ray.dispatch import call_node
from rayraft.ray.reports import Reports, received_reports, running_replicas
from rayraft.ray.spec import NodeState
from rayraft.replica import ReplicaStatus
from rayraft.replica.snapshots.planned_snapshots import SnapshotProgress

log = logging.getLogger("rayraft")
STALL_SECONDS = 2.0  # the wait for a report, for an election, and for a node that receives no entries
POLL_SECONDS = 0.02
# The limits of a wait without a timeout.
IDLE_SECONDS = 20.0  # for a call, and for the comparison while no node works
UPLOAD_IDLE_SECONDS = 60.0  # for one request to the archive's store
MAX_LEADERS = 4  # each needs new snapshots, whose pauses may cause the next election
HOLD_RENEWAL_SECONDS = 5.0
TOO_SLOW_MESSAGE = "it did not finish in time"


class StopSnapshots:
    """The snapshots for one stop of a group's nodes.

    1. A snapshot that fails causes a warning, and never prevents the stop.
    2. With ``hold_s``, the snapshots cover the leader's whole log as of a moment at which it already held commands.
       They stay held for ``hold_s`` seconds after `take`, within which the caller stops the nodes.
    3. Without a timeout, the wait ends once nothing makes progress. The hold is renewed, so it still expires soon.
    """

    def __init__(self, group: GroupActors, *, hold_s: float = 0.0) -> None:
        self._group, self._hold_s = group, hold_s
        self._holding: set[NodeId] = set()
        self._leader, self._goal = NO_NODE, 0
        self._reports: Reports = {}  # the latest
        self._is_unlimited, self._held_at = False, 0.0

    def take(
        self, timeout_s: float = FOREVER, nodes: Collection[NodeId] | None = None, *, upload: bool = False
    ) -> bool:
        """Record a snapshot on ``nodes``, or on all. With ``upload``, also put the leader's into the archive.

        Return whether all of that succeeded.
        """
        problem = self.take_quietly(timeout_s, nodes, upload=upload)
        statuses = self._final_statuses()
        warnings = dict(each for status in statuses for each in status.warnings)
        for warning in warnings.values():  # a short program may have had no reply since they were found
            warn_once(warning)
        known = [status.divergence.culprit for status in statuses if status.divergence and not status.divergence.over]
        lost = self._of_members(_nodes_without_data(self._reports, nodes))
        if lost:
            log.warning(
                f"{self._group.name!r} has nodes without their data ({format_node_reasons(lost)}). Without a majority "
                "of its directories, it cannot start again as it is: use `rayraft recover` if one is left, and "
                "otherwise restore a backup or an archive"
            )
        elif problem and known:
            log.warning(
                f"a snapshot of {self._group.name!r} was skipped ({problem}), and its replicas have diverged"
                f"{f' ({max(known, key=len)})' if any(known) else ''}. The next start replays commands, which may "
                "give a state that differs from what callers were told. Fix the commands, and check the data"
            )
        elif problem and any(status.replay_refusal for status in statuses):
            log.warning(
                f"a snapshot of {self._group.name!r} was skipped ({problem}), because nodes refuse to replay its log. "
                "No data is lost. Start it with the old packages, or with a lower replay_check"
            )
        elif problem:
            log.warning(
                f"a snapshot of {self._group.name!r} was skipped ({problem}). If its data directories are intact, "
                "the next start replays commands from them. Before you upgrade packages, shut the group down while it "
                "is healthy, and without a timeout"
            )
        return not problem and not lost

    def take_quietly(self, timeout_s: float, nodes: Collection[NodeId] | None = None, *, upload: bool = False) -> str:
        """Like `take`, but without warnings. Return what failed, which is empty if nothing did."""
        self._is_unlimited = timeout_s == FOREVER
        try:
            with deadline(timeout_s):
                return self._take(IDLE_SECONDS if self._is_unlimited else timeout_s, nodes, upload)
        except WrongVersion:  # whose advice is to shut the group down
            return "it runs an incompatible version of rayraft"
        except RayraftError as error:
            return str(error)

    def _final_statuses(self) -> list[ReplicaStatus]:
        """Return the statuses, the leader's last. It is asked again, because verifying a snapshot compares states."""
        reports = self._reports
        if serving_leader(reports) is not None:
            with suppress(RayraftError), independent_deadline(STALL_SECONDS):
                newer = self._group._call_nodes("report", STALL_SECONDS, lambda some: serving_leader(some) is not None)
                reports = {**reports, **received_reports(newer)}
        return sorted(running_replicas(reports).values(), key=lambda status: status.serves)

    def end_hold(self, after_s: float = 0.0) -> None:
        """Let the group accept commands again after ``after_s`` seconds, if it is still running."""
        with independent_deadline(STALL_SECONDS):
            self._call(self._holding, "hold_commands", after_s)

    def _hold(self, seconds: float) -> None:
        """Hold commands for the next ``seconds`` of the wait, and for the stop after it."""
        self._call(self._holding, "hold_commands", seconds + self._hold_s)
        self._held_at = time.monotonic()

    def _poll(self) -> Iterator[None]:
        """Drive a wait. If it has no timeout, keep the hold in force and tell the user."""
        announce_at = time.monotonic() + IDLE_SECONDS
        for _ in poll(pause=POLL_SECONDS):
            if self._is_unlimited and time.monotonic() - self._held_at > HOLD_RENEWAL_SECONDS:
                with deadline(STALL_SECONDS):  # a node may have failed
                    self._hold(IDLE_SECONDS)
                if self._held_at > announce_at:
                    announce_at = FOREVER
                    announce(f"{self._group.name!r}: still waiting for its snapshot. A timeout would limit this wait")
            yield

    def _call(self, nodes: Collection[NodeId], operation: str, *arguments: Any) -> dict[NodeId, Any]:
        actors = {node: self._group.actor(node) for node in self._group.nodes if node in nodes}
        with deadline(IDLE_SECONDS if self._is_unlimited else FOREVER):
            return gather({node: call_node(actor, operation, *arguments) for node, actor in actors.items()})

    def _take(self, timeout_s: float, nodes: Collection[NodeId] | None, upload: bool) -> str:
        """Do the work of `take`. Return a description of what failed, which is empty if nothing did."""
        reports, leader = self._wait_for_leader()
        healthy = _healthy_nodes(reports)
        members = leader.configuration.members()
        wanted = {node for node in members if nodes is None or node in nodes}
        wanted -= {*leader.configuration.witnesses}  # they have no state
        failed = dict.fromkeys(wanted - healthy, "it is down or halted")
        upload = upload and leader.archive is not None and not leader.archive.fenced
        uploaders = {leader.leader} if upload else set()
        targets = (wanted & healthy) | uploaders
        if not targets:
            return format_node_reasons(self._of_members(failed))
        if self._hold_s:
            self._holding = targets | {leader.leader}  # any of them may become the leader
            self._hold(timeout_s)
        failed |= self._record(targets, healthy)
        problems = []
        skipped = self._of_members(failed)
        if skipped:
            problems.append(format_node_reasons(skipped))
        if upload:
            upload_problem = self._upload(targets - failed.keys())
            if upload_problem:
                problems.append(f"its archive: {upload_problem}")
        return "; ".join(problems)

    def _of_members(self, failed: dict[NodeId, str]) -> dict[NodeId, str]:
        """Leave out the nodes that have been removed meanwhile, as in a drain. They never replay their logs."""
        if failed:
            with suppress(RayraftError), independent_deadline(STALL_SECONDS):
                configuration = self._group.configuration()
                return {node: reason for node, reason in failed.items() if configuration.has_member(node)}
        return failed

    def _wait_for_leader(self) -> tuple[Reports, ReplicaStatus]:
        """Raises NoQuorum, at once if too few nodes are healthy to verify a snapshot."""
        for _ in poll(STALL_SECONDS):
            reports = self._reports = self._group._call_nodes(
                "report", STALL_SECONDS, lambda some: _can_verify(some) and serving_leader(some) is not None
            )
            if not _can_verify(reports):
                raise NoQuorum("too many of its nodes are down or halted")
            if (leader := serving_leader(reports)) is not None:
                return reports, leader
        raise NoQuorum("it has no leader")

    def _record(self, targets: set[NodeId], nodes: set[NodeId]) -> dict[NodeId, str]:
        """Return the ``targets`` that record no snapshot, with reasons. The leader is among ``nodes``."""
        failed: dict[NodeId, str] = {}
        progressed: dict[NodeId, tuple[int, float]] = {}  # the applied index, and since when the node waits there
        waiting, term, to_verify, led_at = set(targets), 0, 0, time.monotonic()
        leaders, active_at = 0, led_at
        for _ in self._poll():
            goals = {node: self._goal if node in waiting else 0 for node in nodes - failed.keys() | {self._leader}}
            answers = self._advance(goals, to_verify)
            now = time.monotonic()
            for node, answer in answers.items():
                if reason := error_message(answer) if isinstance(answer, Exception) else answer.error:
                    active_at = active_at if node in failed else now  # the others have waited for its answer
                    failed.setdefault(node, reason)
            progress = {node: each for node, each in answers.items() if isinstance(each, SnapshotProgress)}
            for node, each in progress.items():
                applied, since = progressed.get(node, (-1, now))
                if each.is_working or applied < each.applied <= self._goal:
                    active_at = now
                if applied != each.applied or not each.is_waiting_for_log:
                    progressed[node] = each.applied, now
                elif now - since > STALL_SECONDS:
                    failed[node] = "it has not caught up with the log"
                if each.is_recorded and goals[node]:
                    waiting.discard(node)
            for node, each in progress.items():
                led_at = now if each.leader_term else led_at
                if each.leader_term > term:  # its log may differ from its predecessor's
                    self._leader, self._goal, term, waiting = node, each.last_index, each.leader_term, set(targets)
                    leaders, active_at = leaders + 1, now
            if waiting <= failed.keys():
                break
            if self._is_unlimited and (now - active_at > IDLE_SECONDS or leaders > MAX_LEADERS):
                reason = "its leader keeps changing" if leaders > MAX_LEADERS else "it makes no progress"
                return {node: failed.get(node, reason) for node in waiting}
            if now - led_at > STALL_SECONDS:
                raise NoQuorum("it has lost its leader")
            to_verify = max((progress[node].unverified_index for node in waiting if node in progress), default=0)
        return {node: failed.get(node, TOO_SLOW_MESSAGE) for node in waiting}

    def _advance(self, goals: dict[NodeId, int], to_verify: int) -> dict[NodeId, SnapshotProgress | Exception]:
        actors = {node: self._group.actor(node) for node in self._group.nodes if node in goals}
        calls = {node: call_node(actors[node], "advance_snapshot", goals[node], to_verify) for node in actors}
        with deadline(IDLE_SECONDS if self._is_unlimited else FOREVER):
            answers = gather(calls)
        return {
            node: each if isinstance(each, Exception) else msgspec.convert(each, SnapshotProgress)
            for node, each in answers.items()
        }

    def _upload(self, recorded: set[NodeId]) -> str:
        """Return the reason if the archive does not get the leader's snapshot."""
        if self._leader not in recorded:
            return "the leader has no snapshot"
        requests, check_at = -1, time.monotonic()
        for _ in self._poll():
            answer = self._call([self._leader], "archive_snapshot", self._goal)[self._leader]
            if answer is not None:
                return error_message(answer) if isinstance(answer, Exception) else str(answer)
            if self._is_unlimited and time.monotonic() >= check_at:
                before, requests = requests, self._archive_requests()
                if requests == before:
                    return "the upload makes no progress"
                check_at = time.monotonic() + UPLOAD_IDLE_SECONDS
        return TOO_SLOW_MESSAGE

    def _archive_requests(self) -> int:
        """Return how many requests the leader has sent to the store. A snapshot takes one for each of its parts."""
        reports = self._group._call_nodes("report", IDLE_SECONDS, lambda some: self._leader in running_replicas(some))
        status = running_replicas(reports).get(self._leader)
        return status.archive.requests if status is not None and status.archive is not None else 0


def _nodes_without_data(reports: Reports, nodes: Collection[NodeId] | None) -> dict[NodeId, str]:
    """Return those of ``nodes``, or of all, whose data is gone, with reasons. A node that is joining has had none."""
    received = received_reports(reports)
    is_all_blank = all(report.state is NodeState.BLANK for report in received.values())
    return {
        node: f"{report.directory} is missing, empty or replaced"
        for node, report in received.items()
        if (nodes is None or node in nodes) and (isinstance(report.error, LostDisk) or is_all_blank)
    }


def _healthy_nodes(reports: Reports) -> set[NodeId]:
    return {node for node, status in running_replicas(reports).items() if not status.diverged and status.stuck is None}


def _can_verify(reports: Reports) -> bool:
    """Return whether a majority of the voters that store the state is healthy."""
    newest = max(running_replicas(reports).values(), key=lambda status: status.commit, default=None)
    if newest is None:
        return False
    voters = newest.configuration.all_voters() - set(newest.configuration.witnesses)
    return len(voters & _healthy_nodes(reports)) >= majority(len(voters))
