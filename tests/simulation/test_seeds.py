"""Many seeds, none of which may violate an invariant, and which together reach every fault and feature."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import count, islice

import pytest

from rayraft.errors import DamagedArchive
from rayraft.lab.simulation import Feature, Report, Simulation, simulate
from rayraft.lab.simulation.archive import ArchivedDeployment
from rayraft.lab.simulation.archive_damage import Damage
from rayraft.lab.simulation.backups import BackupOperator
from rayraft.lab.simulation.campaign import PRESETS, CampaignTotals, Setting, run_seeds
from rayraft.lab.simulation.clients import Upgrader
from rayraft.lab.simulation.features import SUPPORTED_PAIRS
from rayraft.lab.simulation.plan import WRONG_DISK_FAULTS, AdminOperation, Disaster, Fault, PartitionShape
from rayraft.lab.simulation.record import FeaturePair
from rayraft.machine.requests import Consistency

MIXED = Setting(seconds=10.0)
CORE_SEEDS, MIXED_SEEDS = 100, 600
SLOW_SEEDS, SLOW_CHUNK = 5_000, 250


def run(seeds: range, setting: Setting, jobs: int | None = None) -> CampaignTotals:
    totals = CampaignTotals()
    for outcome in run_seeds(seeds, setting, jobs=jobs):
        totals.add(outcome)
    assert not [f"{each.story}\n{setting.replay_command(each.seed)}" for each in totals.failures]
    return totals


def is_covered_by_later_seeds(pair: FeaturePair) -> bool:
    """The rarest pairs occur once in 600 runs, so try the next seeds that draw both features."""
    seeds = (seed for seed in count(MIXED_SEEDS) if pair <= MIXED.plan(seed).features)
    return any(pair in Simulation(MIXED.plan(seed)).run().pairs for seed in islice(seeds, 60))


def counts_of(reports: Iterable[Report]) -> Counter[str]:
    return sum((Counter(report.faults, operations=report.acknowledged + report.reads) for report in reports), Counter())


def test_runs_with_random_feature_mixes_keep_all_invariants() -> None:
    assert run(range(12), MIXED, jobs=1).pair_counts


@pytest.mark.long
@pytest.mark.parametrize("preset", PRESETS)
def test_each_simulation_preset_keeps_all_invariants(preset: str) -> None:
    assert run(range(2), Setting(seconds=10.0, presets=(preset,)), jobs=1).report_field_sums["acknowledged"] > 20


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 5, 7])
def test_invariants_hold_for_groups_of_one_to_seven_nodes(nodes: int) -> None:
    for seed in (1, 2, 3):
        assert simulate(seed, nodes=nodes, seconds=10.0).nodes == nodes


@pytest.mark.long
def test_a_shard_that_is_seeded_with_the_old_class_is_upgraded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds, upgrade = range(1652348421, 1652348422), Upgrader._upgrade
    run(seeds, MIXED, jobs=1)

    def retire_after_one_upgrade(self: Upgrader) -> None:
        if not (self.stopped and self.world.invariants.model.version):
            upgrade(self)

    monkeypatch.setattr(Upgrader, "_upgrade", retire_after_one_upgrade)
    with pytest.raises(AssertionError, match="after healing"):
        run(seeds, MIXED, jobs=1)


@pytest.mark.long
def test_the_final_restore_waits_for_a_late_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = MIXED.plan(1385813650)
    Simulation(plan).run()
    monkeypatch.setattr(ArchivedDeployment, "_wait_for_mount", lambda _: None)
    with pytest.raises(DamagedArchive, match="is missing"):
        Simulation(plan).run()


@pytest.mark.long
def test_a_simulated_backup_does_not_span_the_first_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = range(4258863134, 4258863135)
    run(seeds, MIXED, jobs=1)
    monkeypatch.setattr(BackupOperator, "_has_manifest", lambda _: False)
    with pytest.raises(AssertionError, match="after healing"):
        run(seeds, MIXED, jobs=1)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", range(MIXED_SEEDS, MIXED_SEEDS + SLOW_SEEDS, SLOW_CHUNK))
def test_thousands_of_random_feature_mixes_keep_all_invariants(first: int) -> None:
    assert run(range(first, first + SLOW_CHUNK), Setting()).runs == SLOW_CHUNK


# --- runs prove nothing unless they do much work in spite of every kind of fault --------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_mixed_seeds_cover_every_supported_pair_of_features_under_a_fault() -> None:
    totals = run(range(MIXED_SEEDS), MIXED)
    assert not [pair for pair in SUPPORTED_PAIRS - totals.pair_counts.keys() if not is_covered_by_later_seeds(pair)]
    expected = [
        *(fault.value for fault in Fault),
        *("wrong disk: refused", "backups", "backups restored", "class upgrades", "missing module"),
        *("CommitRepair: ok", "TryAgain: ok"),
    ]
    assert not [name for name in expected if totals.fault_counts[name] < MIXED_SEEDS / 100]


@pytest.mark.slow
def test_core_preset_seeds_exercise_every_basic_fault_type_and_read_consistency_level() -> None:
    totals = run(range(CORE_SEEDS), Setting(seconds=15.0, presets=("core",)))
    faults, sums = totals.fault_counts, totals.report_field_sums
    assert {fault.value for fault in Fault if fault not in WRONG_DISK_FAULTS} <= set(faults)
    assert {f"partition: {cut.value}" for cut in PartitionShape} <= set(faults)
    assert faults["lost messages"] > 10_000
    assert faults["duplicated messages"] > 10_000
    assert {f"operator: {what.value}" for what in AdminOperation} <= set(faults)
    for how in Consistency:
        assert faults[f"reads: {how.name.lower()}"] > 5 * CORE_SEEDS
    assert faults["admin requests: ok"] > CORE_SEEDS
    assert faults["sessions expired"] > CORE_SEEDS
    assert sums["terms"] > 2 * CORE_SEEDS
    assert sums["acknowledged"] > 80 * CORE_SEEDS
    assert sums["reads"] > 35 * CORE_SEEDS
    assert sums["snapshots_installed"] > CORE_SEEDS


@pytest.mark.slow
def test_coordination_seeds_exercise_worker_crashes_and_takeovers_of_locks_and_workflows() -> None:
    seeds = 24
    counts = counts_of(simulate(seed, Feature.COORDINATION) for seed in range(seeds))
    assert counts["worker dies"] > 5 * seeds
    assert counts["locks taken over"] > seeds
    assert counts["jobs done"] > seeds
    assert counts["events missed"] > seeds / 12
    assert counts["steps done"] > seeds
    assert counts["runs taken over"] > seeds / 4
    assert counts["workers declared dead"]
    assert counts[Fault.WALL_CLOCK.value]


@pytest.mark.slow
def test_sharded_seeds_cover_resharding_and_key_moves_under_load() -> None:
    seeds, features = 12, (Feature.SHARDS, Feature.TWO_OPERATORS)
    counts = counts_of(simulate(seed, *features, nodes=3, seconds=15.0) for seed in range(seeds))
    assert counts["calls rejected by a shard"] > seeds
    assert counts["key moves"] > 3 * seeds
    assert counts["reshardings"] > 2 * seeds
    assert counts["operations"] > 50 * seeds


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_archive_preset_seeds_exercise_every_disaster_and_object_store_fault() -> None:
    counts = run(range(86), Setting(presets=("archive",))).fault_counts
    features = ["gaps", "fenced", "objects deleted", "archived calls", "point-in-time restores"]
    features += ["point-in-time refusals", "restores overtaken by cleanup"]
    expected = [
        *(disaster.value for disaster in Disaster),
        *(f"archive: {feature}" for feature in features),
        *(f"store: {fault}" for fault in ("late write", "partial delete", "response lost", "slow request")),
        *(damage.value for damage in Damage),
        *(f"store: {fault}" for fault in ("throttled", "slow part", "delete denied")),
        *(f"resumed group: {verdict}" for verdict in ("CONTINUE", "RESTORE")),
        *("start: resumed", "start: restored", "operator: CommitRepair", "class upgrades"),
    ]
    assert not [name for name in expected if not counts[name]]
