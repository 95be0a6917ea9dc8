"""Which node leaves a group that shrinks, which is restarted next, and which leads meanwhile. Without Ray."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from rayraft.errors import LostDisk, NoQuorum, WrongDirectory
from rayraft.machine.code.classes import pack_class
from rayraft.machine.keyvalue import KeyValue
from rayraft.raft.types import Configuration
from rayraft.ray.admin import actors, deadlines, group, scale_and_restart, upgrades
from rayraft.ray.machines.placement import Machine, Place, Placement
from rayraft.ray.machines.view import view_machines
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup import launch
from rayraft.ray.startup.plan import StartPlan
from rayraft.storage.guards.identity import Identity

FIVE = Configuration(voters=(1, 2, 3, 4, 5))


def report(node: int, host: str, state: NodeState = NodeState.RUNNING) -> NodeReport:
    replica: Any = object() if state is NodeState.RUNNING else None
    home = Place(host, host)
    return NodeReport(node, state, None, None, node, "", {}, host, 0, 0, cast("Any", replica), home=home)


def stays(nodes: int, leader: int, hosts: str, **sick: NodeState | Exception) -> list[int]:
    """``hosts`` has a letter for each voter. ``sick`` names nodes as ``n1``, ``n2``, …"""
    reports: dict[int, NodeReport | Exception] = {node: report(node, host) for node, host in enumerate(hosts, 1)}
    for name, how in sick.items():
        node = int(name[1:])
        reports[node] = how if isinstance(how, Exception) else report(node, hosts[node - 1], how)
    machines = [Machine(Place(host, host), host, host, {host: host}, ()) for host in sorted(set(hosts))]
    view = view_machines(machines, Placement(), {node: Place(host, host) for node, host in enumerate(hosts, 1)})
    return scale_and_restart._voters_to_keep(FIVE, scale_and_restart._healthy_replicas(reports), nodes, leader, view)


def test_scale_up_keeps_all_existing_voters() -> None:
    assert stays(7, 1, "abcde") == [1, 2, 3, 4, 5]


def test_scale_down_removes_unhealthy_nodes_first_then_the_newest() -> None:
    assert stays(3, 5, "abcde", n1=TimeoutError(), n2=NodeState.FAILED) == [3, 4, 5]
    assert stays(3, 5, "abcde", n1=NodeState.DIVERGED) == [2, 3, 5]


def check_the_leader_stays() -> None:
    assert stays(1, 5, "abcdd") == [5]
    assert stays(3, 2, "abbbb") == [1, 2, 3]


def test_scale_down_keeps_the_leader() -> None:
    check_the_leader_stays()


def test_scale_down_removes_nodes_that_share_a_machine_first() -> None:
    assert stays(3, 1, "aabbc") == [1, 3, 5]


def test_planted_bug_that_removes_the_leader_on_scale_down_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    right = scale_and_restart._voters_to_keep
    monkeypatch.setattr(scale_and_restart, "_voters_to_keep", lambda c, r, nodes, leader, m: right(c, r, nodes, 1, m))
    with pytest.raises(AssertionError):
        check_the_leader_stays()


# --- who is restarted next --------------------------------------------------------------------------------------------


def test_rolling_restart_takes_unhealthy_nodes_first_and_the_leader_last() -> None:
    reports = {node: report(node, "a") for node in (1, 2, 4)}
    assert scale_and_restart._next_to_restart([1, 2, 3, 4], 1, reports) == 3
    assert scale_and_restart._next_to_restart([1, 2, 4], 1, reports) == 2
    assert scale_and_restart._next_to_restart([1, 4], 1, reports) == 4
    assert scale_and_restart._next_to_restart([1], 1, reports) == 1


class Group:
    """Replaces the cluster: node 1 leads, node 3 has the most entries, and node 2 is a witness."""

    def __init__(self, **sick: NodeState) -> None:
        self.transfers: list[int] = []
        self.sick = sick
        self.name = "stand-in"

    def leader(self, timeout_s: float) -> int:
        return 1

    def configuration(self) -> Configuration:
        return Configuration(voters=(1, 2, 3, 4, 5), witnesses=(2,))

    def status(self) -> dict[int, NodeReport | Exception]:
        found: dict[int, NodeReport | Exception] = {}
        for node, applied in {1: 900, 2: 999, 3: 800, 4: 900, 5: 700}.items():
            state = self.sick.get(f"n{node}", NodeState.RUNNING)
            replica: Any = SimpleNamespace(applied=applied, commit=900) if state is NodeState.RUNNING else None
            found[node] = NodeReport(node, state, None, None, node, "", {}, "a", 0, 0, replica)
        return found


def hand_over(group: Group, node: int) -> list[int]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scale_and_restart.membership, "transfer_leadership", lambda _, heir: group.transfers.append(heir))
        scale_and_restart._hand_over_leadership(cast("Any", group), node, scale_and_restart.ignore_progress)
    return group.transfers


def test_leadership_transfers_to_the_most_up_to_date_healthy_follower() -> None:
    assert hand_over(Group(), 1) == [4]
    assert hand_over(Group(n4=NodeState.DIVERGED), 1) == [3]
    assert hand_over(Group(), 3) == [], "it does not lead"


def wait_until_safe(group: Group, node: int) -> None:
    scale_and_restart._wait_until_safe_to_restart(cast("Any", group), group.configuration(), node)


def test_node_restarts_only_if_a_caught_up_quorum_remains(monkeypatch: pytest.MonkeyPatch) -> None:
    """Node 5 of the five is too far behind to count."""
    monkeypatch.setattr(scale_and_restart, "PRE_RESTART_WAIT_SECONDS", 0.0)
    wait_until_safe(Group(), 4)
    wait_until_safe(Group(n3=NodeState.FAILED), 5)
    wait_until_safe(Group(n3=NodeState.FAILED, n4=NodeState.FAILED), 9)  # no voter
    with pytest.raises(NoQuorum, match="only 2 of 5 voters are up"):
        wait_until_safe(Group(n3=NodeState.FAILED), 4)
    with pytest.raises(NoQuorum, match="it is the only voter"):
        scale_and_restart._wait_until_safe_to_restart(cast("Any", Group()), Configuration((4,)), 4)
    monkeypatch.setattr(scale_and_restart, "MAX_CAUGHT_UP_LAG", 1000)  # a planted bug: every node that is up counts
    wait_until_safe(Group(n3=NodeState.FAILED), 4)


# --- whose snapshot is waited for -------------------------------------------------------------------------------------


class AlwaysSaving:
    """A node so busy that it begins its next snapshot at once. Every report finds it ten entries further."""

    def __init__(self) -> None:
        self.looks = 0
        self.report = SimpleNamespace(remote=lambda: self.look)
        self.take_snapshot = SimpleNamespace(remote=lambda: self.order)

    def order(self) -> int:
        return 10 * self.looks + 35

    def look(self) -> NodeReport:
        self.looks += 1
        replica: Any = SimpleNamespace(saving=True, snapshot=10 * self.looks, diverged=False, configuration=FIVE)
        return NodeReport(1, NodeState.RUNNING, None, None, 1, "", {}, "a", 0, 0, replica)


def ask(nodes: dict[int, Any], method: str, *_: Any) -> dict[int, Any]:
    """Replaces `actors.call_all`, and asks as the test says."""
    gathered: dict[int, Any] = actors.gather(
        {node: getattr(each, method).remote() for node, each in nodes.items()}, 0.0
    )
    return gathered


def check_a_busy_node_is_waited_for_only_until_it_has_what_was_asked_for(
    monkeypatch: pytest.MonkeyPatch, wait_timeout: float = 5.0
) -> None:
    node = AlwaysSaving()
    found = group.GroupActors("g", {})
    found._handles = {1: node}
    monkeypatch.setattr(actors, "gather", lambda asked, timeout_s: {node: answer() for node, answer in asked.items()})
    monkeypatch.setattr(group, "call_all", ask)
    monkeypatch.setattr(group, "check_version", lambda *_: None)
    monkeypatch.setattr(
        group, "serving_leader", lambda reports: SimpleNamespace(leader=1, disk_state_bytes=0, archive=None)
    )
    monkeypatch.setattr(deadlines, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(group, "STATE_COMPARISON_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(group, "time", SimpleNamespace(monotonic=float))  # or the comparison gets the time of the save
    found.take_snapshot(timeout=wait_timeout)
    assert node.looks == 5, "it looked until it had time no more, or did not wait for what was asked for"


def test_take_snapshot_waits_only_for_the_requested_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the last step of an upgrade would not end for as long as the node is busy."""
    check_a_busy_node_is_waited_for_only_until_it_has_what_was_asked_for(monkeypatch)


def test_upgrade_limits_its_snapshot_wait_to_part_of_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """The upgrade itself is done by then, so a snapshot that does not come must not delay its end."""
    waited: list[float] = []
    done = SimpleNamespace(result=lambda timeout_s: 1)
    client = SimpleNamespace(command=lambda call, timeout_s: done, close=lambda: None)
    monkeypatch.setattr(upgrades, "new_client", lambda *_: client)
    monkeypatch.setattr(upgrades, "StopSnapshots", lambda cluster: SimpleNamespace(take_quietly=waited.append))
    cluster = SimpleNamespace(nodes=[1, 2, 3])
    with deadlines.deadline(30.0):
        assert upgrades.commit_upgrade(cast("Any", cluster), 0, pack_class(KeyValue)) == 1
    assert 0 < waited[0] <= 15.0


def saved(node: int, **facts: Any) -> NodeReport | Exception:
    status = {"snapshot": 0, "saving": False, "diverged": False, "snapshot_error": "", "configuration": FIVE} | facts
    return NodeReport(node, NodeState.RUNNING, None, None, 1, "", {}, "a", 0, 0, cast("Any", SimpleNamespace(**status)))


class Saves:
    """A node that saves its state on request, or does what the test says."""

    def __init__(self, goal: int | Exception, report: NodeReport | Exception) -> None:
        self.take_snapshot = SimpleNamespace(remote=lambda: goal)
        self.report = SimpleNamespace(remote=lambda: report)


def test_take_snapshot_reports_each_failed_node_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node may hang, have a full disk, or be unable to compare its state."""
    found = group.GroupActors("g", {})
    witness = Configuration(voters=(1, 2, 3), witnesses=(6,))
    found._handles = {
        1: Saves(7, saved(1, snapshot=7)),
        2: Saves(TimeoutError("no answer within 30.0 s"), TimeoutError("no answer")),
        3: Saves(7, saved(3, snapshot_error="the disk is full")),
        4: Saves(7, saved(4, snapshot=6)),
        5: Saves(7, TimeoutError("it went away")),
        6: Saves(7, saved(6, configuration=witness)),
        7: Saves(7, saved(7, saving=True)),
    }
    monkeypatch.setattr(actors, "gather", lambda answers, timeout_s: answers)
    monkeypatch.setattr(group, "call_all", ask)
    monkeypatch.setattr(group, "check_version", lambda *_: None)
    monkeypatch.setattr(
        group, "serving_leader", lambda reports: SimpleNamespace(leader=1, disk_state_bytes=0, archive=None)
    )
    monkeypatch.setattr(deadlines, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(group, "STATE_COMPARISON_TIMEOUT_SECONDS", 0.0)
    failed = found.take_snapshot(timeout=0.01)
    assert failed == {
        2: "no answer within 30.0 s",
        3: "the disk is full",
        4: "the snapshot is written; the log will be compacted once a majority confirms the same state",
        5: "it went away",
        7: "the snapshot is still being written",
    }


def test_snapshot_verification_timeout_scales_with_the_save_time(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])

    def report_ten_seconds_later(node: int) -> NodeReport | Exception:
        now[0] += 10
        return saved(node, saving=now[0] < 100, snapshot=7 if now[0] >= 160 else 0)

    found = object.__new__(group.GroupActors)
    found._handles = {1: Saves(7, saved(1))}
    monkeypatch.setattr(found, "quick_reports", dict)
    monkeypatch.setattr(found, "_report", report_ten_seconds_later)
    monkeypatch.setattr(actors, "gather", lambda answers, timeout_s: answers)
    monkeypatch.setattr(deadlines, "POLL_SECONDS", 0.0)
    assert found.take_snapshot() == {}


@pytest.mark.parametrize("rule", [lambda found, goal: found.replica.saving, lambda found, goal: False])
def test_planted_bugs_in_waiting_for_a_requested_snapshot_are_caught(
    monkeypatch: pytest.MonkeyPatch, rule: Any
) -> None:
    monkeypatch.setattr(group, "_is_writing_snapshot", rule)
    with pytest.raises(AssertionError):
        check_a_busy_node_is_waited_for_only_until_it_has_what_was_asked_for(monkeypatch, 0.3)


# --- which disks are enough to start with -----------------------------------------------------------------------------


def lost_of(configuration: Configuration, running: set[int]) -> dict[int, str]:
    """Return the voters whose disks are missing, if each node knows ``configuration`` where it runs."""
    voters = configuration.all_voters()
    status: Any = SimpleNamespace(term=1, last_index=1, configuration=configuration)
    reports = {node: replace(report(node, "a"), replica=status) for node in running}
    absent = dict.fromkeys(voters - running, "its machine is down")
    return launch._check_disks("g", len(voters), reports, absent, {})


def test_group_may_start_if_only_a_minority_of_its_disks_is_missing() -> None:
    assert lost_of(FIVE, {1, 2, 3}).keys() == {4, 5}
    with pytest.raises(NoQuorum, match="node 3: its machine is down"):
        lost_of(FIVE, {1, 2})


def launched(*, is_new: bool, plant: Any = None) -> launch.Launch:
    options: Any = SimpleNamespace(seed_disks=plant)
    return launch.Launch(StartPlan(options, is_new, [], {}, {}, {}), cast("Any", SimpleNamespace(name="g")))


def test_resume_raises_instead_of_bootstrapping_if_the_disks_vanished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An empty group would take its place, and say that it was resumed."""
    blank = replace(report(1, "a", NodeState.BLANK), directory="/data/node-1")
    monkeypatch.setattr(launch, "_wait_for_first_reports", lambda *_: {1: blank})
    with pytest.raises(LostDisk, match=r"'g' existed before.*node 1: its directory /data/node-1 is empty"):
        launch.finish_launch(launched(is_new=False))


def test_restore_rejects_directories_that_are_already_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    identity = Identity(group="g", cluster_id="c", node_id=1, disk_id="d", voters=(1,), sealed=True)
    found = replace(report(1, "a"), identity=identity, directory="/data/node-1")
    monkeypatch.setattr(launch, "_wait_for_first_reports", lambda *_: {1: found})
    with pytest.raises(WrongDirectory, match="restored to empty directories, and these are in use: /data/node-1"):
        launch.finish_launch(launched(is_new=True, plant=print))


def test_missing_disk_message_points_to_a_possibly_renamed_directory() -> None:
    """It may also be an old copy that has forgotten what its node has promised, so a person must decide."""
    status: Any = SimpleNamespace(term=1, last_index=1, configuration=Configuration(voters=(1, 2, 3)))
    reports = {node: replace(report(node, "a"), replica=status) for node in (1, 2)}
    reports[3] = replace(report(3, "a", NodeState.BLANK), directory="/data/node-3")
    lost = launch._check_disks("g", 3, reports, {}, {3: "/data/third"})
    assert lost == {
        3: "its directory /data/node-3 is missing or empty (if /data/third is its renamed disk and not a copy, rename "
        "it back to node-3)"
    }


@pytest.mark.parametrize("was_contacted", [False, True])
def test_missing_majority_is_reported_whether_or_not_a_peer_has_contacted_the_blank_nodes(was_contacted: bool) -> None:
    voters = Configuration(voters=(1, 2, 3))
    status: Any = SimpleNamespace(term=1, last_index=1, configuration=voters, stuck=None, replay_refusal="")
    identity = Identity(group="g", cluster_id="c", node_id=1, disk_id="d", voters=(1, 2, 3), sealed=True)
    state, error = (NodeState.FAILED, LostDisk("replace the node")) if was_contacted else (NodeState.BLANK, None)
    reports = {node: replace(report(node, "a", state), error=error) for node in (2, 3)}
    reports[1] = replace(report(1, "a"), replica=status, identity=identity)
    launch._raise_fatal_node_errors("g", reports.values())
    with pytest.raises(LostDisk, match=r"without a majority of its disks.*missing or empty.*rayraft recover"):
        launch._check_disks("g", 3, reports, {}, {})


def test_start_in_joint_consensus_needs_a_quorum_of_both_voter_sets() -> None:
    with pytest.raises(NoQuorum):
        lost_of(Configuration(voters=(4, 5, 6), outgoing=(1, 2, 3)), {1, 2, 3, 4})
    assert lost_of(Configuration(voters=(1, 2, 4), outgoing=(1, 2, 3)), {1, 2}).keys() == {3, 4}


def test_timeout_message_omits_the_duration_if_an_outer_deadline_shortened_the_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(actors.ray, "wait", lambda references, **_: ([], references))
    assert str(actors.result_of(object(), 5.0)) == "no response within 5 s"
    with deadlines.deadline(0.0):
        assert str(actors.result_of(object(), 5.0)) == "no response before the timeout"
