"""A short chaos run on real machines, from the first to the last step."""

from __future__ import annotations

from itertools import islice

import pytest
from rich.console import Console

from rayraft.lab.chaos import disks, sync_errors
from rayraft.lab.chaos.machines import BedError
from rayraft.lab.chaos.run import ChaosPlan, run_chaos
from rayraft.lab.chaos.schedule import UNSHARDED_FAULTS, FaultKind
from rayraft.ray.settings import Settings
from tests.chaos.support import EachKindOnce
from tests.machines.support import need_machines


def test_default_plan_has_clients_on_every_machine_and_frequent_snapshots() -> None:
    plan = ChaosPlan()
    assert [plan.client_plan.clients_on(machine) for machine in range(1, 6)] == [2] * 5
    assert plan.settings.snapshot_entries == 1_000
    assert plan.settings.digest_entries == 500


def test_plan_with_the_repeats_option_uses_two_clients_and_default_snapshot_settings() -> None:
    plan = ChaosPlan(repeats=20, election_timeout=2.0, pause_s=0.01)
    assert [plan.client_plan.clients_on(machine) for machine in range(1, 6)] == [1, 1, 0, 0, 0]
    assert plan.client_plan.pause_s == 0.01
    assert plan.settings == Settings(election_timeout=2.0, rebuild_after=2.0)


def test_faults_unavailable_on_this_host_are_omitted_from_the_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_errors, "why_not", lambda: "strace is not installed")
    monkeypatch.setattr(disks, "why_not", lambda: None)
    plan = ChaosPlan(seed=7)
    assert plan.unavailable_faults() == {FaultKind.SYNC_FAILED: "strace is not installed"}
    drawn = list(islice(plan.faults(), 2 * len(UNSHARDED_FAULTS)))
    possible = list(islice(plan.injectable_faults(), 2 * len(UNSHARDED_FAULTS) - 2))
    assert possible == [fault for fault in drawn if fault.kind is not FaultKind.SYNC_FAILED]
    with pytest.raises(BedError, match="'sync failed': strace is not installed"):
        ChaosPlan(kinds=(FaultKind.SYNC_FAILED,)).injectable_faults()


@pytest.mark.slow
@pytest.mark.cluster
def test_sharded_object_loses_nothing_during_resharding_and_kills() -> None:
    need_machines()
    kinds = (
        FaultKind.RESHARDED,
        FaultKind.HOST_ACTOR_KILLED,
        FaultKind.NODES_REBALANCED,
        FaultKind.LEADER_MACHINE_KILLED,
    )
    outcome = run_chaos(EachKindOnce(seed=5, minutes=15, machines=4, kinds=kinds, shards=2), Console())
    assert outcome.passed, outcome.violation or outcome.lost or outcome.repeated or outcome.digests
    assert set(outcome.by_kind) >= {kind.value for kind in kinds}
    assert not outcome.not_whole, outcome.injections
    assert outcome.commands > 1000
    assert len(outcome.digests) % 3 == 0, "a copy is missing"


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize(
    "kind",
    [FaultKind.MACHINE_REPLACED, FaultKind.ALL_MACHINES_REPLACED, FaultKind.MACHINE_WITHOUT_RAYRAFT],
    ids=lambda kind: kind.name.lower(),
)
def test_group_recovers_when_its_machines_are_replaced(kind: FaultKind) -> None:
    need_machines()
    kinds = kind, FaultKind.MEMBER_REPLACED  # an operator can still address the machines afterwards
    outcome = run_chaos(ChaosPlan(seed=1, machines=3, kinds=kinds, repeats=1, pause_s=0.05), Console())
    assert outcome.passed, outcome.recovery_errors or outcome.violation or outcome.lost or outcome.repeated
    assert outcome.by_kind == {each.value: 1 for each in kinds}, outcome.injections
    assert not outcome.not_whole, outcome.injections


@pytest.mark.slow
@pytest.mark.cluster
def test_short_chaos_run_with_leader_and_follower_faults_passes() -> None:
    need_machines()
    kinds = (
        FaultKind.LEADER_KILLED,
        FaultKind.FOLLOWER_ISOLATED,
        FaultKind.LEADER_PAUSED,
        FaultKind.LEADERSHIP_TRANSFERRED,
    )
    outcome = run_chaos(ChaosPlan(seed=1, machines=3, kinds=kinds, repeats=1, election_timeout=2.0), Console())
    assert outcome.passed, outcome.violation or outcome.lost or outcome.repeated or outcome.digests
    assert outcome.by_kind == {kind.value: 1 for kind in kinds}, outcome.injections
    assert outcome.commands > 100
    assert len(outcome.digests) == 3
    assert outcome.longest_gap > 0
    assert len(outcome.leaders) >= 2, "some of the faults take the leader's office"
