"""Generated classes under reshards, upgrades, snapshots, restarts, backups and restores."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable

import pytest

from tests.model.case import Case
from tests.model.programs import Client, Program

Clients = Callable[[Program], Client]
QUICK_SEEDS = range(120)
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


def test_random_operation_sequences_match_the_model_and_cover_every_event_type(clients: Clients) -> None:
    events = sum((passed(seed, clients).events for seed in QUICK_SEEDS), Counter[str]())
    assert events.keys() >= EXPECTED_EVENTS


@pytest.mark.parametrize("seed", [int(REPLAYED_SEED)] if REPLAYED_SEED else range(3))
def test_same_seed_reproduces_the_same_trace(seed: int, clients: Clients) -> None:
    first = passed(seed, clients).trace
    assert passed(seed + 1, clients).trace != first
    assert passed(seed, clients).trace == first


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 5_000, 1_000))
def test_5000_random_operation_sequences_match_the_model_and_cover_every_event_type(
    first: int, clients: Clients
) -> None:
    events = sum((passed(seed, clients).events for seed in range(first, first + 1_000)), Counter[str]())
    assert events.keys() >= EXPECTED_EVENTS
