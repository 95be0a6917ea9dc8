"""Members are added and removed while the group serves. No acknowledged command is lost or applied twice."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.raft.membership import ChangeKind
from rayraft.ray.admin import leader_requests, membership
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.discovery.names import find_nodes
from rayraft.storage.event_log import EventLog
from rayraft.storage.guards.identity import create_identity, read_identity, seal
from rayraft.storage.log.rocks_store import RocksLogStore
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
from tests.support import HANG_TIMEOUT, until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


@pytest.fixture
def ledger(start_group: Start) -> Iterator[rayraft.Handle]:
    handle = start_group(Ledger, "members", timeout=60)
    yield handle
    handle.close()


def test_a_group_grows_and_shrinks_under_load(ledger: rayraft.Handle) -> None:
    cluster = ledger.cluster
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(20)
        added = [cluster.add_node(), cluster.add_node()]
        marker.wait_for_more(20)
        assert added == [4, 5]
        assert cluster.configuration().voters == (1, 2, 3, 4, 5)
        cluster.remove_node(1)
        cluster.remove_node(2)
        marker.wait_for_more(20)
    assert cluster.configuration().voters == (3, 4, 5)
    assert sorted(find_nodes("members")) == [3, 4, 5]
    marker.assert_exactly_once()
    assert_equal_states(ledger)


@pytest.mark.usefixtures("no_planned_snapshots")
def test_group_whose_nodes_are_all_replaced_keeps_serving_and_survives_a_cold_start(
    start_group: Start, ledger: rayraft.Handle, tmp_path: Path
) -> None:
    cluster, root = ledger.cluster, tmp_path / "members"
    invalid_changes_have_no_effect(cluster, tmp_path)
    leadership_moves(ledger)
    interrupted_add_node_marks_the_new_disk(cluster, root, 4)
    interrupted_replacement_is_resumed(cluster, old=3, new=5)
    replacement_reuses_an_emptied_directory(cluster, root, old=2, new=6)
    assert ledger.deposit("ann", 1) == 4
    leader_makes_way_for_a_learner(cluster, root, old=1, new=7, directory=tmp_path / "ssd")
    assert cluster.configuration().voters == (5, 6, 7)
    assert ledger.deposit("ann", 1) == 5
    cluster.shutdown()

    leave_the_disks_of_interrupted_joins(root, unsealed=8, sealed=9)
    again = start_group(Ledger, "members", timeout=60)
    assert again.cluster.found.lost == {}
    assert again.cluster.nodes == [5, 6, 7]
    assert again.cluster.configuration().voters == (5, 6, 7)
    assert again.balance_of("ann") == 5
    assert_equal_states(again)
    assert again.cluster.found.unfinished == {8: str(root / "node-8")}
    assert is_marked(root / "node-9")


def invalid_changes_have_no_effect(cluster: rayraft.Cluster, tmp_path: Path) -> None:
    with pytest.raises(rayraft.MembershipRefused, match="not a member"):
        cluster.remove_node(9)
    with pytest.raises(rayraft.MembershipRefused, match="start them with"):
        cluster.set_members([1, 2, 7])
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "letters.txt").write_text("dear all")
    with pytest.raises(rayraft.WrongDirectory):
        cluster.add_node(directory=tmp_path / "other")
    assert cluster.nodes == [1, 2, 3]
    until(lambda: sorted(find_nodes("members")) == [1, 2, 3], what="the end of the actor that was refused")


def leadership_moves(ledger: rayraft.Handle) -> None:
    cluster = ledger.cluster
    for target in (1, 2, 3):
        cluster.transfer_leadership(target)
        assert cluster.leader() == target
        assert ledger.deposit("ann", 1) == target
    cluster.prefer_leader(1, 2)
    until(lambda: cluster.leader() == 1, what="the preferred leader")


def interrupted_add_node_marks_the_new_disk(cluster: rayraft.Cluster, root: Path, node: int) -> None:
    """The next step shows that its ID is not reused."""
    send = leader_requests.send_admin_request

    def interrupted(group: Any, request: Any) -> None:
        if request.changes[0].kind is not ChangeKind.REMOVE:
            raise KeyboardInterrupt
        send(group, request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader_requests, "send_admin_request", interrupted)
        with pytest.raises(KeyboardInterrupt):
            cluster.add_node(learner=True)
    assert is_marked(root / f"node-{node}")


def interrupted_replacement_is_resumed(cluster: rayraft.Cluster, old: int, new: int) -> None:
    with deadline(HANG_TIMEOUT):
        assert membership.begin_replacement(cluster, membership.NewNode(replaces=old, operator_requested=True)) == new
    assert cluster.configuration().learners == (new,)
    assert cluster.replace_node(old) == new
    assert old not in find_nodes("members")
    with pytest.raises(rayraft.MembershipRefused, match="not a member"):
        cluster.replace_node(old)


def replacement_reuses_an_emptied_directory(cluster: rayraft.Cluster, root: Path, old: int, new: int) -> None:
    path = root / f"node-{old}"
    path.rename(root.with_name("gone"))
    path.mkdir(exist_ok=True)  # the running node may write an event first
    EventLog(path).record("has lost its connection to node 1")
    assert cluster.replace_node(old, directory=path) == new


def leader_makes_way_for_a_learner(cluster: rayraft.Cluster, root: Path, old: int, new: int, directory: Path) -> None:
    assert cluster.add_node(learner=True, directory=directory) == new
    assert cluster.configuration().learners == (new,)
    until(lambda: cluster.leader() == old, what="the preferred leader")
    cluster.set_members([new if node == old else node for node in cluster.configuration().voters])
    assert cluster.leader() != old
    assert is_marked(root / f"node-{old}")


def leave_the_disks_of_interrupted_joins(root: Path, unsealed: int, sealed: int) -> None:
    founder = read_identity(root / "node-1")
    assert founder is not None
    for node in (unsealed, sealed):
        create_identity(root / f"node-{node}", group=root.name, cluster_id=founder.cluster_id, node_id=node, voters=())
    identity = seal(root / f"node-{sealed}")
    RocksLogStore(root / f"node-{sealed}" / "log", identity.configuration, owner=identity.disk_id).close()


def test_group_with_a_witness_fails_over_and_the_witness_never_leads(start_group: Start) -> None:
    handle = start_group(Ledger, "frugal", witnesses=1, timeout=60)
    cluster = handle.cluster
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        signal_node(handle, killed := cluster.leader())
        marker.wait_for_more(50)
    marker.assert_exactly_once()
    assert cluster.leader() in (1, 2)
    with pytest.raises(rayraft.MembershipRefused, match="cannot lead"):
        cluster.transfer_leadership(3)
    found = [until(lambda node=node: report(handle, node), what=f"a report of node {node}") for node in (1, 2, 3)]
    disks = {each.node_id: each.disk_bytes for each in found}
    assert disks[3] < max(disks[1], disks[2])
    events_show_the_failover("frugal", killed)
    handle.close()


def events_show_the_failover(name: str, leader: int) -> None:
    def told() -> str:
        result = CliRunner().invoke(app, ["events", name])
        assert result.exit_code == 0, result.output
        return result.output

    until(lambda: f"lost its connection to the leader, node {leader}" in told())
    until(lambda: "is unreachable: its events" not in told(), what="the killed node")
    assert told().count("became the leader") >= 2
    assert CliRunner().invoke(app, ["events", name, "--hours", "0"]).output.strip() == ""
    assert CliRunner().invoke(app, ["events", "nobody"]).exit_code == 1


def is_marked(directory: Path) -> bool:
    identity = read_identity(directory)
    return identity is not None and identity.removed
