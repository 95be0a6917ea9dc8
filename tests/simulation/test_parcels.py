"""Nodes that cannot open what others can: what a command does must not depend on that."""

from __future__ import annotations

import pytest

from rayraft.machine.calls import load_call
from rayraft.machine.objects import ObjectMachine
from tests.simulation.parcels import simulate
from tests.simulation.support import first_failure

SEEDS = 12


def test_all_nodes_do_the_same_though_some_lack_a_module() -> None:
    reports = [simulate(seed, 0.2, seconds=10.0) for seed in range(SEEDS)]
    assert sum(report.faults.get("missing module", 0) for report in reports) > SEEDS / 2
    assert sum(report.acknowledged for report in reports) > 5 * SEEDS


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_many_seeds() -> None:
    for seed in range(SEEDS, SEEDS + 1000):
        simulate(seed, 0.2)


def go_on_as_if_it_had_failed(patch: pytest.MonkeyPatch) -> None:
    """A node that cannot open an argument takes that for an exception of the command."""
    patch.setattr(ObjectMachine, "_load_call", lambda self, item: load_call(item, self._loaded_class.names))


def test_a_node_that_goes_on_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    go_on_as_if_it_had_failed(monkeypatch)
    failure = first_failure(simulate, range(40), share=0.4, seconds=10.0)
    assert failure.violation.name in ("state machine safety", "exactly once")
