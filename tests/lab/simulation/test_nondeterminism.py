"""Nondeterministic commands in the simulator, and planted bugs that it must find."""

from collections import Counter
from typing import Any

import pytest

from rayraft.machine.checks.observer import CommandObserver
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.replica.agreement.agreement import ResultAgreement
from rayraft.replica.agreement.takeover import Finding, Takeover
from tests.lab.simulation.nondeterminism import ResultSimulation, ResultViolation, simulate_nondeterminism
from tests.seeded import run_each
from tests.soak import Seeds

pytestmark = pytest.mark.long


def test_acknowledged_results_survive_every_failover_and_replay(seeds: Seeds) -> None:
    counts = sum(run_each(simulate_nondeterminism, seeds(20, soak=300)), Counter[str]())
    assert all(counts[name] for name in ("acknowledged", "reads", "crash", "blackout", "transfer", "final reads"))


def lone_seeds(candidates: range) -> list[int]:
    return [seed for seed in candidates if ResultSimulation(seed, 8.0).is_lone]


def test_lone_replica_keeps_its_results_and_a_seed_repeats_its_run(seeds: Seeds) -> None:
    chosen = lone_seeds(seeds(40, soak=600))
    counts = run_each(simulate_nondeterminism, chosen)
    assert all(each["acknowledged"] and each["final reads"] == 2 for each in counts)
    assert simulate_nondeterminism(chosen[0]) == counts[0]


@pytest.mark.parametrize(
    ("owner", "name"),
    [(ReplicatedMachine, "reload_object"), (CommandObserver, "note_outside")],
    ids=["the loaded set is not used", "the file is not noticed"],
)
def test_planted_bug_of_a_lone_replica_is_found(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> None:
    monkeypatch.setattr(owner, name, lambda *args: None)
    with pytest.raises(ResultViolation, match=r"acknowledged results|false refusal"):
        list(map(simulate_nondeterminism, lone_seeds(range(100))))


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
