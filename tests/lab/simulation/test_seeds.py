"""Many seeds, none of which may violate an invariant, and which together reach every fault and feature."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace

import pytest

from rayraft.lab.simulation import Feature, Report, Simulation, simulate
from rayraft.lab.simulation.archiving.damage import Damage
from rayraft.lab.simulation.backups import BackupOperator
from rayraft.lab.simulation.campaign import PRESETS, CampaignTotals, Setting, run_seeds
from rayraft.lab.simulation.clients import Upgrader
from rayraft.lab.simulation.features import SUPPORTED_PAIRS
from rayraft.lab.simulation.plan import AdminOperation, Disaster, Fault, PartitionShape
from rayraft.machine.wire.requests import Consistency
from tests.lab.simulation.pinned_seeds import PINNED_INGREDIENTS
from tests.lab.simulation.support import Scenario
from tests.soak import Seeds, stop_at_time_limit

MIXED = Setting(seconds=10.0)
PINNED = Setting(seconds=10.0, only=PINNED_INGREDIENTS)
CORE_SEEDS = 12
MAX_RUNS = 200


def run(seeds: Sequence[int], setting: Setting) -> CampaignTotals:
    totals = CampaignTotals()
    for outcome in run_seeds(seeds, setting, jobs=1):
        totals.add(outcome)
        failures = [f"{each.story}\n{setting.replay_command(each.seed)}" for each in totals.failures]
        assert not failures, "\n".join(failures)
        stop_at_time_limit()
    return totals


def assert_reached(expected: Iterable[object], scenario: Scenario, first_seeds: Sequence[int]) -> None:
    """Run seeds until every expected event has occurred, and every expected feature was at work under a fault.

    ``first_seeds`` are chosen to reach them all. Others follow, because a change of the code changes what a seed does.
    """
    missing = set(expected)
    for seed in (*first_seeds, *range(MAX_RUNS)):
        report = scenario(seed)
        missing.difference_update(+Counter(report.faults), *report.pairs)
        if not missing:
            break
    assert not missing


def runs_of(setting: Setting) -> Scenario:
    return lambda seed: Simulation(setting.plan(seed)).run()


def counts_of(reports: Iterable[Report]) -> Counter[str]:
    return sum((Counter(report.faults, operations=report.acknowledged + report.reads) for report in reports), Counter())


@pytest.mark.long
def test_runs_with_random_feature_mixes_keep_all_invariants(seeds: Seeds) -> None:
    assert run(seeds(12, soak=200), MIXED).pair_counts


@pytest.mark.long
@pytest.mark.parametrize("preset", PRESETS)
def test_each_simulation_preset_keeps_all_invariants(preset: str, seeds: Seeds) -> None:
    assert run(seeds(2, soak=15), Setting(seconds=10.0, presets=(preset,))).report_field_sums["acknowledged"] > 20


@pytest.mark.long
def test_a_halted_leader_is_not_compared_with_the_archive() -> None:
    assert run(range(1799501144, 1799501145), Setting(seconds=10.0)).report_field_sums["acknowledged"] > 0


@pytest.mark.long
def test_a_run_that_a_late_request_begins_finds_a_worker() -> None:
    assert run([3789423330], MIXED).report_field_sums["acknowledged"] > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", [1799507324, 1799507356], ids=["missing module", "restored group"])
def test_streamed_queries_get_the_right_replies_after_a_fault(seed: int) -> None:
    assert run([seed], MIXED).report_field_sums["acknowledged"] > 0


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 5, 7])
def test_invariants_hold_for_groups_of_one_to_seven_nodes(nodes: int, seeds: Seeds) -> None:
    for seed in seeds(2, soak=12):
        assert simulate(seed, nodes=nodes, seconds=10.0).nodes == nodes


@pytest.mark.long
def test_a_shard_that_is_seeded_with_the_old_class_is_upgraded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds, upgrade = range(1652348421, 1652348422), Upgrader._upgrade
    setting = replace(PINNED, only=(*PINNED_INGREDIENTS, "group-commit"))
    run(seeds, setting)

    def retire_after_one_upgrade(self: Upgrader) -> None:
        if not (self.stopped and self.world.invariants.model.version):
            upgrade(self)

    monkeypatch.setattr(Upgrader, "_upgrade", retire_after_one_upgrade)
    with pytest.raises(AssertionError, match="after healing"):
        run(seeds, setting)


@pytest.mark.long
def test_a_simulated_backup_does_not_span_the_first_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = range(4258863134, 4258863135)
    run(seeds, PINNED)
    monkeypatch.setattr(BackupOperator, "_has_manifest", lambda _: False)
    with pytest.raises(AssertionError, match="after healing"):
        run(seeds, PINNED)


# --- runs prove nothing unless they do much work in spite of every kind of fault --------------------------------------


def test_mixed_seeds_draw_every_supported_pair_of_features() -> None:
    drawn = [MIXED.plan(seed).features for seed in range(600)]
    assert not [pair for pair in SUPPORTED_PAIRS if not any(pair <= features for features in drawn)]


@pytest.mark.long
def test_mixed_seeds_exercise_every_feature_fault_and_operation() -> None:
    expected = [
        *Feature,
        *(fault.value for fault in Fault),
        *(f"partition: {cut.value}" for cut in PartitionShape),
        *(f"operator: {what.value}" for what in AdminOperation),
        *("wrong disk: refused", "backups", "backups restored", "class upgrades", "missing module"),
        *("replay tolerated", "packages put back", "planned stops"),
        *("CommitRepair: ok", "TryAgain: ok"),
    ]
    assert_reached(expected, runs_of(MIXED), [17, 47, 54, 116, 199, 206, 483, 501, 529, 534, 972, 1018, 1043, 1303])


@pytest.mark.long
def test_core_preset_seeds_do_much_work_at_every_read_consistency_level() -> None:
    setting = Setting(seconds=15.0, presets=("core",))
    plans = {seed: setting.plan(seed) for seed in range(CORE_SEEDS, 10 * CORE_SEEDS)}
    # Few plans have both leases and lease reads, so some seeds are added for that.
    leasing = [seed for seed, plan in plans.items() if plan.max_clock_drift and Consistency.LEASE in plan.consistencies]
    totals = run([*range(CORE_SEEDS), *leasing[:8]], setting)
    faults, sums = totals.fault_counts, totals.report_field_sums
    assert faults["lost messages"] > 100 * CORE_SEEDS
    assert faults["duplicated messages"] > 100 * CORE_SEEDS
    for how in Consistency:
        assert faults[f"reads: {how.name.lower()}"] > 5 * CORE_SEEDS
    assert faults["admin requests: ok"] > CORE_SEEDS
    assert faults["sessions expired"] > CORE_SEEDS
    assert sums["terms"] > 2 * CORE_SEEDS
    assert sums["acknowledged"] > 80 * CORE_SEEDS
    assert sums["reads"] > 35 * CORE_SEEDS
    assert sums["snapshots_installed"] > CORE_SEEDS


@pytest.mark.long
def test_coordination_seeds_exercise_worker_crashes_and_takeovers_of_locks_and_workflows() -> None:
    seeds = 7
    counts = counts_of(simulate(seed, Feature.COORDINATION) for seed in range(seeds))
    assert counts["worker dies"] > 5 * seeds
    assert counts["locks taken over"] > seeds
    assert counts["jobs done"] > seeds
    assert counts["steps done"] > seeds
    assert counts["runs taken over"] > seeds / 4
    assert counts["workers declared dead"]
    assert counts[Fault.WALL_CLOCK.value]
    assert_reached(["events missed"], lambda seed: simulate(seed, Feature.COORDINATION), [12])


@pytest.mark.long
def test_sharded_seeds_cover_resharding_and_key_moves_under_load() -> None:
    seeds, features = 3, (Feature.SHARDS, Feature.TWO_OPERATORS)
    counts = counts_of(simulate(seed, *features, nodes=3, seconds=15.0) for seed in range(seeds))
    assert counts["calls rejected by a shard"] > seeds
    assert counts["key moves"] > 3 * seeds
    assert counts["reshardings"] > 2 * seeds
    assert counts["operations"] > 50 * seeds


@pytest.mark.long
def test_archive_preset_seeds_exercise_every_disaster_and_object_store_fault() -> None:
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
    assert_reached(expected, runs_of(Setting(presets=("archive",))), [2, 3, 6, 16, 17, 23, 24, 25, 33, 34])
