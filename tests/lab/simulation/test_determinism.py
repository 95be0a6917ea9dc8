"""The same seed gives exactly the same run, also in processes with different hash seeds."""

import os
import subprocess
import sys

import pytest

from rayraft.lab.simulation import Feature, simulate

FEATURE_SETS = [
    {Feature.SHARDS, Feature.DISK, Feature.UPGRADES, Feature.TWO_OPERATORS, Feature.BACKUPS},
    {Feature.ARCHIVE, Feature.COORDINATION, Feature.WRONG_DISKS},
    {Feature.POISON_COMMANDS, Feature.MISSING_MODULES, Feature.BACKUPS},
    {Feature.FRAGMENTS, Feature.GROUP_COMMIT, Feature.BANDWIDTH, Feature.REPLAY_CHECK, Feature.PLANNED_SNAPSHOTS},
    set(),
]


def digests() -> list[str]:
    return [simulate(seed, *features, nodes=3, seconds=6.0).digest for seed, features in enumerate(FEATURE_SETS)]


def test_different_seeds_give_different_runs() -> None:
    assert len({simulate(seed, seconds=2.0).digest for seed in range(6)}) == 6


@pytest.mark.long
def test_simulation_does_not_depend_on_the_python_hash_seed() -> None:
    environment = {**os.environ, "PYTHONHASHSEED": "1" if os.environ.get("PYTHONHASHSEED") == "0" else "0"}
    program = f"from {__name__} import digests; print(digests())"
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert done.stdout == f"{digests()}\n", done.stderr
