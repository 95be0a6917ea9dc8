"""Queries that draw random numbers get fresh ones, and leave the state unchanged."""

import random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import rayraft
from rayraft.machine.objects import ObjectMachine
from tests.machine.support import ask, run


class Buffer:
    def __init__(self, size: int = 0) -> None:
        self.items = [*range(size)]
        self.sampler: Any = None

    @rayraft.command
    def use(self, rng: Any) -> None:
        self.sampler = SimpleNamespace(rng=rng)

    @rayraft.command
    def draw(self) -> Any:
        return self.sample()

    @rayraft.query
    def sample(self) -> Any:
        return self.sampler and self.sampler.rng.random()

    @rayraft.query
    def noise(self, tensor: Any) -> Any:
        return tuple(tensor.normal_(generator=self.sampler.rng).tolist())

    @rayraft.query
    def checkpoint(self) -> Any:
        return self.sampler.rng


@pytest.mark.parametrize("size", [0, 20_000])
@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
def test_query_draws_fresh_numbers_and_commands_keep_the_seeded_sequence(make: Any, size: int) -> None:
    machine = ObjectMachine(Buffer, (size,))
    assert [ask(machine, "sample") for _ in range(5)] == [None] * 5  # uses up the full checks
    for seed in (1, 2):
        run(machine, "use", make(seed))
        before, first = machine.digest(), make(seed).random()
        assert len({first, *(ask(machine, "sample") for _ in range(10))}) == 11
        assert machine.digest() == before
        assert ask(machine, "checkpoint").random() == run(machine, "draw") == first
    assert machine.guard is not None
    assert not machine.guard.mutating_queries


@pytest.mark.long
def test_query_draws_fresh_numbers_from_a_torch_generator() -> None:
    torch = pytest.importorskip("torch")
    machine, rng = ObjectMachine(Buffer), torch.Generator().manual_seed(1)
    machine._object.use(rng)
    before = rng.get_state()
    assert len({ask(machine, "noise", torch.zeros(4)) for _ in range(10)}) == 10
    assert machine._object.sampler.rng.get_state().equal(before)


@pytest.mark.long
def test_sampling_query_passes_the_determinism_check() -> None:
    rayraft.check_determinism(Buffer, [("use", (random.Random(1),)), ("sample", ()), ("draw", ())])
