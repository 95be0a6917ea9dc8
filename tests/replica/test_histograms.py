"""What a replica's steps take is counted at the right step, and by requests."""

import pytest

from rayraft.replica.histograms import BUCKET_BOUNDS_SECONDS, LatencyHistogram, ReplicaLatencies


def test_histogram_counts_a_duration_in_the_first_bucket_that_fits() -> None:
    durations = LatencyHistogram()
    for seconds in (0.0, BUCKET_BOUNDS_SECONDS[0], BUCKET_BOUNDS_SECONDS[0] + 1e-9, BUCKET_BOUNDS_SECONDS[-1] + 1):
        durations.add(seconds, 2)
    assert durations.counts == [4, 2, *[0] * (len(BUCKET_BOUNDS_SECONDS) - 2), 2]
    assert durations.sum == pytest.approx(2 * (2 * BUCKET_BOUNDS_SECONDS[0] + BUCKET_BOUNDS_SECONDS[-1] + 1))


def test_commit_latency_is_measured_until_the_last_entry_is_applied() -> None:
    now = 0.0
    timing = ReplicaLatencies(lambda: now)
    timing.in_flight_proposals.append((5, now, 3))
    now = 1.0
    timing.in_flight_proposals.append((6, now, 1))
    timing.on_applied(4, begin=1.0)
    assert timing.commit.sum == 0
    now = 3.0
    timing.on_applied(5, begin=2.5)
    assert (timing.commit.sum, sum(timing.commit.counts)) == (pytest.approx(9.0), 3)
    assert timing.apply.sum == pytest.approx(0.5)
    timing.drop_in_flight()
    timing.on_applied(6, begin=3.0)
    assert sum(timing.commit.counts) == 3
