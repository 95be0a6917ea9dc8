"""Every pinned seed still reaches its bug. Replace one that does not with another seed or a named test."""

import pytest

from tests.lab.simulation.pinned_seeds import PINNED_SEEDS, PinnedSeed


@pytest.mark.long
@pytest.mark.release
@pytest.mark.parametrize("pinned", PINNED_SEEDS, ids=lambda each: f"{each.seed}-{each.plant.__name__}")
def test_pinned_seed_fails_only_with_its_bug_planted(pinned: PinnedSeed, monkeypatch: pytest.MonkeyPatch) -> None:
    pinned.run(pinned.seed)
    pinned.plant(monkeypatch)
    with pytest.raises(AssertionError, match=pinned.failure):
        pinned.run(pinned.seed)
