"""Generated classes under reshards, upgrades, snapshots, restarts, backups and restores."""

import os
from collections import Counter
from collections.abc import Callable

import pytest

from tests.model.case import Case
from tests.model.programs import Client, Program
from tests.seeded import run_each
from tests.soak import Seeds

Clients = Callable[[Program], Client]
REPLAYED_SEED = os.environ.get("RAYRAFT_MODEL_SEED")
EXPECTED_EVENTS = {
    "abort",
    "go back",
    "late command",
    "operator killed during a move",
    "put an instance",
    "reshard refused",
    "resharded",
    "restart during a move",
    "restore",
    "resume",
    "snapshot during a move",
    "stage_fragment",
    "stray write refused",
    "upgrade refused",
    "upgraded",
}


def passed(seed: int, clients: Clients) -> Case:
    case = Case(seed, clients)
    case.run()
    return case


@pytest.mark.long
def test_random_operation_sequences_match_the_model_and_cover_every_event_type(clients: Clients, seeds: Seeds) -> None:
    counts = run_each(lambda seed: passed(seed, clients).events, seeds.with_fixed(120, soak=500))
    events = sum(counts, Counter[str]())
    assert events.keys() >= EXPECTED_EVENTS


@pytest.mark.parametrize("seed", [int(REPLAYED_SEED)] if REPLAYED_SEED else range(3))
def test_same_seed_reproduces_the_same_trace(seed: int, clients: Clients) -> None:
    first = passed(seed, clients).trace
    assert passed(seed + 1, clients).trace != first
    assert passed(seed, clients).trace == first
