"""Nondeterministic commands in the simulator, and planted bugs that it must find."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from rayraft.lab.simulation.nondeterminism import ResultViolation, simulate_nondeterminism
from rayraft.replica.agreement.agreement import ResultAgreement
from rayraft.replica.agreement.takeover import Finding, Takeover
from tests.seeded import run_each
from tests.soak import Seeds

pytestmark = pytest.mark.long


def test_acknowledged_results_survive_every_failover_and_replay(seeds: Seeds) -> None:
    counts = sum(run_each(simulate_nondeterminism, seeds(20, soak=300)), Counter[str]())
    assert all(counts[name] for name in ("acknowledged", "reads", "crash", "blackout", "transfer", "final reads"))


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (ResultAgreement, "gate", lambda self, answer: answer),
        (Takeover, "advance", lambda self: Finding.SAME_RESULTS),
    ],
    ids=["replies are not held", "a new leader asks nobody"],
)
def test_planted_bug_is_found(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, bug: Any) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(ResultViolation, match="acknowledged results"):
        list(map(simulate_nondeterminism, range(60)))
