"""Fragmented requests survive the simulator's faults together with each feature that reads the log."""

from __future__ import annotations

import pytest

from rayraft.lab.simulation.plan import FIRST_SEED_WITH_FRAGMENTS, Feature
from rayraft.lab.simulation.run import simulate
from rayraft.machine.wire.fragments import Reassembly

pytestmark = pytest.mark.long
SEEDS = range(FIRST_SEED_WITH_FRAGMENTS, FIRST_SEED_WITH_FRAGMENTS + 80, 4)
FEATURES = (Feature.DISK, Feature.POISON_COMMANDS, Feature.ARCHIVE, Feature.SHARDS, Feature.UPGRADES, Feature.BACKUPS)


@pytest.mark.parametrize(("seed", "feature"), [*zip(SEEDS, FEATURES, strict=False)])
def test_invariants_hold_with_fragments(seed: int, feature: Feature) -> None:
    simulate(seed, feature, seconds=5)


def test_snapshot_that_loses_its_fragments_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    load = Reassembly.load
    monkeypatch.setattr(Reassembly, "load", lambda _, stream: load(Reassembly(), stream))
    with pytest.raises(AssertionError, match="continues a request"):
        [simulate(seed, seconds=10) for seed in SEEDS]
