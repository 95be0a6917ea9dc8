"""A global generator that the constructor has seeded continues in every process that loads the state."""

from __future__ import annotations

import io
import sys
import tempfile
from importlib import import_module

import pytest

import rayraft
from rayraft.ray.startup.initial_class import NodeMachine
from rayraft.replica.memory.forked import fork
from tests.support import HANG_TIMEOUT


def seed(module: str, number: int) -> None:
    getattr(import_module(module), "manual_seed" if module == "torch" else "seed")(number)


def draw(module: str) -> float:
    return float(sys.modules[module].rand(()) if module == "torch" else sys.modules[module].random())


class Seeding:
    def __init__(self, module: str = "") -> None:
        if module:
            seed(module, 7)

    @rayraft.command
    def step(self) -> None: ...


def snapshot_in_a_child(machine: NodeMachine) -> io.BytesIO:
    def save() -> bytes:
        with open(file.name, "wb") as stream:
            machine.save(stream)
        return b""

    with tempfile.NamedTemporaryFile() as file:
        fork(save, background=False).wait(HANG_TIMEOUT)
        return io.BytesIO(file.read())


@pytest.mark.parametrize("module", ["random", "numpy.random", pytest.param("torch", marks=pytest.mark.long)])
def test_seeded_generator_continues_after_each_snapshot(module: str) -> None:
    pytest.importorskip(module)
    machine = NodeMachine(Seeding, (module,))
    for _ in range(2):
        draw(module)
        snapshot, expected = snapshot_in_a_child(machine), draw(module)
        seed(module, 99)
        (machine := NodeMachine(Seeding, blank=True)).restore(snapshot)
        assert draw(module) == expected


def test_generator_that_the_constructor_did_not_use_is_left_alone() -> None:
    snapshot, first = snapshot_in_a_child(NodeMachine(Seeding)), draw("random")
    NodeMachine(Seeding, blank=True).restore(snapshot)
    assert draw("random") != first
