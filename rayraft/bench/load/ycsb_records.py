"""The keys and values of a configured YCSB workload."""

from __future__ import annotations

import random
from typing import Final

from rayraft.bench.load.verifier import HISTORY_SAMPLE_INTERVAL, WriteVerifier
from rayraft.bench.load.ycsb import key_namer
from rayraft.bench.load.ycsb_config import WorkloadConfig

MIN_RECORD_BYTES: Final = 16  # the verifier stores the key and version in each value
SIZE_SAMPLES: Final = 1021  # a prime, so that every key cycles through all of them


def sample_record_sizes(config: WorkloadConfig, seed: int) -> list[int]:
    """Return record sizes, each the sum of its field lengths. The list is empty if the workload defines no fields."""
    lengths, rng = config.field_lengths, random.Random(seed)
    if lengths is None:
        return []
    samples = 1 if len(lengths.values) == 1 else SIZE_SAMPLES
    return [sum(lengths.sample(rng, config.field_count)) for _ in range(samples)]


def record_verifier(config: WorkloadConfig, sizes: list[int], seed: int) -> WriteVerifier:
    """Return a verifier that uses the workload's key names, and values of the given sizes."""
    verifier = WriteVerifier(max(sizes), seed, HISTORY_SAMPLE_INTERVAL)
    verifier.key_name = key_namer(hashed=config.hashed_keys, zero_padding=config.zero_padding)
    if len(sizes) > 1:
        # The size depends only on the key and version, so the verifier can still recompute every value.
        longest = verifier.make_value
        verifier.make_value = lambda key, version: longest(key, version)[: sizes[(key + 31 * version) % len(sizes)]]
    return verifier
