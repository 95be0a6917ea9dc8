"""The `disk` section: its targets, and its tolerance of failed steps."""

import os
from pathlib import Path

import pytest

from rayraft.bench.plan import Plan
from rayraft.bench.quick import QUICK_SECTIONS
from rayraft.bench.sections.disk.group import FILL_BATCH_KEYS, batch_items
from rayraft.bench.sections.disk.section import GB, check_disk_space, run_steps
from rayraft.bench.sections.disk.table import DiskColumn, allocated_bytes, disk_results
from rayraft.errors import BadConfiguration
from tests.bench.support import column_of, example_disk_results, quiet_stage


def test_performance_target_is_met_only_if_met_at_every_data_size() -> None:
    targets = example_disk_results().details["targets"]
    verdicts = [targets[key]["met"] for key in ("snapshot", "equal", "fill_of_memory", "replace_put")]
    assert verdicts == ["yes", "no", "no", "unknown"]
    assert "disk" not in QUICK_SECTIONS


def test_target_verdict_is_unknown_if_the_data_load_did_not_finish() -> None:
    results = disk_results([column_of("2gb", is_filled=False, snapshot=1.0)])
    assert results.details["targets"]["snapshot"]["met"] == "unknown"


def test_failed_benchmark_step_becomes_a_warning_and_later_steps_still_run() -> None:
    column = column_of("2gb")
    steps = {"first": lambda each: each.record("snapshot", 1 / 0), "second": lambda each: each.record("equal", 1)}
    run_steps(column, steps)
    assert column.values == {"equal": 1}
    assert disk_results([column]).warnings == ["2gb: first failed: ZeroDivisionError: division by zero"]


def test_no_benchmark_step_starts_after_the_deadline() -> None:
    column = DiskColumn("etcd", "etcd", quiet_stage(), deadline=float("-inf"))
    run_steps(column, {"fill": lambda each: each.record("fill", 1)})
    assert not column.values
    assert "--disk-minutes" in column.problems[0]


def test_preload_batches_are_reproducible_and_share_no_keys() -> None:
    assert batch_items(7) == batch_items(7)
    items = batch_items(0) | batch_items(1)
    assert len(items) == len({*items.values()}) == 2 * FILL_BATCH_KEYS
    assert [*items] != sorted(items)


def test_disk_usage_counts_hard_linked_files_once(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(os.urandom(1 << 16))
    before = allocated_bytes(tmp_path)
    os.link(tmp_path / "file", tmp_path / "link")
    assert allocated_bytes(tmp_path) == before > 0


def test_disk_benchmark_rejects_too_little_free_space_or_an_unknown_comparison_system() -> None:
    check_disk_space(10, 3, 50 * GB)
    with pytest.raises(BadConfiguration, match=r"needs 48\.0 GB"):
        check_disk_space(10, 3, 40 * GB)
    assert Plan.from_options(disk_references="none").disk_references == ()
    with pytest.raises(BadConfiguration, match="etcd or memory"):
        Plan.from_options(disk_references="redis")
