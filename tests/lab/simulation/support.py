"""Choosing simulator runs, and the register of the planted bugs that they must detect."""

import inspect
import textwrap
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, NamedTuple

import pytest
from typer.testing import CliRunner

from rayraft import cli
from rayraft.lab.simulation import Feature, Report, Simulation, SimulationFailed
from rayraft.lab.simulation.features import with_features
from rayraft.lab.simulation.plan import Plan, random_plan

Patch = pytest.MonkeyPatch
Plant = Callable[[Patch], None]
Scenario = Callable[[int], Report]  # runs one seed


class PlantedBug(NamedTuple):
    plant: Plant
    scenario: Scenario
    invariant: str
    first_seed: int


PLANTED_BUGS: list[PlantedBug] = []


def detected(scenario: Scenario, invariant: str, *, first_seed: int = 0) -> Callable[[Plant], Plant]:
    """Register a bug that violates ``invariant`` in some runs. To save time, ``first_seed`` is one of them."""

    def register(plant: Plant) -> Plant:
        PLANTED_BUGS.append(PlantedBug(plant, scenario, invariant, first_seed))
        return plant

    return register


def edit_method(patch: Patch, owner: type, name: str, correct: str, wrong: str) -> None:
    """Replace the only occurrence of ``correct`` in the source of a method."""
    method = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(method))
    assert source.count(correct) == 1, f"the patch does not fit {method.__qualname__}"
    defined: dict[str, object] = {}
    exec(source.replace(correct, wrong), method.__globals__, defined)
    patch.setattr(owner, name, defined[name])


def plans_with(seed: int, *features: Feature, nodes: int | None = None, seconds: float = 10.0) -> Iterable[Plan]:
    """Yield random plans with these features. Each ``seed`` has its own."""
    return (with_features(random_plan(each, nodes, seconds), features) for each in count(1_000 * seed))


def runs_with(*features: Feature, having: Callable[[Plan], object] = bool, **size: Any) -> Scenario:
    return lambda seed: Simulation(next(filter(having, plans_with(seed, *features, **size)))).run()


def first_failure(simulate: Callable[..., Any], seeds: Iterable[int], **options: Any) -> SimulationFailed:
    """Return the failure of the first seed that has one. Fail the test if none has."""
    for seed in seeds:
        try:
            simulate(seed, **options)
        except SimulationFailed as failure:
            return failure
    pytest.fail(f"none of these seeds finds it: {seeds}")


def invoke(*arguments: str) -> Any:
    return CliRunner().invoke(cli.app, ["simulate", *arguments], env={"COLUMNS": "200", "NO_COLOR": "1"})
