"""The workloads have the published mixes, and the distributions the published shapes. All seeds are fixed."""

import math
from collections import Counter
from dataclasses import replace
from itertools import islice
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.bench.load.ycsb import (
    WORKLOADS,
    ZIPFIAN_CONSTANT,
    ZIPFIAN_ZETA,
    Distribution,
    Operation,
    Workload,
    generate_operations,
    key_name,
)

PUBLISHED = {
    "A": {Operation.READ: 0.5, Operation.UPDATE: 0.5},
    "B": {Operation.READ: 0.95, Operation.UPDATE: 0.05},
    "C": {Operation.READ: 1.0},
    "D": {Operation.READ: 0.95, Operation.INSERT: 0.05},
    "E": {Operation.SCAN: 0.95, Operation.INSERT: 0.05},
    "F": {Operation.READ: 0.5, Operation.READ_MODIFY_WRITE: 0.5},
    "W": {Operation.UPDATE: 1.0},
}
DRAWS = 50_000


def take(
    count: int, workload: Workload | str, records: int, seed: int = 0, **options: Any
) -> list[tuple[Operation, int]]:
    chosen = WORKLOADS[workload] if isinstance(workload, str) else workload
    return [*islice(generate_operations(chosen, records, seed, **options), count)]


def sigmas(observed: int, share: float, draws: int = DRAWS) -> float:
    """Return by how many standard deviations a count differs from its expectation."""
    return abs(observed - draws * share) / max(1.0, math.sqrt(draws * share * (1 - share)))


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(PUBLISHED))
def test_operation_mix_matches_the_published_ycsb_proportions(name: str) -> None:
    counts = Counter(kind for kind, _ in take(DRAWS, name, 1000, seed=1))
    assert set(counts) == set(PUBLISHED[name])
    for kind, share in PUBLISHED[name].items():
        assert sigmas(counts[kind], share) < 4
    assert sum(WORKLOADS[name].proportions.values()) == 1.0


@pytest.mark.parametrize("name", sorted(WORKLOADS))
def test_same_seed_generates_the_same_operations(name: str) -> None:
    first, again, other = (take(500, name, 1000, seed) for seed in (7, 7, 8))
    assert first == again != other


def test_clients_never_insert_the_same_key() -> None:
    streams = [take(2000, "D", 100, client=client, clients=3) for client in range(3)]
    inserted = [[key for kind, key in stream if kind is Operation.INSERT] for stream in streams]
    together = [key for keys in inserted for key in keys]
    assert len(set(together)) == len(together)
    assert min(together) == 100
    assert all(len(keys) > 50 for keys in inserted)


def test_zipfian_hot_keys_have_the_expected_frequency_and_are_scattered() -> None:
    """YCSB draws among ten billion items, so the share of the hottest does not depend on the number of records."""
    for records in (200, 1000):
        counts = Counter(key for _, key in take(DRAWS, "C", records, seed=5))
        whole = sum(rank**-ZIPFIAN_CONSTANT for rank in range(1, records + 1))
        rest = (1 - whole / ZIPFIAN_ZETA) / records  # some of the other items share the key
        for rank, (_, count) in enumerate(counts.most_common(2), 1):
            assert sigmas(count, rank**-ZIPFIAN_CONSTANT / ZIPFIAN_ZETA + rest) < 4
        assert len(counts) == records, "no record is left out"
        assert 0.4 < sum(count for key, count in counts.items() if key < records // 2) / DRAWS < 0.6


def test_uniform_distribution_picks_all_keys_equally_often() -> None:
    counts = Counter(key for _, key in take(DRAWS, replace(WORKLOADS["W"], distribution=Distribution.UNIFORM), 50, 2))
    assert set(counts) == set(range(50))
    assert all(sigmas(count, 1 / 50) < 4.5 for count in counts.values())


def test_latest_distribution_prefers_recently_inserted_keys() -> None:
    newest, ages = 999, Counter[int]()
    for kind, key in take(DRAWS, "D", 1000, seed=4):
        if kind is Operation.INSERT:
            assert key == newest + 1
            newest = key
        else:
            assert 0 <= key <= newest
            ages[newest - key] += 1
    whole = sum(rank**-ZIPFIAN_CONSTANT for rank in range(1, 1001))
    assert sigmas(ages[0], 1 / whole, ages.total()) < 4
    assert ages[0] > ages[1] > ages[10] > ages[100]


@given(st.integers(1, 1000), st.integers(0, 3), st.sampled_from(sorted(WORKLOADS)))
def test_reads_touch_only_loaded_keys_and_own_inserts(records: int, client: int, name: str) -> None:
    known = set(range(records))
    for kind, key in take(200, name, records, client=client, clients=4):
        if kind is Operation.INSERT:
            assert key not in known
            known.add(key)
        assert key in known


def test_key_names_sort_like_their_indexes() -> None:
    assert key_name(42) == "user000000000042"
    assert sorted(map(key_name, [1000, 5, 999])) == [key_name(5), key_name(999), key_name(1000)]
