"""A client works with a coordinator that has the methods it needs, and names the upgrade of one that lacks them."""

from collections.abc import Callable
from typing import Any

import pytest

import rayraft
from rayraft.coordination.coordinator_check import REQUIRED_COMMAND
from tests.coordination.support import solo

USES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda coord: rayraft.Lock(coord, "lock").acquire().release(),
    "resize": lambda coord: rayraft.Semaphore(coord, "slots", 1).resize(2),
    "queue": lambda coord: rayraft.Queue(coord, "jobs").put("job"),
    "failed jobs": lambda coord: rayraft.Queue(coord, "jobs").failed(),
    "batch job": lambda coord: rayraft.Progress(coord, "parts", items=["a"]).counts(),
    "run": lambda coord: rayraft.Flow(coord, "run", int).result(),
    "runs": lambda coord: rayraft.Flows(coord).counts(),
}
uses = pytest.mark.parametrize("use", USES.values(), ids=USES)
Outdated = type("Outdated", (rayraft.Coordinator,), {REQUIRED_COMMAND: None, "__module__": __name__})


@uses
def test_outdated_coordinator_is_refused_with_the_command_that_upgrades_it(use: Callable[[Any], Any]) -> None:
    with solo(Outdated) as group, group.connect() as coord:
        with pytest.raises(rayraft.WrongVersion, match="`rayraft restart coord`"):
            use(coord)
        assert coord.overview() == {}


@uses
def test_handle_from_before_the_upgrade_learns_the_new_methods(use: Callable[[Any], Any]) -> None:
    with solo() as group:
        group.commands = frozenset({"acquire"})
        group.queries = frozenset({"overview"})
        with group.connect() as coord:
            use(coord)
            assert "retake" in dir(coord)


@uses
def test_handle_of_another_class_is_refused(use: Callable[[Any], Any]) -> None:
    with solo(rayraft.KeyValue) as group, group.connect() as kv, pytest.raises(rayraft.BadCall, match="Coordinator"):
        use(kv)
