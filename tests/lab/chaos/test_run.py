"""The plan of a chaos run: its clients, its settings and its faults."""

from itertools import islice

import pytest

from rayraft.lab.chaos import sync_errors
from rayraft.lab.chaos.run import ChaosPlan
from rayraft.lab.chaos.schedule import UNSHARDED_FAULTS, FaultKind
from rayraft.lab.chaos.testbed import disks
from rayraft.lab.chaos.testbed.machines import BedError
from rayraft.ray.settings import Settings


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
