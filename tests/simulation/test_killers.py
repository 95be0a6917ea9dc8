"""Commands that kill the processes of all nodes, and an operator who has them skipped: the invariants must hold."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rayraft.machine.calls import Raised
from rayraft.ray.operate import repairing
from rayraft.replica import call_by_call
from rayraft.replica.applying import EntryApplier
from tests.simulation.killers import Killing, simulate
from tests.simulation.support import first_failure

SEEDS = 12
MANY = 1_000


@pytest.mark.parametrize("killing", Killing)
def test_a_group_goes_on_after_fatal_commands(killing: Killing) -> None:
    reports = [simulate(seed, killing, seconds=10.0) for seed in range(SEEDS)]
    decisions = [report.faults.get("surgeon: ok", 0) for report in reports]
    assert sum(decisions) > SEEDS / 2
    assert sum(report.acknowledged for report in reports) > 5 * SEEDS


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("killing", Killing)
def test_many_seeds(killing: Killing) -> None:
    for seed in range(SEEDS, SEEDS + MANY):
        simulate(seed, killing)


def test_a_node_that_is_cut_off_does_not_retry_what_the_others_have_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    simulate(882, Killing.SOME)
    may_retry = repairing.retryable_nodes
    monkeypatch.setattr(repairing, "retryable_nodes", lambda nodes, commit: may_retry(nodes, 0))
    assert first_failure(simulate, [882], killing=Killing.SOME).violation.name == "state machine safety"


def test_a_skip_waits_for_a_node_that_a_snapshot_is_about_to_unblock(monkeypatch: pytest.MonkeyPatch) -> None:
    simulate(418, Killing.SOME)
    monkeypatch.setattr(repairing, "nodes_awaiting_snapshot", lambda nodes: [])
    assert first_failure(simulate, [418], killing=Killing.SOME).violation.name == "repairs"


# --- planted bugs -----------------------------------------------------------------------------------------------------


def forget_repairs(patch: pytest.MonkeyPatch) -> None:
    """A node that applies an entry again ignores the operator's decision about it."""
    patch.setattr(EntryApplier, "repairs_for_entry", lambda self, index: [])


def say_that_it_is_done(patch: pytest.MonkeyPatch) -> None:
    """The caller of a skipped command is told that it succeeded."""
    patch.setattr(call_by_call, "_skipped_call_error", lambda call: None)
    patch.setattr(Raised, "of", classmethod(lambda cls, error: error))


def skip_the_whole_request(patch: pytest.MonkeyPatch) -> None:
    """The other commands of the same request are skipped along with the fatal one."""
    begin = call_by_call.CallByCallMachine.__init__

    def mutant(self, machine, entry, skipped, begin_call):  # type: ignore[no-untyped-def]
        all_of_them = {(request, call) for request, _ in skipped for call in range(10)}
        begin(self, machine, entry, all_of_them, begin_call)

    patch.setattr(call_by_call.CallByCallMachine, "__init__", mutant)


@pytest.mark.parametrize("plant", [forget_repairs, say_that_it_is_done, skip_the_whole_request])
def test_a_planted_bug_is_caught(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    first_failure(simulate, range(40), killing=Killing.ALL, seconds=10.0)
