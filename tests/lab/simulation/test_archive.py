"""The archive keeps its invariants in rare situations. `test_mutations` shows that each invariant can fail."""

import pytest

from rayraft.raft.types import EntryKind
from tests.lab.simulation import archive_scenarios as scenarios
from tests.lab.simulation.archive_scenarios import calm_deployment
from tests.lab.simulation.support import Scenario, invoke
from tests.seeded import run_each
from tests.soak import Seeds


@pytest.mark.long
@pytest.mark.parametrize(
    "scenario",
    [
        scenarios.restart_during_an_outage,
        scenarios.clone_during_an_outage,
        scenarios.downtime_during_an_outage,
        scenarios.deposed_leader_wakes_up,
        scenarios.poison_commands_in_a_row,
        scenarios.takeover_after_replacements,
        scenarios.shards_lose_their_disks,
    ],
)
def test_archive_keeps_its_invariants_in_a_rare_situation(scenario: Scenario, seeds: Seeds) -> None:
    assert all(report.commits for report in run_each(scenario, seeds(1, soak=3)))


def test_idle_group_does_not_keep_appending_archive_progress_entries_to_its_log() -> None:
    deployment, group = calm_deployment(1, max_backlog_bytes=1_024, url="s3://bucket/" + "long/" * 60)
    deployment.heal()
    deployment.scheduler.run_until(20.0)
    entries = len(deployment.rules.archived.entries)
    deployment.scheduler.run_until(25.0)
    assert entries > 0
    assert not [entry for entry in group.history.entries[entries:] if entry.kind is EntryKind.COMMAND]


def test_archive_status_reports_lag_when_the_leaders_clock_is_behind() -> None:
    deployment, group = calm_deployment(0)
    leader = group.serving_leader
    assert leader is not None
    assert leader.replica is not None
    deployment.store.down_until = 30.0
    deployment.scheduler.run_until(13.0)
    leader.wall_clock_skew -= 500.0
    archiving = leader.replica.writes.archiving
    archiving.record_progress(archiving._progress)  # its time is now in the future
    deployment.scheduler.run_until(16.0)
    status = archiving.status()
    assert status is not None
    assert status.lag > 1.0


def test_attaching_the_same_archive_during_an_outage_keeps_its_lag() -> None:
    deployment, group = calm_deployment(0)
    leader = group.serving_leader
    assert leader is not None
    assert leader.replica is not None
    deployment.store.down_until = 30.0
    deployment.scheduler.run_until(13.0)
    leader.replica.writes.archiving.on_attachment_changed()
    status = leader.replica.writes.archiving.status()
    assert status is not None
    assert status.lag > 1.0


def test_simulate_command_prints_the_trace_of_an_archive_run() -> None:
    ended = invoke("--archive", "--seed", "1", "--seconds", "2", "--trace")
    assert ended.exit_code == 0, ended.output
    assert "start: restored" in ended.output
