"""Two runs are compared with an exact test. It finds the differences that are there, and no others."""

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner

from rayraft.bench.plan import Plan
from rayraft.bench.report.compare import SIGNIFICANCE_LEVEL, compare, min_repeats, p_value
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.cli import app
from rayraft.cli.lab import bench
from rayraft.errors import BadConfiguration
from rayraft.ray.session import NoRayCluster
from tests.bench.support import kills, plain


def run_of(path: Path, gaps: list[float], **surroundings: str) -> Path:
    Report(
        {"commit": path.stem, **surroundings},
        plan_settings_as_json(Plan()),
        [{"failover": kills(gap, gap)} for gap in gaps],
    ).save(path)
    return path


@pytest.mark.parametrize(
    ("some", "others", "p"),
    [
        ([1, 2, 3], [4, 5, 6], 2 / 20),  # the two extreme ways of 20
        ([4, 5, 6, 7], [0, 1, 2, 3], 2 / 70),
        ([1, 4], [2, 3], 1.0),
        ([1, 1, 1], [1, 1, 1], 1.0),
        ([1, 2, 2], [2, 3, 3], 6 / 20),  # ties: three ways to take two of the twos with the one, three with the threes
    ],
)
def test_p_value_matches_hand_computed_values(some: list[float], others: list[float], p: float) -> None:
    assert p_value(some, others) == pytest.approx(p)


def test_samples_of_one_distribution_rarely_differ_significantly() -> None:
    dice = Random(1)
    p_values = [p_value([dice.gauss(0, 1) for _ in range(5)], [dice.gauss(0, 1) for _ in range(5)]) for _ in range(400)]
    assert sum(p < SIGNIFICANCE_LEVEL for p in p_values) / len(p_values) <= SIGNIFICANCE_LEVEL + 0.02


@pytest.mark.long
def test_p_value_is_low_for_large_disjoint_samples_and_high_for_interleaved_samples() -> None:
    assert p_value(list(range(12)), list(range(100, 112))) < 0.001
    assert p_value(list(range(0, 24, 2)), list(range(1, 25, 2))) > 0.5


def test_comparison_verdict_is_better_worse_noise_or_too_few_repeats(tmp_path: Path) -> None:
    slow = run_of(tmp_path / "slow.json", [0.20, 0.21, 0.22, 0.23])
    fast = run_of(tmp_path / "fast.json", [0.10, 0.11, 0.12, 0.13])
    few = run_of(tmp_path / "few.json", [0.01, 0.01, 0.01])

    def verdict(before: Path, after: Path) -> str:
        return next(one.verdict for one in compare(before, after).changes if one.name == "failover.downtime.p50")

    assert verdict(slow, fast) == "better"
    assert verdict(fast, slow) == "worse"
    assert verdict(slow, slow) == "within the noise"
    assert verdict(few, few) == "too few repeats to tell"


def test_min_repeats_is_the_smallest_count_that_can_reach_significance(tmp_path: Path) -> None:
    repeats = min_repeats()
    low, high = [float(step) for step in range(repeats)], [100.0 + step for step in range(repeats)]
    assert p_value(low, high) < SIGNIFICANCE_LEVEL <= p_value(low[1:], high[1:])
    few = run_of(tmp_path / "few.json", low[1:])
    assert f"--repeats {repeats} or more" in compare(few, few).footnote()
    enough = run_of(tmp_path / "enough.json", low)
    assert "by chance" in compare(enough, enough).footnote()


@pytest.mark.parametrize(("repeats", "told"), [(1, True), (min_repeats(), False)])
def test_bench_warns_up_front_if_repeats_are_too_few_for_a_comparison(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, repeats: int, told: bool
) -> None:
    def refuse(_: str | None) -> None:
        raise NoRayCluster("none here")

    monkeypatch.setattr(bench, "bench_session", refuse)
    result = CliRunner().invoke(app, ["bench", "--repeats", str(repeats), "--json", str(tmp_path / "run.json")])
    assert result.exit_code == 1
    assert (f"needs {min_repeats()} repeats in each" in result.output) is told


def test_comparison_lists_differences_between_the_environments(tmp_path: Path) -> None:
    one, other = run_of(tmp_path / "a.json", [1.0], ray="2.60"), run_of(tmp_path / "b.json", [1.0], ray="2.61")
    assert compare(one, other).differences == ["ray: 2.60 and 2.61"]
    assert compare(one, one).differences == []


def test_comparison_rejects_a_file_that_is_not_a_benchmark_report(tmp_path: Path) -> None:
    (tmp_path / "x.json").write_text("{}")
    with pytest.raises(BadConfiguration, match="was not written by"):
        compare(tmp_path / "x.json", tmp_path / "absent.json")


def test_comparison_warns_of_lost_writes_aborted_runs_and_missing_sections(tmp_path: Path) -> None:
    """A comparison warns of runs that crashed or lost writes, even if no figure has changed."""
    before = run_of(tmp_path / "a.json", [0.1, 0.2])
    report = Report(
        {}, plan_settings_as_json(Plan()), [{"failover": kills(0.1, lost=1), "memory": plain("growth", 5.0)}]
    )
    report.ended_early = "in section peers: NoQuorum: nobody leads"
    report.save(tmp_path / "b.json")
    assert compare(before, before).warnings == []
    told = "\n".join(compare(before, tmp_path / "b.json").warnings)
    assert "b.json: acknowledged writes were lost in failover" in told
    assert "b.json: the run ended early in section peers: NoQuorum" in told
    assert f"only in {tmp_path / 'b.json'}: memory" in told


def test_comparison_can_hide_unchanged_metrics_but_counts_them_all(tmp_path: Path) -> None:
    found = compare(run_of(tmp_path / "a.json", [1, 2, 3, 4, 5.0]), run_of(tmp_path / "b.json", [6, 7, 8, 9, 10.0]))
    assert [change.verdict for change in found.changes] == ["worse", "worse", "within the noise"]
    assert found.table(only_changed=True).row_count == 2
    assert found.table().row_count == 3
    assert "Of these 3 metrics" in found.footnote()


def test_runs_differ_if_their_workload_files_do() -> None:
    before, after = (
        Report({}, {}, [{"ycsb": replace(plain("p50", 1), details={"properties": {"file": {"threadcount": count}}})}])
        for count in ("1", "16")
    )
    assert after.compare(before).differences == ["properties.file.threadcount: 1 and 16 (in ycsb)"]
