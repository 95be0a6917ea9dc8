"""Running many seeds in worker processes, and the output of `rayraft simulate`."""

import logging
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace

import pytest

from rayraft.lab.simulation import Feature, Simulation, campaign
from rayraft.lab.simulation.campaign import (
    CampaignTotals,
    Failure,
    Outcome,
    Setting,
    reduce_failure,
    run_seed,
    run_seeds,
)
from rayraft.lab.simulation.features import SUPPORTED_PAIRS, ingredients_of
from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.record import PairCoverage
from tests.lab.simulation.mixed_mutations import a_snapshot_forgets_the_upgrade
from tests.lab.simulation.mutations import answer_before_the_sync
from tests.lab.simulation.support import invoke

SHORT = Setting(nodes=3, seconds=3.0, presets=("core",))


@pytest.mark.long
def test_parallel_and_serial_runs_give_the_same_results() -> None:
    alone = [outcome.result for outcome in run_seeds(range(6), SHORT, jobs=1)]
    shared = [outcome.result for outcome in run_seeds(range(6), SHORT, jobs=2)]
    assert alone == shared
    assert [result.seed for result in alone] == [*range(6)]


def test_campaign_totals_sum_the_results_of_all_runs() -> None:
    totals, outcomes = CampaignTotals(), [run_seed(seed, SHORT) for seed in range(3)]
    for outcome in outcomes:
        totals.add(outcome)
    assert totals.runs == 3
    assert totals.report_field_sums["acknowledged"] == sum(outcome.result.acknowledged for outcome in outcomes)  # type: ignore[union-attr]
    assert totals.simulated_seconds_per_cpu_second > 0


def test_simulate_command_prints_speed_and_totals() -> None:
    ended = invoke("--seeds", "3", "--from", "7", "--nodes", "3", "--seconds", "3", "--jobs", "1")
    assert ended.exit_code == 0, ended.output
    for words in ("3 runs, 0 failed", "simulated seconds per CPU second", "acknowledged commands"):
        assert words in ended.output
    assert f"of {len(SUPPORTED_PAIRS)} supported pairs are covered" in ended.output


@pytest.mark.parametrize(("error", "status"), [(KeyboardInterrupt, 130), (BrokenProcessPool, 1)])
def test_an_unfinished_campaign_prints_its_totals_and_fails(
    monkeypatch: pytest.MonkeyPatch, error: type[BaseException], status: int
) -> None:
    def one_seed(seeds: range, *_: object, **__: object) -> Iterator[Outcome]:
        yield run_seed(seeds[0], SHORT)
        raise error

    monkeypatch.setattr(campaign, "run_seeds", one_seed)
    ended = invoke("--seeds", "3", "--from", "7")
    assert ended.exit_code == status
    assert "1 run, 0 failed" in ended.output
    assert "unfinished: only 1 of 3 seeds were run" in ended.output
    assert ("--from 8" in " ".join(ended.output.split())) == (error is BrokenProcessPool)


@pytest.mark.long
def test_workers_exit_when_the_command_is_killed() -> None:
    program = (
        "from rayraft.lab.simulation.campaign import Setting, run_seeds\n"
        "for _ in run_seeds(range(100_000), Setting(3, 0.1, ('core',)), jobs=2): print(flush=True)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline()
        parent.kill()
        parent.communicate(timeout=120)  # the workers hold the pipe open until they exit


def test_infinite_duration_is_a_usage_error() -> None:
    assert invoke("--seconds", "inf").exit_code == 2


def test_coverage_counts_a_feature_pair_only_if_both_are_used_in_the_same_fault_period() -> None:
    coverage = PairCoverage(scheduler := Scheduler())
    coverage.on_use(Feature.LEASES)
    coverage.on_fault(1.0)
    coverage.on_use(Feature.DISK)
    scheduler.run_until(2.0)
    coverage.on_use(Feature.TIMERS)
    coverage.on_fault(1.0)
    coverage.on_use(Feature.SHARDS)
    assert not coverage.pairs
    coverage.on_use(Feature.ARCHIVE)
    assert coverage.pairs == {frozenset((Feature.SHARDS, Feature.ARCHIVE))}


def test_preset_always_enables_its_features_and_the_mixed_option_adds_random_ones() -> None:
    preset = Setting(presets=("sharded", "disk"))
    plain = [preset.plan(seed).features for seed in range(30)]
    mixed = [replace(preset, is_mixed=True).plan(seed).features for seed in range(30)]
    assert all(features >= {Feature.SHARDS, Feature.DISK} for features in [*plain, *mixed])
    assert not any(Feature.BACKUPS in features for features in plain)
    assert any(Feature.BACKUPS in features for features in mixed)
    assert not any(Feature.COORDINATION in features for features in mixed)


def test_trace_shows_leader_elections_and_the_final_verdict() -> None:
    ended = invoke("--core", "--seed", "4", "--nodes", "3", "--seconds", "5", "--trace")
    assert ended.exit_code == 0, ended.output
    for words in ("seed 4: 3 nodes", "becomes leader in term", "all faults healed", "all invariants held"):
        assert words in ended.output


def test_failing_seed_prints_its_violation_and_a_replay_command(monkeypatch: pytest.MonkeyPatch) -> None:
    answer_before_the_sync(monkeypatch)
    failing = next(seed for seed in range(400) if isinstance(run_seed(seed, Setting()).result, Failure))
    ended = invoke("--seed", str(failing))
    assert ended.exit_code == 1
    assert "1 run, 1 failed" in ended.output
    assert f"=> seed {failing} violates durable before ack" in ended.output
    assert f"to replay: rayraft simulate --seed {failing} --seconds 20 --trace" in ended.output
    assert invoke("--seed", str(failing), "--trace").exit_code == 1
    reduced = ended.output.partition("reduced:   rayraft simulate ")[2].partition("\n")[0]
    assert "--only none" in reduced
    assert "=> durable before ack" in invoke(*reduced.split()).output


@pytest.mark.long
def test_failure_is_minimized_to_the_features_and_faults_that_cause_it(monkeypatch: pytest.MonkeyPatch) -> None:
    a_snapshot_forgets_the_upgrade(monkeypatch)
    setting = Setting(nodes=3, seconds=5.0)
    seeds = (seed for seed in range(100) if setting.plan(seed).has(Feature.UPGRADES))
    failure = next(result for seed in seeds if isinstance(result := run_seed(seed, setting).result, Failure))
    reduced = reduce_failure(failure, setting)
    assert "upgrades" in reduced.only
    assert len(reduced.only) < len(ingredients_of(setting.plan(failure.seed)))
    assert isinstance(run_seed(failure.seed, reduced).result, Failure)
    for name in reduced.only:
        result = run_seed(failure.seed, replace(reduced, only=tuple({*reduced.only} - {name}))).result
        assert not isinstance(result, Failure) or result.invariant != failure.invariant


def test_replay_command_includes_the_preset_and_mixed_options() -> None:
    assert (
        Setting(presets=("sharded", "disk"), is_mixed=True)
        .replay_command(3)
        .endswith("--sharded --disk --mixed --trace")
    )


@pytest.mark.long
def test_the_trace_of_a_sharded_run_names_each_shard() -> None:
    ended = invoke("--sharded", "--archive", "--seed", "1", "--seconds", "1", "--trace")
    assert ended.exit_code == 0, ended.output
    assert "shard 2, launch 2: node 1 starts" in ended.output


def test_the_trace_is_printed_before_an_unexpected_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.lab.simulation.run.Simulation._recover", lambda _: 1 / 0)
    ended = invoke("--core", "--seed", "1", "--seconds", "1", "--trace")
    assert isinstance(ended.exception, ZeroDivisionError)
    assert "node 1 starts" in ended.output


def test_an_unknown_feature_is_a_usage_error() -> None:
    ended = invoke("--only", "shards,shrads")
    assert ended.exit_code == 2
    assert "'shrads' is not a feature or fault" in ended.output


def test_trace_option_requires_a_seed() -> None:
    assert invoke("--trace").exit_code == 2


def test_workers_option_cannot_be_combined_with_disk_or_sharded() -> None:
    assert invoke("--disk", "--seed", "1", "--seconds", "2").exit_code == 0
    assert invoke("--disk", "--workers").exit_code == invoke("--sharded", "--workers").exit_code == 2


def test_warnings_of_simulated_nodes_are_not_shown(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    log, run = logging.getLogger("rayraft"), Simulation.run
    monkeypatch.setattr(Simulation, "run", lambda self: (log.warning("the simulated disk is full"), run(self))[1])
    run_seed(0, SHORT)
    log.warning("afterwards")
    assert caplog.messages == ["afterwards"]
