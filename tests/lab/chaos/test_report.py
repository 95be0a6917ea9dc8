"""The figures, the picture and the JSON record of a given chaos run."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from rayraft.lab.chaos.nemesis import Injection
from rayraft.lab.chaos.report import draw_timeline, leader_plot_row_labels, outage_table, summary_table, write_json
from rayraft.lab.chaos.run import NO_FAULT_LABEL, ChaosPlan, Outcome, outages_by_fault_kind
from rayraft.lab.chaos.schedule import FaultKind
from rayraft.lab.chaos.testbed.delay import Delay
from tests.lab.chaos.support import text_of


@pytest.fixture
def outcome() -> Outcome:
    return Outcome(
        plan=ChaosPlan(minutes=0.5, seed=3),
        seconds=30.0,
        commands=1234,
        operations=2000,
        lost=[],
        repeated=[],
        linearizable="yes",
        violation="",
        errors={"CommandTimeout": 3},
        injections=[
            Injection(FaultKind.LEADER_ISOLATED, 5.0, "node 1 on m1", 9.0, 11.0),
            Injection(FaultKind.LEADER_KILLED, 15.0, "node 2 on m2", 16.0, 18.0),
            Injection(FaultKind.DISK_FULL, 20.0, failed="BedError: no"),
        ],
        longest_gap=1.25,
        longest_gap_at=5.5,
        gaps={"leader cut off": [1.25, 0.75, 1.0], "leader process killed": [0.04]},
        leaders=[(0.0, 1, 1, 1, 0), (6.5, 2, 2, 2, 0), (15.2, 3, 3, 3, 0)],
        throughput=[(float(second), 40.0 + second) for second in range(30)],
        digests={"1": (900, "ab"), "2": (900, "ab"), "3": (900, "ab")},
        not_whole=0,
    )


def test_summary_tables_show_command_counts_errors_and_outages(outcome: Outcome) -> None:
    text = text_of(summary_table(outcome))
    assert "1,234" in text
    assert "1.25 s, at 6 s" in text
    assert "3 CommandTimeout" in text
    assert outcome.by_kind == {"leader cut off": 1, "leader process killed": 1}
    row = next(line for line in text_of(outage_table(outcome)).splitlines() if "leader cut off" in line)
    assert row.split()[3:] == ["3", "1.00", "s", "1.25", "s", "1.25", "s"]


def test_outages_are_attributed_to_their_fault_or_to_fault_free_periods() -> None:
    times = [0.0, 1.0, 1.5, 3.0, 3.2, 3.4, 4.4, 5.0, 6.0]
    done = [
        Injection(FaultKind.LEADER_KILLED, 1.2, healed=2.0, whole=3.1),
        Injection(FaultKind.LEADER_KILLED, 4.0, healed=4.1),  # not whole in time, so no time without faults follows
        Injection(FaultKind.DISK_FULL, 5.5, failed="BedError: no"),
    ]
    gaps = outages_by_fault_kind(times, done)
    assert gaps[FaultKind.LEADER_KILLED.value] == pytest.approx([1.5, 1.0])
    assert gaps[NO_FAULT_LABEL] == pytest.approx(
        [0.6]
    )  # from 3.4 until the next fault, to which the gap after it belongs
    assert set(gaps) == {FaultKind.LEADER_KILLED.value, NO_FAULT_LABEL}


def test_run_fails_on_lost_duplicate_non_linearizable_or_divergent_results(outcome: Outcome) -> None:
    assert outcome.passed
    assert not replace(outcome, lost=["a"]).passed
    assert not replace(outcome, repeated=["a"]).passed
    assert not replace(outcome, linearizable="no").passed
    assert not replace(outcome, linearizable="undecided").passed
    assert not replace(outcome, digests={"1": (900, "ab"), "2": (900, "cd")}).passed
    assert not replace(outcome, digests={}).passed


def test_incorrect_recovery_fails_the_run(outcome: Outcome) -> None:
    rebuilt = Injection(FaultKind.MACHINE_REPLACED, 5.0, "m2", 9.0, 11.0, recovery_error="a node was rebuilt")
    wrong = replace(outcome, injections=[rebuilt])
    assert not wrong.passed
    assert wrong.recovery_errors == ["machine replaced: a node was rebuilt"]
    assert str(rebuilt) == "m2; healthy 2.0 s later; INCORRECT RECOVERY: a node was rebuilt"


def test_replica_digests_are_compared_only_within_a_shard(outcome: Outcome) -> None:
    digests = {"0.1": (900, "ab"), "0.2": (900, "ab"), "1.1": (70, "cd"), "1.3": (70, "cd")}
    assert replace(outcome, digests=digests).passed
    assert not replace(outcome, digests=digests | {"1.3": (70, "ab")}).passed


def test_json_report_contains_the_plan_faults_and_command_count(outcome: Outcome, tmp_path: Path) -> None:
    write_json(outcome, tmp_path / "chaos.json")
    record = json.loads((tmp_path / "chaos.json").read_text())
    assert record["plan"]["seed"] == 3
    assert record["injections"][0]["kind"] == "leader cut off"
    assert record["commands"] == 1234


@pytest.mark.long
def test_timeline_is_saved_as_a_png(outcome: Outcome, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    draw_timeline(outcome, tmp_path / "timeline.png")
    assert (tmp_path / "timeline.png").read_bytes().startswith(b"\x89PNG")


def test_leader_plot_of_a_sharded_object_has_one_row_per_shard(outcome: Outcome) -> None:
    assert leader_plot_row_labels(outcome) == ["m1", "m2", "m3", "m4", "m5"]
    leaders = [(0.0, 1, 1, 1, 0), (0.0, 1, 2, 3, 1), (9.0, 2, 1, 2, 1)]
    spread = replace(outcome, plan=replace(outcome.plan, shards=2), leaders=leaders)
    assert leader_plot_row_labels(spread) == ["shard 0", "shard 1"]


def test_the_report_shows_the_delay_and_the_measured_round_trips(outcome: Outcome, tmp_path: Path) -> None:
    assert "network delay" not in text_of(summary_table(outcome))
    measured = {"m1-m2": 1.25, "m1-m3": 20.75}
    outcome = replace(outcome, plan=ChaosPlan(machines=3, delay=Delay.parse("1,1,40")), round_trips_ms=measured)
    text = text_of(summary_table(outcome))
    assert "1,1,40 ms round trip by machine" in text
    assert "1.25 ms to 20.8 ms" in text
    write_json(outcome, tmp_path / "chaos.json")
    record = json.loads((tmp_path / "chaos.json").read_text())
    assert record["round_trips_ms"] == measured
    assert record["plan"]["delay"] == {"round_trips_ms": [1, 1, 40], "jitter_ms": 0}
