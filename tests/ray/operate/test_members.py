"""Members are added and removed while the group serves. No acknowledged command is lost or applied twice."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.raft.membership import ChangeKind
from rayraft.ray.names import find_nodes
from rayraft.ray.operate import members
from rayraft.storage.identity import create_identity, read_identity, seal
from rayraft.storage.rocks import RocksLogStore
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


@pytest.fixture
def ledger(start_group: Start) -> Iterator[rayraft.Handle]:
    handle = start_group(Ledger, "members", timeout_s=60)
    yield handle
    handle.close()


@pytest.fixture(scope="module")
def shared(start_shared: Start) -> Iterator[rayraft.Handle]:
    """A group for the tests that leave its voters as they are."""
    handle = start_shared(Ledger, "same-voters", timeout_s=60)
    yield handle
    handle.close()


@pytest.mark.long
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


@pytest.mark.slow
def test_the_leader_can_be_removed(ledger: rayraft.Handle, tmp_path: Path) -> None:
    cluster = ledger.cluster
    leader = cluster.leader()
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(20)
        cluster.remove_node(leader)
        marker.wait_for_more(20)
    assert cluster.leader() != leader
    identity = read_identity(tmp_path / "members" / f"node-{leader}")
    assert identity is not None
    assert identity.removed
    marker.assert_exactly_once()


@pytest.mark.slow
def test_old_handle_keeps_working_after_all_nodes_are_replaced(ledger: rayraft.Handle) -> None:
    cluster = ledger.cluster
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(20)
        assert [cluster.replace_node(node) for node in (1, 2, 3)] == [4, 5, 6]
        marker.wait_for_more(20)
        signal_node(ledger, cluster.leader())
        marker.wait_for_more(20)
    assert cluster.configuration().voters == (4, 5, 6)
    marker.assert_exactly_once()


def test_leadership_moves_on_transfer_and_to_the_preferred_node(shared: rayraft.Handle) -> None:
    cluster = shared.cluster
    with Marker(shared, "m") as marker:
        for target in (1, 2, 3):
            cluster.transfer_leadership(target)
            assert cluster.leader() == target
            marker.wait_for_more(5)
        cluster.prefer_leader(2, 1)
        until(lambda: cluster.leader() == 2, what="the preferred leader")
    marker.assert_exactly_once()


@pytest.mark.slow
@pytest.mark.usefixtures("no_planned_snapshots")
def test_membership_changes_survive_a_cold_start(start_group: Start, ledger: rayraft.Handle) -> None:
    bank = Recorded(ledger)
    bank.deposit("ann", 1)
    ledger.cluster.remove_node(2)
    assert ledger.cluster.add_node() == 4
    ledger.cluster.shutdown()
    again = start_group(Ledger, "members")
    assert again.cluster.nodes == [1, 3, 4]
    assert again.cluster.configuration().voters == (1, 3, 4)
    bank = bank.through(again)
    assert bank.balance_of("ann") == 1
    bank.assert_linearizable(at_least=2)
    again.close()


def test_group_with_a_witness_fails_over_and_the_witness_never_leads(start_group: Start) -> None:
    handle = start_group(Ledger, "frugal", witnesses=1, timeout_s=60)
    cluster = handle.cluster
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        signal_node(handle, cluster.leader())
        marker.wait_for_more(50)
    marker.assert_exactly_once()
    assert cluster.leader() in (1, 2)
    with pytest.raises(rayraft.MembershipRefused, match="cannot lead"):
        cluster.transfer_leadership(3)
    found = [until(lambda node=node: report(handle, node), what=f"a report of node {node}") for node in (1, 2, 3)]
    disks = {each.node_id: each.disk_bytes for each in found}
    assert disks[3] < max(disks[1], disks[2])
    handle.close()


def test_invalid_membership_changes_are_rejected_without_side_effects(ledger: rayraft.Handle, tmp_path: Path) -> None:
    cluster, bank = ledger.cluster, Recorded(ledger)
    bank.deposit("ann", 1)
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
    assert cluster.add_node(learner=True) == 4
    assert cluster.configuration().learners == (4,)
    cluster.set_members([1, 4])
    assert cluster.configuration().voters == (1, 4)
    assert bank.deposit("ann", 1) == bank.balance_of("ann") == 2
    bank.assert_linearizable(at_least=3)


def test_interrupted_add_node_marks_the_new_disk_as_removed_and_its_node_id_is_not_reused(
    shared: rayraft.Handle, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, change = shared.cluster, members._change_membership

    def interrupted(group: Any, what: Any, *rest: Any) -> None:
        if what is not ChangeKind.REMOVE:
            raise KeyboardInterrupt
        change(group, what, *rest)

    for node, step in enumerate(["_change_membership", "publish_locations"], 4):
        with monkeypatch.context() as patch:
            patch.setattr(members, step, interrupted)
            with pytest.raises(KeyboardInterrupt):
                cluster.add_node(learner=True)
        assert is_marked(Path(cluster.found.data_dir, f"node-{node}")), step
    assert cluster.add_node(learner=True, directory=tmp_path / "elsewhere") == 6


@pytest.mark.long
@pytest.mark.parametrize("supervise", [True, False])
def test_learner_left_by_a_failed_add_node_is_removed_only_if_the_group_has_a_supervisor(
    start_group: Start, monkeypatch: pytest.MonkeyPatch, supervise: bool
) -> None:
    cluster, change = (
        start_group(Ledger, f"stalled-{supervise}", nodes=1, supervise=supervise).cluster,
        members._change_membership,
    )

    def stalled(group: Any, what: Any, *rest: Any) -> None:
        if what is ChangeKind.ADD_LEARNER:
            change(group, what, *rest)
        raise rayraft.NoQuorum("the group stalls")

    monkeypatch.setattr(members, "_change_membership", stalled)
    with pytest.raises(rayraft.NoQuorum):
        cluster.add_node()
    if supervise:
        until(lambda: not cluster.configuration().learners)
    else:
        assert cluster.configuration().learners == (2,)
        assert cluster.reports()[2].replica is not None


@pytest.mark.long
def test_partially_joined_nodes_do_not_become_members_after_a_full_group_restart(
    start_group: Start, tmp_path: Path
) -> None:
    start_group(Ledger, "left").cluster.shutdown()
    root = tmp_path / "left"
    founder = read_identity(root / "node-1")
    assert founder is not None
    for node in (4, 5):
        create_identity(root / f"node-{node}", group="left", cluster_id=founder.cluster_id, node_id=node, voters=())
    sealed = seal(root / "node-5")
    RocksLogStore(root / "node-5" / "log", sealed.configuration, owner=sealed.disk_id).close()
    again = start_group(Ledger, "left")
    assert again.cluster.nodes == [1, 2, 3]
    assert again.cluster.found.unfinished == {4: str(root / "node-4")}
    unsealed = read_identity(root / "node-4")
    assert unsealed is not None
    assert not unsealed.sealed
    assert is_marked(root / "node-5")


@pytest.mark.slow
def test_cold_start_finds_node_directories_outside_data_dir(start_group: Start, tmp_path: Path) -> None:
    handle = start_group(Ledger, "far", timeout_s=60)
    handle.deposit("ann", 7)
    for node, new in ((2, 4), (3, 5)):
        assert handle.cluster.replace_node(node, directory=tmp_path / f"ssd-{new}") == new
    handle.cluster.shutdown()
    again = start_group(Ledger, "far", timeout_s=60)
    assert again.cluster.found.lost == {}
    assert again.cluster.nodes == [1, 4, 5]
    assert again.balance_of("ann") == 7
    again.cluster.shutdown()

    root = tmp_path / "far"
    (root / "node-5").unlink()
    for places in (root / "node-1" / "places", root / "node-4" / "places"):  # its machine is unknown
        places.unlink()
    without = start_group(Ledger, "far", timeout_s=60)
    assert "it has no directory under data_dir" in without.cluster.found.lost.pop(5)
    assert without.cluster.found.lost == {}
    assert without.balance_of("ann") == 7
    without.cluster.shutdown()
    (root / "node-4").unlink()
    with pytest.raises(rayraft.RayraftError, match=r"node 5: it has no directory under data_dir"):
        start_group(Ledger, "far")


def is_marked(directory: Path) -> bool:
    identity = read_identity(directory)
    return identity is not None and identity.removed


@pytest.mark.slow
@pytest.mark.usefixtures("no_planned_snapshots")
def test_recover_restarts_a_group_from_one_surviving_disk(start_group: Start, tmp_path: Path) -> None:
    handle = start_group(Ledger, "last", timeout_s=60)
    bank = Recorded(handle)
    bank.deposit("ann", 7)
    handle.cluster.shutdown()
    for node in (1, 2):
        shutil.rmtree(tmp_path / "last" / f"node-{node}")
    with pytest.raises(rayraft.LostDisk):
        start_group(Ledger, "last")
    done = CliRunner().invoke(app, ["recover", "--yes", str(tmp_path / "last")])
    assert done.exit_code == 0, done.output
    assert "MAY BE LOST" in done.output
    again = start_group(Ledger, "last", nodes=1, timeout_s=60)
    bank = bank.through(again)
    assert bank.balance_of("ann") == 7
    assert again.cluster.add_node(directory=tmp_path / "last" / "node-4") == 4
    bank.deposit("ann", 1)
    bank.assert_linearizable(at_least=3)
    assert_equal_states(again)
    again.close()
