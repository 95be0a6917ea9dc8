"""Operators' orders, while others give the same ones or a node does not answer.

The actors are scripted, without Ray.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from ray.exceptions import ActorDiedError

from rayraft.errors import BadConfiguration, DiskFailed, MembershipRefused, NoQuorum, NotEnoughMachines
from rayraft.machine.wire.requests import Status, reply
from rayraft.raft.membership import check_ids_not_reused, enter_joint, leave_joint, with_preferred_leaders
from rayraft.raft.ready import ProposalRefused, RaftConfig
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import actors, deadlines, leader_requests, membership, scale_and_restart
from rayraft.ray.admin.backup import take_backup
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.membership import NewNode
from rayraft.ray.discovery.binding import Binding
from rayraft.ray.machines.placement import Machine, Place
from rayraft.ray.machines.view import MachineView
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.replica import ReplicaConfig
from rayraft.replica.administration import AdminRequest, ChangeMembers, PreferLeaders
from rayraft.storage.guards.identity import Identity
from tests.disks import support as disks

THREE = Configuration(voters=(1, 2, 3), highest_id=3)
_orders: msgspec.msgpack.Decoder[AdminRequest] = msgspec.msgpack.Decoder(AdminRequest)


class Actor:
    """A node. ``actor.method.remote(...)`` returns a call that `gather` makes, or raises what the test says."""

    def __init__(self, group: ScriptedGroup, node: NodeId, replaces: NodeId = 0) -> None:
        self.group, self.node, self.replaces = group, node, replaces

    def __getattr__(self, method: str) -> Any:
        return SimpleNamespace(remote=lambda *arguments: lambda: getattr(self, f"on_{method}")(*arguments))

    def on_report(self) -> NodeReport:
        match = dict.fromkeys(self.group.now.members(), 9)
        replica: Any = SimpleNamespace(configuration=self.group.now, match=match, commit=9, applied=9)
        if self.node not in self.group.now.members():
            return NodeReport(self.node, NodeState.REMOVED, None, None, 0, "", {}, "", 0, 0, None)
        return NodeReport(
            self.node, NodeState.RUNNING, None, None, 1, "", {}, "", 0, 0, replica, replaces=self.replaces
        )

    def on_order(self, data: bytes) -> bytes:
        self.group.asked.append(self.node)
        if self.node in self.group.hanging:
            raise TimeoutError("no answer")
        return self.group.on_order(_orders.decode(data))

    def on_retire(self, cluster_id: str | None = None) -> None:
        self.group.retired.append(self.node)

    def on_stop(self) -> None: ...


class ScriptedGroup:
    """Carries out each order at once, by the rules of the core. Somebody else may act before each of them."""

    name = "scripted"
    _binding = Binding(name)

    def __init__(self, configuration: Configuration = THREE) -> None:
        self.now = configuration
        self.actors: dict[NodeId, Actor] = {node: Actor(self, node) for node in configuration.members()}
        self.ended: list[NodeId] = []
        self.retired: list[NodeId] = []  # whose disks are marked
        self.leaders: list[NodeId] = [1]  # one look after the other
        self.hanging: set[NodeId] = set()
        self.asked: list[NodeId] = []  # to carry out an order
        self.meanwhile: list[Callable[[], object]] = []
        self.refusals: list[str] = []  # of the next orders, empty for one that is not refused

    @property
    def nodes(self) -> list[NodeId]:
        return sorted(self.actors)

    def actor(self, node: NodeId) -> Any:
        return self.actors[node]

    def leader(self, timeout_s: float = 30.0) -> NodeId:
        return self.leaders.pop(0) if len(self.leaders) > 1 else self.leaders[0]

    def leader_report(self, timeout_s: float = 30.0) -> tuple[NodeReport, Any]:
        report = self.actors[self.leader()].on_report()
        return report, report.replica

    def configuration(self) -> Configuration:
        return self.leader_report()[1].configuration  # type: ignore[no-any-return]

    def status(self, timeout_s: float = 5.0) -> dict[NodeId, NodeReport | Exception]:
        return {node: actor.on_report() for node, actor in self.actors.items()}

    def admit(self, node: NodeId, actor: Actor) -> None:
        self.actors[node] = actor

    def dismiss(self, node: NodeId) -> Actor | None:
        self.ended.append(node)
        return self.actors.pop(node, None)

    def on_order(self, order: AdminRequest) -> bytes:
        if self.meanwhile:
            self.meanwhile.pop(0)()
        try:
            if self.refusals and (refusal := self.refusals.pop(0)):
                raise ProposalRefused(refusal)
            if isinstance(order, ChangeMembers):
                order.check_conditions(self.now)
                check_ids_not_reused(self.now, order.changes)
                self.now = leave_joint(enter_joint(self.now, order.changes, auto_leave=True))
            elif isinstance(order, PreferLeaders):
                self.now = with_preferred_leaders(self.now, order.nodes)
        except ProposalRefused as error:
            return reply(Status.REFUSED, str(error).encode())
        return reply(Status.OK)

    def member_homes(self) -> dict[NodeId, Place]:
        return {node: Place("", f"m{node}") for node in self.now.members()}

    def refresh(self) -> None: ...

    def become(self, **changed: Any) -> None:
        """Change the members, as somebody else would."""
        self.now = msgspec.structs.replace(self.now, **changed)


def scripted_gather(calls: Mapping[NodeId, Callable[[], Any]], timeout_s: float) -> dict[NodeId, Any]:
    def made(call: Callable[[], Any]) -> Any:
        try:
            return call()
        except Exception as error:
            return error

    return {node: made(call) for node, call in calls.items()}


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(actors, "gather", scripted_gather)
    monkeypatch.setattr(deadlines, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(membership, "REMOVAL_NOTICE_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(scale_and_restart.ray, "kill", lambda actor, no_restart: None)  # all modules have the same
    monkeypatch.setattr(membership, "machine_view", lambda _: MachineView(()))
    monkeypatch.setattr(membership, "accepts_tasks", lambda _: False)
    monkeypatch.setattr(membership, "_member_locations", lambda cluster, _: cluster.member_homes())
    with deadlines.deadline(20.0):
        yield ScriptedGroup()


@pytest.fixture
def joins(group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch) -> list[NodeId]:
    """Return the ids of the nodes that were started, each one above those that its operator has seen."""
    started: list[NodeId] = []

    def join(*_: Any) -> tuple[NodeSpec, str]:
        node = max(group.now.highest_id, *group.nodes) + 1
        started.append(node)
        group.admit(node, Actor(group, node))
        return replace(pattern(), node_id=node), "c"

    monkeypatch.setattr(membership, "_start_node", join)
    monkeypatch.setattr(membership, "wait_for_capacity", lambda *_: None)
    return started


SILENT = "no quorum of the new voters is responding (unreachable: {}). Start those nodes first"


@pytest.mark.parametrize("refusal", [SILENT.format([3, 4]), "node 4 is 5000 entries behind. Add it as a learner"])
def test_add_node_waits_for_a_learner_that_stalls_after_catching_up(
    group: ScriptedGroup, joins: list[NodeId], refusal: str
) -> None:
    group.refusals = ["", refusal, refusal]
    assert membership.add_member(group, NewNode()) == 4
    assert group.now.voters == (1, 2, 3, 4)


@pytest.mark.parametrize(("silent", "timeout_s"), [([2, 3], 20.0), ([4], -1.0)])
def test_promotion_is_refused_for_other_silent_nodes_or_after_the_timeout(
    group: ScriptedGroup, silent: list[NodeId], timeout_s: float
) -> None:
    begun(group, 4)
    group.refusals = [SILENT.format(silent)]
    with pytest.raises(MembershipRefused, match="unreachable"), deadlines.deadline(timeout_s):
        membership.finish_replacement(group, 3, 4)


# --- two that replace one node ----------------------------------------------------------------------------------------


def begun(group: ScriptedGroup, *nodes: NodeId) -> None:
    """Start ``nodes`` as learners to replace node 3, each by another operator."""
    group.become(learners=nodes, highest_id=max(nodes))
    group.actors |= {node: Actor(group, node, replaces=3) for node in nodes}


def test_loser_of_concurrent_node_replacements_removes_its_learner(group: ScriptedGroup) -> None:
    """The new node of the other operator must not stay as a learner for ever."""
    begun(group, 4, 5)
    group.meanwhile = [lambda: group.become(voters=(1, 2, 5), learners=(4,))]
    with pytest.raises(MembershipRefused, match=r"already replaced node 3 .*voters: 1, 2, 5.*node 4"):
        membership.replace(group, NewNode(replaces=3, operator_requested=True))
    assert (group.now.voters, group.now.learners) == ((1, 2, 5), ())
    assert group.ended == [4]


def test_replace_succeeds_if_another_client_finished_the_replacement(group: ScriptedGroup) -> None:
    begun(group, 4)
    group.meanwhile = [lambda: group.become(voters=(1, 2, 4), learners=())]
    assert membership.replace(group, NewNode(replaces=3, operator_requested=True)) == 4
    assert group.now.voters == (1, 2, 4)
    assert group.ended == [3]


# --- two that add nodes -----------------------------------------------------------------------------------------------


def test_add_member_retries_with_a_new_id_after_an_id_conflict(group: ScriptedGroup, joins: list[NodeId]) -> None:
    """The operator cannot choose the id, so an error about it would not help."""
    group.meanwhile = [lambda: group.become(voters=(1, 2, 3, 5), highest_id=5)]
    assert membership.add_member(group, NewNode()) == 6
    assert joins == [4, 6]
    assert group.ended == group.retired == [4]
    assert group.now.voters == (1, 2, 3, 5, 6)


def test_id_conflict_with_an_explicit_directory_raises_with_advice(group: ScriptedGroup, joins: list[NodeId]) -> None:
    group.meanwhile = [lambda: group.become(voters=(1, 2, 3, 5), highest_id=5)]
    with pytest.raises(MembershipRefused, match=r"node 4 was not added because another client.*different directory"):
        membership.add_member(group, NewNode(directory="/disk"))
    assert group.ended == joins == [4]


def test_add_member_does_not_retry_other_rejections(group: ScriptedGroup, joins: list[NodeId]) -> None:
    group.refusals = ["no quorum of the new voters answers"]
    with pytest.raises(MembershipRefused, match="no quorum of the new voters"):
        membership.add_member(group, NewNode())
    assert group.ended == joins == [4]


def scale(group: ScriptedGroup, nodes: int) -> Configuration:
    return scale_and_restart.scale(cast("Any", group), nodes, scale_and_restart.ignore_progress)


def test_scale_up_adds_new_voters(group: ScriptedGroup, joins: list[NodeId]) -> None:
    assert scale(group, 5).voters == (1, 2, 3, 4, 5)


def test_failed_scale_up_removes_only_its_own_learners(group: ScriptedGroup, joins: list[NodeId]) -> None:
    group.become(learners=(4,), highest_id=4)
    group.actors[4] = Actor(group, 4)
    group.refusals = ["", "", "no quorum of the new voters answers"]
    with pytest.raises(MembershipRefused, match="no quorum of the new voters"):
        scale(group, 7)
    assert (group.now.voters, group.now.learners) == ((1, 2, 3), (4,))
    assert sorted(group.ended) == [5, 6, 7]


def test_learner_cleanup_times_out_quickly_without_a_leader(
    group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator who scales a group that is shut down meanwhile must not wait long for its leader again."""

    def leader(timeout_s: float = 30.0) -> NodeId:
        raise NoQuorum(f"no leader within {timeout_s} s")

    monkeypatch.setattr(group, "leader", leader)
    membership.remove_learners(group, [])
    with pytest.raises(NoQuorum, match=r"within 5\.0 s"):
        membership.remove_learners(group, [4])


def test_scale_does_not_overwrite_a_concurrent_membership_change(group: ScriptedGroup, joins: list[NodeId]) -> None:
    """It must neither remove the voters that another operator added, nor bring back those that were removed."""
    group.meanwhile = [list, lambda: group.become(voters=(1, 2, 3, 8, 9), highest_id=9)]
    with pytest.raises(MembershipRefused, match="another client changed the voters to 1, 2, 3, 8, 9"):
        scale(group, 5)
    assert group.now == Configuration(voters=(1, 2, 3, 8, 9), highest_id=10)


# --- what can not be --------------------------------------------------------------------------------------------------


def test_set_members_rejects_a_node_as_both_voter_and_learner(group: ScriptedGroup) -> None:
    """Otherwise node 3 would silently be demoted."""
    with pytest.raises(MembershipRefused, match=r"\[3\] cannot be both voters and learners"):
        membership.set_members(group, [1, 2, 3], [3])
    assert group.now == THREE


def test_unknown_machine_error_lists_the_available_machines(
    group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines = [Machine(Place("", f"10.0.0.{i}"), f"10.0.0.{i}", f"host-{i}", {}, ()) for i in (1, 2)]
    monkeypatch.setattr(membership, "alive_machines", lambda label: machines)
    monkeypatch.setattr(membership, "wait_for_machines", lambda *_: None)
    monkeypatch.setattr(membership, "_member_locations", lambda *_: {})
    with pytest.raises(NotEnoughMachines, match=r"named 'nowhere' is up \(up: 10\.0\.0\.1, 10\.0\.0\.2"):
        membership._choose_machine(group, pattern(), group.now, NewNode(machine="nowhere"))


def pattern() -> NodeSpec:
    return NodeSpec("scripted", 1, "data/node-1", b"", ReplicaConfig(raft=RaftConfig(node_id=1)))


def test_node_start_timeout_raises_membership_refused(group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    class Late(Actor):
        def on_join(self, cluster_id: str) -> NodeReport:
            raise TimeoutError("no answer within 1.0 s")

    def create(spec: NodeSpec) -> Actor:
        return Late(group, spec.node_id)

    report = replace(
        group.actors[1].on_report(), identity=Identity(group="g", cluster_id="c", node_id=1, disk_id="", voters=())
    )
    monkeypatch.setattr(group.actors[1], "on_spec", pattern, raising=False)
    monkeypatch.setattr(group, "leader_report", lambda: (report, report.replica))
    monkeypatch.setattr(membership, "_choose_machine", lambda *_: (Place("", "here"), frozenset()))
    monkeypatch.setattr(membership, "in_group_environment", lambda _, __, spec: create(spec))
    with pytest.raises(MembershipRefused, match="node 4 did not start on machine here in time"):
        membership.add_member(group, NewNode())
    assert group.ended == [4]


def test_join_reports_the_os_error_for_an_unreadable_directory(tmp_path: Path) -> None:
    """The operator must see the error, and not be sent to look for another node."""
    (tmp_path / "file").touch()
    with disks.node_on(disks.Order(directory=str(tmp_path / "file" / "node-4"))) as node:
        report = node.join("c1")
    assert report.state is NodeState.FAILED
    assert "Not a directory" in str(report.error)


def test_node_stopped_while_waiting_to_reopen_a_failed_disk_stays_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with disks.node_on(disks.Order(directory=str(tmp_path / "node-4"))) as node:
        assert node.join("c1").state is NodeState.RUNNING
        node.stop()
        node.lifecycle.fail(DiskFailed("the disk is away"))
        monkeypatch.setattr("rayraft.ray.process.lifecycle.time", SimpleNamespace(sleep=lambda _: node.stop()))
        node.lifecycle._open_again()
        assert node.report().state is NodeState.STOPPED


def test_backup_rejects_an_invalid_path_before_contacting_nodes(tmp_path: Path) -> None:
    for path in (tmp_path, ""):
        with pytest.raises(BadConfiguration, match="is a directory: pass the path"):
            take_backup(cast("Any", None), path, timeout=9.0)
    with pytest.raises(DiskFailed, match=r"the directory .* does not exist"):
        take_backup(cast("Any", None), tmp_path / "nowhere" / "file", timeout=9.0)


# --- a leader that hangs ----------------------------------------------------------------------------------------------


def test_admin_request_to_a_hung_leader_is_resent_to_the_new_leader(
    group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not wait for the old leader until the caller's time is over."""
    group.hanging, group.leaders = {1}, [1, 1, 1, 2]
    waits: list[float] = []

    def gather(calls: Mapping[NodeId, Callable[[], Any]], timeout_s: float) -> dict[NodeId, Any]:
        waits.append(timeout_s)
        return scripted_gather(calls, timeout_s)

    monkeypatch.setattr(actors, "gather", gather)
    leader_requests.send_admin_request(group, PreferLeaders([3]))
    assert group.now.preferred == (3,)
    assert set(group.asked) == {1, 2}
    assert max(waits) <= leader_requests.LEADER_RECHECK_SECONDS


def test_slow_admin_request_is_not_resent_to_the_same_leader(
    group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second order would be refused because of what the first one has done."""
    answers = iter([TimeoutError(), TimeoutError(), bytes((Status.OK,))])
    monkeypatch.setattr(actors, "gather", lambda calls, timeout_s: dict.fromkeys(calls, next(answers)))
    given: list[bytes] = []
    monkeypatch.setattr(group, "actor", lambda node: SimpleNamespace(order=SimpleNamespace(remote=given.append)))
    leader_requests.send_admin_request(group, PreferLeaders([3]))
    assert len(given) == 1


def test_admin_request_timeout_names_the_leader_and_the_cause(group: ScriptedGroup) -> None:
    group.hanging = {1}
    with pytest.raises(MembershipRefused, match="not complete in time; the leader, node 1, replied: no answer"):
        Cluster.prefer_leader(group, 3, timeout=-1.0)


def test_backup_without_a_leader_fails_before_the_full_timeout(tmp_path: Path) -> None:
    """Without a majority it must fail soon, not after the time that the backup itself may take."""

    def leader(timeout_s: float) -> NodeId:
        raise NoQuorum(f"no leader within {timeout_s} s")

    with pytest.raises(NoQuorum, match=r"within 30\.0 s"):
        take_backup(cast("Any", SimpleNamespace(leader=leader)), tmp_path / "file", timeout=3600.0)


# --- a node that goes while it is restarted ---------------------------------------------------------------------------


@pytest.mark.parametrize("error", [None, NoQuorum])
def test_rolling_restart_restores_preferred_leaders_except_those_removed_meanwhile(
    group: ScriptedGroup, error: type[Exception] | None
) -> None:
    """This must not fail because another preferred node was removed meanwhile."""
    group.become(preferred=(3, 1))
    with contextlib.ExitStack() as stack:
        if error is not None:
            stack.enter_context(pytest.raises(error))
        stack.enter_context(scale_and_restart._without_preferred_leaders(group))
        assert group.now.preferred == ()
        group.become(voters=(1, 2))
        if error is not None:
            raise error
    assert group.now.preferred == (1,)


class Dead(Actor):
    def on_spec(self) -> NodeSpec:
        raise ActorDiedError


class Running(Actor):
    def on_spec(self) -> Any:
        return SimpleNamespace(group=self.group.name)


def restart(group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch, found: Mapping[NodeId, Actor]) -> list[Actor]:
    """End node 3 for good, as its process does. ``found`` has the actors that Ray then has. Return those replaced."""
    replaced = []

    def recreate(old: Actor, specs: list[NodeSpec]) -> dict[tuple[str, NodeId], Actor]:
        replaced.append(old)
        return {(group.name, 3): Actor(group, 3)}

    monkeypatch.setattr(scale_and_restart, "gather", scripted_gather)
    monkeypatch.setattr(scale_and_restart, "with_current_protocol", lambda spec: spec)
    group.actors[3] = Dead(group, 3)
    monkeypatch.setattr(scale_and_restart, "find_nodes", lambda name: dict(found))
    scale_and_restart._restart(cast("Any", group), 3, cast("Any", SimpleNamespace(recreate=recreate)))
    return replaced


def test_restart_does_not_wait_for_a_node_removed_meanwhile(
    group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.become(voters=(1, 2))
    assert restart(group, monkeypatch, {1: group.actors[1]}) == []


def test_restart_raises_if_the_actor_was_terminated(group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NoQuorum, match="the actor of node 3 of 'scripted' was terminated during its restart"):
        restart(group, monkeypatch, {1: group.actors[1]})


def test_node_restart_uses_the_new_actor_handle_if_the_actor_was_recreated(
    group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    again = Running(group, 3)
    assert restart(group, monkeypatch, {3: again}) == [again]
    assert type(group.actors[3]) is Actor
