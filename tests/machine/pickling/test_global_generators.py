"""A seeded global generator continues from command to command, as in a plain program."""

from functools import partial
from importlib import import_module

import pytest

from rayraft.machine.wire.requests import AMBIENT_RULES
from tests.machine.ambient.support import Node

for_each_module = pytest.mark.parametrize(
    "module", ["random", "numpy.random", pytest.param("torch", marks=pytest.mark.long)]
)


def seed(module: str) -> None:
    getattr(import_module(module), "manual_seed" if module == "torch" else "seed")(7)


def draw(module: str) -> float:
    return float(import_module(module).rand(()) if module == "torch" else import_module(module).random())


def plain_sequence(module: str) -> list[float]:
    pytest.importorskip(module)
    seed(module)
    return [draw(module) for _ in range(3)]


@for_each_module
@pytest.mark.parametrize("rules", [AMBIENT_RULES - 1, AMBIENT_RULES])
def test_seed_of_the_constructor_lasts_through_snapshots_and_queries(module: str, rules: int) -> None:
    expected = plain_sequence(module)
    Node(partial(seed, module))  # an earlier object in the same process
    node = Node(partial(seed, module))
    for number in expected:
        draw(module)  # as a query does
        assert node.run(partial(draw, module), rules=rules) == number
        node = node.restored()


@for_each_module
def test_seed_of_a_command_lasts_through_snapshots(module: str) -> None:
    expected = plain_sequence(module)
    node = Node()
    node.run(partial(seed, module))
    for number in expected:
        assert node.run(partial(draw, module)) == number
        node = node.restored()


@for_each_module
def test_generator_without_a_seed_is_not_stored(module: str) -> None:
    pytest.importorskip(module)
    node = Node()
    node.run(partial(draw, module))
    assert node.restored().run(partial(draw, module), seed=b"other") != node.run(partial(draw, module))
    assert not node.machine.services.generators.saved()
