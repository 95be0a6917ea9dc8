"""The foreign, rolled-back and cloned disk faults, and the checks that they were refused."""

import sys
from collections.abc import Iterable
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from rayraft.errors import LostDisk, WrongDirectory
from rayraft.lab.chaos import images, nemesis
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.nemesis import Nemesis, RecoveryError, check_refusal
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.run import ChaosPlan, run_chaos
from rayraft.lab.chaos.schedule import DISK_LOSS_FAULTS, UNSHARDED_FAULTS, Fault, FaultKind, random_schedule
from rayraft.storage.guards.identity import check_identity, create_identity, read_identity
from tests.lab.chaos.support import ScriptedGroup

pytest_plugins = ["tests.emulated.shared"]

WRONG_DISKS = (FaultKind.FOREIGN_DISK, FaultKind.ROLLED_BACK_DISK, FaultKind.CLONED_DISK)


def report(state: str, **fields: Any) -> NodeObservation:
    return NodeObservation(0.0, 2, 2, 77, state, **fields)


def test_default_schedule_never_loses_two_disks_at_once() -> None:
    assert set(WRONG_DISKS) <= set(UNSHARDED_FAULTS) & set(DISK_LOSS_FAULTS)
    faults = list(islice(random_schedule(1, tuple(FaultKind)), 5000))
    assert not {fault.overlapping_fault for fault in faults} & set(DISK_LOSS_FAULTS)
    assert not any(fault.overlapping_fault for fault in faults if fault.kind is FaultKind.CLONED_DISK)


@pytest.mark.parametrize("kind", DISK_LOSS_FAULTS, ids=lambda kind: kind.name.lower())
def test_disk_fault_is_skipped_while_a_node_is_down(
    kind: FaultKind, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nemesis, "RECOVERY_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(nemesis, "LEADER_TIMEOUT_SECONDS", 0.0)
    group = ScriptedGroup(tmp_path, None)
    del group.running[3]
    assert "the group is not healthy" in Nemesis(group).run_fault(Fault(1, kind, 0.0, 0.0, 0)).failed


def test_wrong_disk_check_passes_if_the_node_fails_with_the_expected_error_before_joining() -> None:
    reports = [report("running", role="follower"), report("failed", error_type="LostDisk", error="an old copy")]
    assert check_refusal(reports, LostDisk) == "LostDisk: an old copy"


def test_wrong_disk_check_fails_if_the_node_joined_the_group_before_rejecting_its_disk() -> None:
    reports = [report("running", role="follower", leader=1), report("failed", error_type="LostDisk")]
    with pytest.raises(RecoveryError, match="took part from a wrong disk"):
        check_refusal(reports, LostDisk)


def test_wrong_disk_check_fails_if_the_node_reports_an_unrelated_error() -> None:
    with pytest.raises(RecoveryError, match="reported StorageError, not LostDisk"):
        check_refusal([report("failed", error_type="StorageError")], LostDisk)


@pytest.mark.skipif(sys.platform != "linux", reason="needs GNU cp")
def test_restoring_a_disk_image_in_place_overwrites_files_without_changing_their_inodes(tmp_path: Path) -> None:
    disk, image = tmp_path / "disk", tmp_path / "image"
    (disk / "log").mkdir(parents=True)
    (disk / "log/wal").write_text("old")
    (disk / "compacted").write_text("gone")
    images.replace_directory(image, disk)
    (disk / "log/wal").write_text("old and new")
    (disk / "compacted").unlink()
    (disk / "snapshots").mkdir()
    (disk / "snapshots/1").touch()
    with (disk / "log/wal").open() as wal:
        images.restore_in_place(disk, image)
        assert wal.read() == "old"
    assert sorted(str(path.relative_to(disk)) for path in disk.rglob("*")) == ["compacted", "log", "log/wal"]


def test_foreign_disk_fault_changes_the_cluster_id_but_not_the_group_name_or_node_id(tmp_path: Path) -> None:
    create_identity(tmp_path, group="chaos", cluster_id="ours", node_id=2, voters=(1, 2, 3))
    images.assign_to_another_group(tmp_path)
    identity = read_identity(tmp_path)
    assert identity is not None
    check_identity(identity, directory=tmp_path, group="chaos", cluster_id=None, node_id=2)
    with pytest.raises(WrongDirectory):
        check_identity(identity, directory=tmp_path, group="chaos", cluster_id="ours", node_id=2)


class EveryVariant(ChaosPlan):
    """Seed 0 selects the leader, and seeds 1 and 5 a follower. Seed 1 selects the reboot and the stale clone."""

    def faults(self) -> Iterable[Fault]:
        variants = [(kind, seed) for kind in self.kinds for seed in (0, 1, 5)]
        variants.remove((FaultKind.FOREIGN_DISK, 5))  # the same as with seed 1, because this fault has no variant
        return [Fault(number, kind, 1.0, 1.0, seed) for number, (kind, seed) in enumerate(variants, 1)]


@pytest.mark.cluster
@pytest.mark.release
def test_node_rejects_a_foreign_rolled_back_or_cloned_disk_and_no_write_is_lost(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EveryVariant, "make_machines", lambda _: nullcontext(group.machines))
    outcome = run_chaos(EveryVariant(machines=3, kinds=WRONG_DISKS, repeats=1, pause_s=0.05), Console())
    assert outcome.passed, outcome.recovery_errors or outcome.violation or outcome.lost or outcome.repeated
    assert all(each.refusal and each.whole and not each.failed for each in outcome.injections), outcome.injections
    assert {each.kind for each in outcome.injections} == set(WRONG_DISKS)
    for each in outcome.injections:
        if each.kind is FaultKind.CLONED_DISK or (each.kind is FaultKind.ROLLED_BACK_DISK and "reboot" in each.target):
            assert "on this machine" not in each.refusal, "only the peers can know"
