"""Rolled-back, cloned and foreign disks in the simulator, and planted bugs that it must find."""

from collections import Counter
from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from rayraft.raft.log import RaftLog
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.types import Configuration
from rayraft.replica.faults import disk_guard
from rayraft.replica.faults.disk_guard import DiskGuard, HostMemory, Report
from rayraft.storage.guards.lineage import DiskLineage
from rayraft.storage.memory import MemoryLogStore
from tests.lab.simulation import wrong_disks
from tests.lab.simulation.wrong_disks import Fault, Violation, simulate
from tests.seeded import run_each
from tests.soak import Seeds


def test_same_seed_gives_the_same_simulation_result() -> None:
    assert simulate(3) == simulate(3)


@pytest.mark.long
def test_no_node_serves_from_a_rolled_back_cloned_or_foreign_disk(seeds: Seeds) -> None:
    counts = sum(run_each(simulate, seeds(20, soak=160)), Counter[str]())
    assert all(counts[name] for name in ("refusals", "splits", "stale starts", *(fault.value for fault in Fault)))


def test_new_voter_restarted_with_an_empty_log_can_still_help_elect_a_leader() -> None:
    """It knows no peer to ask, and without a leader no peer has news to gossip."""
    group = wrong_disks.Group(0)
    group.load = 0.0
    group._tick()
    group.scheduler.run_until(5.0)
    leader = next(process for process in group.processes if process.raft.is_leader)
    old, other = (node for node in group.nodes if node != leader.node)
    group.disks[4], group.machines[4] = wrong_disks.Disk(MemoryLogStore(Configuration())), wrong_disks.Machine()
    changes = [MembershipChange(ChangeKind.ADD_VOTER, 4), MembershipChange(ChangeKind.REMOVE, old)]
    leader.raft.propose_membership_changes(changes, careful=False)
    group.scheduler.run_until(7.0)
    group.kill(leader.disk)
    group.scheduler.run_until(15.0)
    group.start(4)
    group.scheduler.run_until(30.0)
    assert [process.node for process in group.processes if process.raft.is_leader] == [other]


def test_peer_report_message_decodes_with_extra_fields() -> None:
    fields = [{}, True, 1, (1, 1), False, ""]
    assert msgspec.convert([*fields, 7, "a later field"], Report).in_reply_to == 7


def test_node_restarted_after_its_removal_is_not_mistaken_for_a_clone() -> None:
    """Its acknowledgments must not be credited to its previous process, the only one that the members know."""
    group = wrong_disks.Group(0)
    group.load = 1.0
    group._tick()
    group.scheduler.run_until(5.0)
    leader = next(process for process in group.processes if process.raft.is_leader)
    removed = next(node for node in group.nodes if node != leader.node)
    group.kill(group.disks[removed])
    leader.raft.propose_membership_changes([MembershipChange(ChangeKind.REMOVE, removed)])
    group.scheduler.run_until(5.3)
    group.start(removed)
    group.scheduler.run_until(15.0)
    on_disk = group.disks[removed].load(wrong_disks.CLUSTER_ID)
    assert not on_disk.split
    assert removed not in group.processes[-1].raft.configuration.members()
    for process in group.processes:
        assert not process.guard._lineage_of(removed).conflicts_with(on_disk.lineages[removed])


def cluster_id_ignored(patch: pytest.MonkeyPatch) -> None:
    decode = disk_guard._decode_stamp
    patch.setattr(disk_guard, "_decode_stamp", lambda data: replace(decode(data), cluster_id=wrong_disks.CLUSTER_ID))


def no_probation(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wrong_disks, "DiskGuard", lambda *args, **kwargs: DiskGuard(*args, **kwargs | {"is_new_disk": True}))


def host_watermark_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wrong_disks, "HostMemory", lambda *_: HostMemory())


def positions_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DiskLineage, "advanced", lambda self, position: self)


def split_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DiskGuard, "_split", lambda self, reason: None)
    patch.setattr(RaftLog, "verify_committed", lambda self, index, term: None)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "invariants", "first_seed"),
    [
        (cluster_id_ignored, {"foreign disk", "false alarm"}, 0),
        (no_probation, {"stale disk"}, 29),
        (host_watermark_ignored, {"stale disk"}, 143),
        (positions_ignored, {"stale disk"}, 1),
        (split_ignored, {"one history", "liveness"}, 1),
    ],
)
def test_simulator_catches_each_planted_disk_guard_bug(
    plant: Callable[[pytest.MonkeyPatch], None], invariants: set[str], first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    for seed in range(first_seed, first_seed + 300):  # the first one finds the bug, until the code changes
        try:
            simulate(seed)
        except Violation as violation:
            if violation.name in invariants:
                return
    pytest.fail(f"no seed violated any of {invariants}")
