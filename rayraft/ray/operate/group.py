"""The node actors of one group, and what they report."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from ray.exceptions import ActorDiedError

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.errors import CommandTimeout, NoQuorum, NoSuchGroup, RayraftError, StateDiverged
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.client.endpoints import RayEndpoints
from rayraft.ray.names import find_nodes
from rayraft.ray.operate.actors import ask, cause_of, failures, gather, result_of
from rayraft.ray.operate.deadlines import deadline, poll, seconds_left, sets_deadline
from rayraft.ray.spec import NodeReport
from rayraft.ray.wire import check_version
from rayraft.replica import ReplicaStatus
from rayraft.replica.divergence import Divergence

CLOSE_BEHIND = 100  # entries that a node under load may lack and still count as caught up
COMPARED_EVERY = 0.5  # seconds, while a state that differs may be replaced
NOT_KNOWN = (
    "the command that caused it is not known (yet): `rayraft status` names it once it is found. A command must depend "
    "on nothing but the state and its arguments"
)
COMPARE_SECONDS = 10.0  # for the nodes to compare the states that they have saved
Reports: TypeAlias = Mapping[NodeId, NodeReport | Exception]


class GroupActors:
    """The nodes of one group, as Ray actors. They may change meanwhile: `look_again` finds them again."""

    def __init__(self, name: str, handles: Mapping[NodeId, Any] | None = None) -> None:
        """Without ``handles``, Ray's head is asked for them. Raises NoSuchGroup."""
        self._name = name
        self._handles = find_nodes(name) if handles is None else dict(handles)

    @property
    def name(self) -> str:
        return self._name

    @property
    def nodes(self) -> list[NodeId]:
        return sorted(self._handles)

    def actor(self, node: NodeId) -> Any:
        """The Ray actor handle of one node."""
        return self._handles[node]

    def reports(self, timeout_s: float = 5.0) -> dict[NodeId, NodeReport | Exception]:
        """Return what each node reports, or why it did not within ``timeout_s`` seconds."""
        reports = self._answers("report", timeout_s)
        leader = newest_leader(reports)
        if leader is None or leader.configuration.members() == self.nodes:
            return reports
        self.look_again()  # somebody else has changed the members
        others = {node: handle.report.remote() for node, handle in self._handles.items() if node not in reports}
        reports |= gather(others, timeout_s)
        return {node: report for node, report in reports.items() if node in self._handles}

    def _answers(
        self, method: str, timeout_s: float = 5.0, enough: Callable[[Reports], bool] = lambda answers: False
    ) -> dict[NodeId, Any]:
        """Return the nodes' answers, see `ask`. If all actors are gone, ask those of the group that was started again.

        Raise WrongVersion if a node has a rayraft that does not work together with this one.
        """
        answers = ask(self._handles, method, timeout_s, enough)
        if _are_gone(answers):
            self.look_again()
            answers = ask(self._handles, method, timeout_s, enough)
        for report in answered(answers).values():
            if report.replica is not None:  # else its restart is what is needed
                check_version(self._name, report.protocol, report.oldest_protocol, report.host)
        return answers

    def status(self, timeout_s: float = 5.0) -> dict[NodeId, NodeReport | Exception]:
        return self.reports(timeout_s)

    @sets_deadline
    def leader(self, timeout_s: float = 30.0) -> NodeId:
        """Wait until a node leads and serves. Returns its id; raises NoQuorum after ``timeout_s`` seconds."""
        report, _ = self.leader_report(timeout_s)
        return report.node_id

    @sets_deadline
    def leader_report(self, timeout_s: float = 30.0) -> tuple[NodeReport, ReplicaStatus]:
        """Do as `leader`, and return what that node has reported."""
        timeout_s = seconds_left(timeout_s)
        for _ in poll():
            reports = self._answers("report", enough=lambda reports: serving_leader(reports) is not None)
            leader = serving_leader(reports)
            if leader is not None:
                return reports[leader.leader], leader
            self.look_again()
        raise NoQuorum(f"no leader of {self._name!r} within {timeout_s:.3g} s:\n{_explain(reports)}")

    def configuration(self) -> Configuration:
        """Return who votes, learns, witnesses and is preferred as leader. Raises NoQuorum."""
        _, status = self.leader_report()
        return status.configuration

    def quick_reports(self) -> dict[NodeId, NodeReport | Exception]:
        """Return the reports of the nodes that answer at once. If none does, wait longer."""
        return self._answers("report", enough=lambda reports: bool(answered(reports)))

    def look_again(self) -> None:
        """Find the nodes again, because somebody else may have changed the members."""
        with contextlib.suppress(NoSuchGroup):
            self._handles = find_nodes(self._name)

    @sets_deadline
    def digests(self, timeout_s: float = 30.0) -> dict[NodeId, tuple[int, str]]:
        """Return the applied index and the hash of the state of every node that answers and has a state."""
        return _digests_in(self._answers("digest", timeout_s))

    @sets_deadline
    def wait_until_equal(self, timeout_s: float = 30.0) -> dict[NodeId, tuple[int, str]]:
        """Wait until every node has applied the same commands and has the same state; return the index and the hash.

        Use it on a group without load: under load the nodes are never at one index. Nodes whose states differ compare
        them now, so that a wrong one is replaced.

        Raises StateDiverged if states differ all the same, and names the command if it is known. Raises CommandTimeout
        if nodes do not answer or have not applied the same after ``timeout_s`` seconds.
        """
        compared = False
        for _ in poll():
            answers = self._answers("digest", seconds_left())
            digests = _digests_in(answers)
            if len(answers) < len(self._handles) or failures(answers):
                self.look_again()
            elif len(set(digests.values())) <= 1:
                return digests
            elif _differing(digests):
                if not compared:
                    self._have_compared()
                    compared = True
                elif any(found.culprit and not found.by_majority for found in self._divergences()):
                    break  # nobody knows which state is right, so none will be replaced
                time.sleep(COMPARED_EVERY)
        raise self._not_equal(answers, timeout_s)

    def _have_compared(self) -> None:
        """Have the nodes compare their states soon: they do when the leader has saved its own."""
        leading = serving_leader(self.quick_reports())
        if leading is not None:
            result_of(self._handles[leading.leader].take_snapshot.remote(), 5.0)

    def _divergences(self) -> list[Divergence]:
        """Return what the nodes know of differences that are not over."""
        found = [status.divergence for status in running(self.quick_reports()).values()]
        return [divergence for divergence in found if divergence is not None and not divergence.over]

    def _not_equal(self, answers: Mapping[NodeId, Any], timeout_s: float) -> RayraftError:
        digests = _digests_in(answers)
        differing = _differing(digests)
        if differing:
            told = max(map(str, self._divergences()), key=len, default="")
            same = f"nodes {differing} have applied the log up to entry {digests[differing[0]][0]} and have different"
            return StateDiverged(f"{self._name!r} is not equal on all nodes: {told or f'{same} states; {NOT_KNOWN}'}")
        lines = [
            f"  node {node}: {f'has applied entry {digests[node][0]}' if node in digests else cause_of(answer)}"
            for node, answer in sorted(answers.items())
        ]
        return CommandTimeout(
            f"the nodes of {self._name!r} did not come to the same state within {timeout_s:g} s. Under load they never "
            "do: call this when no commands are sent, or give it a longer timeout_s\n" + "\n".join(lines)
        )

    def wait_until_all_have(self, timeout_s: float) -> None:
        """Wait until every node that answers has in its log what the leader has now, or the time is over."""
        goal = 0
        for _ in poll(timeout_s):
            reports = self.quick_reports()
            newest = newest_leader(reports)
            goal = goal or (newest.last_index if newest else 0)
            if all(status.last_index >= goal for status in running(reports).values()):
                return

    def take_snapshot(self, timeout_s: float = 600.0) -> dict[NodeId, str]:
        """Have every node save its state and cut its log: one after the other, the leader last.

        So there is always a majority that is not busy with it. After ``timeout_s`` seconds a node is left to finish
        alone. Returns the nodes that have not finished, and why.
        """
        with deadline(timeout_s):
            leading = serving_leader(self.quick_reports())
        leader = leading.leader if leading is not None else NO_NODE
        failed: dict[NodeId, str] = {}
        goals: dict[NodeId, int] = {}
        for node in sorted(self._handles, key=lambda node: (node == leader, node)):
            with deadline(timeout_s):
                goal = result_of(self._handles[node].take_snapshot.remote(), 30.0)
                if isinstance(goal, Exception):
                    failed[node] = cause_of(goal)
                    continue
                for _ in poll():
                    report = self._report(node)
                    if not _is_saving(report, goal):
                        break
            if _why_not_saved(report, goal):
                goals[node] = goal
        with deadline(timeout_s):
            return dict(sorted((failed | self._not_compared(goals)).items()))

    def _report(self, node: NodeId) -> NodeReport | Exception:
        found: NodeReport | Exception = result_of(self._handles[node].report.remote(), 5.0)
        return found

    def _not_compared(self, goals: Mapping[NodeId, int]) -> dict[NodeId, str]:
        """Return the nodes whose snapshots do not count yet, and why.

        States are compared only when the leader, too, has saved its own.
        """
        for _ in poll(COMPARE_SECONDS):
            reasons = {node: _why_not_saved(self._report(node), goal) for node, goal in goals.items()}
            if not any(reasons.values()):
                break
        return {node: reason for node, reason in reasons.items() if reason}

    def admit(self, node: NodeId, actor: Any) -> None:
        """Add a node that was just started."""
        self._handles[node] = actor

    def dismiss(self, node: NodeId) -> Any:
        """Forget a node that is being ended. Returns its actor, if it has one."""
        return self._handles.pop(node, None)


def client_of(group: GroupActors, config: ClientConfig | None = None) -> Client:
    """Return a new client of the group. The caller closes it."""
    return Client(RayEndpoints(group.name, group._handles), config or ClientConfig())


# --- what the states say ----------------------------------------------------------------------------------------------


def _digests_in(answers: Mapping[NodeId, Any]) -> dict[NodeId, tuple[int, str]]:
    """Return the applied index and the hash of the nodes that have answered and have a state."""
    found = {node: answer for node, answer in answers.items() if not isinstance(answer, Exception)}
    return {node: (index, digest.hex()) for node, (index, digest) in found.items() if digest}


def _differing(digests: Mapping[NodeId, tuple[int, str]]) -> list[NodeId]:
    """Return nodes that have applied the same and have different states."""
    by_index: dict[int, dict[NodeId, str]] = {}
    for node, (index, digest) in digests.items():
        by_index.setdefault(index, {})[node] = digest
    return next((sorted(there) for there in by_index.values() if len(set(there.values())) > 1), [])


# --- what the reports say ---------------------------------------------------------------------------------------------


def _are_gone(answers: Mapping[NodeId, Any]) -> bool:
    """Return whether no node answered, and Ray knows that at least one actor is dead for good."""
    errors = failures(answers).values()
    return len(errors) == len(answers) and any(isinstance(error, ActorDiedError) for error in errors)


def answered(reports: Reports) -> dict[NodeId, NodeReport]:
    return {node: report for node, report in reports.items() if isinstance(report, NodeReport)}


def running(reports: Reports) -> dict[NodeId, ReplicaStatus]:
    """Return the status of each node that takes part."""
    return {node: report.replica for node, report in answered(reports).items() if report.replica is not None}


def founders(reports: Reports) -> set[NodeId]:
    """Return the voters with which the group was founded."""
    return {voter for report in answered(reports).values() if report.identity for voter in report.identity.voters}


def newest_leader(reports: Reports) -> ReplicaStatus | None:
    """Return the status of the leader of the newest term."""
    leaders = [status for status in running(reports).values() if status.role == "leader"]
    return max(leaders, key=lambda status: status.term, default=None)


def newest_log(reports: Reports) -> ReplicaStatus | None:
    """Return the status of the node with the newest log, which knows best who the members are."""
    return max(running(reports).values(), key=lambda status: (status.term, status.last_index), default=None)


def serving_leader(reports: Reports) -> ReplicaStatus | None:
    """Return the status of the leader of the newest term, if it serves: it has then applied its no-op."""
    newest = newest_leader(reports)
    return newest if newest is not None and newest.serves else None


def newest_of(reports: Reports) -> NodeReport:
    """Return the report of a node with the newest version of the class: others may be behind."""
    found = answered(reports).values()
    if not found:
        raise NoQuorum(f"no node of the group answers:\n{_explain(reports)}")
    return max(found, key=lambda report: report.version)


def _is_saving(report: NodeReport | Exception, goal: int) -> bool:
    """Return whether the node is still saving a state as new as ``goal``.

    A busy group begins the next snapshot as soon as one is finished.
    """
    replica = report.replica if isinstance(report, NodeReport) else None
    return replica is not None and replica.saving and replica.snapshot < goal


def _why_not_saved(report: NodeReport | Exception, goal: int) -> str:
    """Return why the log is not cut behind a state as new as ``goal``; an empty text if it is.

    A witness has no state, and cuts its log later.
    """
    if isinstance(report, Exception):
        return str(report)
    replica = report.replica
    if replica is None or replica.diverged:
        return str(report.error or report.state.value)
    if replica.snapshot >= goal or (report.node_id in replica.configuration.witnesses and not replica.saving):
        return ""
    if replica.saving:
        return "it is still saving its state"
    return replica.snapshot_error or "it has saved its state, and will cut its log once a majority has the same one"


def _explain(reports: Reports) -> str:
    return "\n".join(
        f"  node {node}: {report}"
        if isinstance(report, Exception)
        else f"  node {node}: {report.state.value}"
        + (f", {report.replica.role} in term {report.replica.term}" if report.replica else "")
        + (f", {report.error}" if report.error else "")
        for node, report in sorted(reports.items())
    )
