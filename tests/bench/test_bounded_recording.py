"""Loads record their samples in memory that does not grow with the length of the run."""

import math
import pickle
import random
import threading
from dataclasses import asdict
from typing import Any

import pytest

from rayraft.bench.load import prepared_puts
from rayraft.bench.load.definition import MAX_SLOTS, ClientStyle, Load, Timeline
from rayraft.bench.load.prepared_puts import PutGenerator
from rayraft.bench.load.run import run_load
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import ALL_WORKLOADS
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.errors import CommandTimeout
from rayraft.lab.history import Verdict
from rayraft.lab.stats import clock, longest_gap, rates_per_bucket
from tests.bench.support import Store


def test_histogram_has_an_exact_count_mean_and_maximum_and_close_percentiles() -> None:
    rng, histogram = random.Random(1), Histogram()
    samples = [rng.lognormvariate(-6, 2) for _ in range(5000)]
    for sample in samples:
        histogram.add(sample)
    found, exact = Latency.of(pickle.loads(pickle.dumps(histogram))), Latency.from_samples(samples)
    assert (found.count, found.max, found.mean) == (5000, max(samples), pytest.approx(math.fsum(samples) / 5000))
    for name in ("p50", "p95", "p99", "p999"):
        assert getattr(exact, name) <= getattr(found, name) <= getattr(exact, name) * 1.001


def test_threads_that_share_a_histogram_lose_no_samples() -> None:
    histogram = Histogram()
    threads = [threading.Thread(target=lambda: [histogram.add(0.5) for _ in range(20_000)]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(histogram), histogram.total, histogram.buckets.total()) == (80_000, 40_000, 80_000)


def test_pooling_shows_a_tail_that_only_one_round_has() -> None:
    calm, stalled = Latency.from_samples([0.001] * 1000), Latency.from_samples([0.001] * 990 + [2.0] * 10)
    pooled = Latency.pooled([calm, stalled, calm, Latency.from_samples([])])
    assert (pooled.count, pooled.p99, pooled.p999, pooled.max) == (3000, pytest.approx(0.001, rel=1e-3), 2.0, 2.0)


def test_pooling_does_not_expand_the_samples() -> None:
    huge = Latency.of(Histogram({1_000_000: 10**12}, 10**9, 0.001))
    pooled = Latency.pooled([huge, huge])
    assert (pooled.count, pooled.mean, pooled.p999) == (2 * 10**12, pytest.approx(0.001), 0.001)


def test_p999_needs_a_thousand_samples() -> None:
    assert math.isnan(Latency.from_samples(range(999)).p999)
    cells: Any = Latency.from_samples(range(1, 1001)).compact_cells("put")
    assert [*cells] == ["p50", "p99", "p99.9", "max"]
    assert (cells["p99.9"].name, cells["p99.9"].value, cells["max"].value) == ("put.p999", 999, 1000)


@pytest.mark.parametrize("seconds", [10, 36_000])
def test_timeline_keeps_an_outage_and_the_rates_in_bounded_memory(seconds: int) -> None:
    rng, timeline, end = random.Random(2), Timeline(100.0), 100.0 + seconds
    times = sorted(100 + seconds * at for _ in range(60_000) if not 0.42 < (at := rng.random()) < 0.55)
    for first in range(0, len(times), 1000):
        timeline.extend(times[first : first + 1000][::-1])
    assert len(timeline) == len(times)
    assert len(timeline.edges()) <= 2 * MAX_SLOTS
    assert longest_gap(timeline.edges(), 100, end) == longest_gap(times, 100, end)
    found, exact = timeline.rates(100.0007, seconds / 7), rates_per_bucket(times, 100.0007, seconds / 7)
    assert dict(found) == pytest.approx(dict(exact), abs=10 * 7 / seconds)


def test_timeline_counts_every_put_of_a_batch() -> None:
    timeline = Timeline()
    timeline.add_repeated(0.25, 1000)
    timeline.add(2.5)
    assert timeline.rates(0.0, 1.0) == [(0.0, 1000), (1.0, 0), (2.0, 1)]


@pytest.mark.parametrize(
    ("workload", "style"), [("A", ClientStyle.CLOSED), ("F", ClientStyle.PIPELINED), ("put", ClientStyle.PIPELINED)]
)
def test_full_history_stays_linearizable_and_reports_what_it_omits(workload: str, style: ClientStyle) -> None:
    store, verifier = Store(), WriteVerifier(16)
    verifier.history.limit = 100
    verifier.preload_records(store, 8)
    for _ in range(2):  # a verification starts a new history
        run_load(store, Load(ALL_WORKLOADS[workload], 8, style, 8, operations=1000), verifier)
        verification = verifier.verify(store)
        assert verification.intact
        assert 116 <= verification.history.operations <= 116 + 2 * 8
        assert f"{asdict(verification)['history']['omitted']:,} later operations" in str(verification.history)
        assert len(verifier.operations) == 8
    store.pool.shutdown()


def test_full_history_keeps_a_write_that_a_recorded_read_saw() -> None:
    verifier, begin = WriteVerifier(16), clock()
    verifier.history.limit = 1
    version, value = verifier.next_value(0)
    for _ in range(3):
        verifier.record_read(0, value, clock())
    verifier.record_write(0, version, begin)
    report = verifier.check_history()
    assert (report.verdict, report.operations, report.omitted) == (Verdict.LINEARIZABLE, 2, 2)


def test_new_history_allows_an_earlier_timed_out_write_to_take_effect() -> None:
    store, verifier = Store(), WriteVerifier(16)
    verifier.history.limit = 8
    verifier.preload_records(store, 1)
    for _ in range(20):
        verifier.put_many(store, [0])()
    version, value = verifier.next_value(0)
    verifier.record_failed_write(0, version, clock(), CommandTimeout("no answer"))
    assert verifier.verify(store).history.omitted
    verifier.record_read(0, value, clock())
    assert verifier.check_history().verdict is Verdict.LINEARIZABLE
    store.pool.shutdown()


def test_read_must_not_be_older_than_an_earlier_read_even_outside_the_history() -> None:
    verifier = WriteVerifier(16, every=16)
    version, value = verifier.next_value(1)
    verifier.record_read(1, value, clock())
    assert verifier.last_acknowledged_version(1) < verifier.oldest_readable_version(1) == version


def test_values_beyond_the_budget_are_built_when_they_are_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prepared_puts, "MAX_PREPARED_BYTES", 10 * 2 * 64)
    verifier = WriteVerifier(64)
    sets = [*PutGenerator(verifier, range(20), 5, 0).puts(18, lambda: False)]
    assert [bool(puts.key_set.value_suffixes) for puts in sets] == [True, True, False, False]
    for puts in sets:
        assert puts.values == [verifier.make_value(key, 0) for key in puts.key_set.keys[: len(puts.key_names)]]
