"""A workflow returns what the plain function returns, with the same side effects, wherever it crashes or is suspended.

``python -m tests.workflows.differential FIRST COUNT`` checks other seeds.
"""

import gc
from collections.abc import Callable
from typing import Any

import pytest

from rayraft.client.waiting import wait as take_steps
from rayraft.machine.coordination.holdings import RunTickets
from rayraft.workflows.effects import command_keys, object_calls
from rayraft.workflows.engine import remote_steps
from rayraft.workflows.values.mutations import ArgumentMutationTracker
from tests.coordination.seeded import check_each
from tests.coordination.support import Thread
from tests.soak import Seeds
from tests.support import until
from tests.workflows.differential.runner import MODES, MODULE, harness, modes_for


def check(seeds: range) -> None:
    with harness() as workflows:
        check_each(seeds, lambda seed: workflows.validate(seed, modes_for(seed)))


def test_generated_workflows_behave_like_plain_functions_despite_crashes(seeds: Seeds) -> None:
    check(seeds(24, soak=200))


@pytest.mark.long
def test_finished_executions_do_not_keep_their_globals_alive() -> None:
    def count_copies() -> int:
        gc.collect()
        return sum(type(each) is dict and each.get("__name__") == MODULE for each in gc.get_objects())

    before = count_copies()
    check(range(4))
    remote_steps._load_function.cache_clear()
    until(lambda: count_copies() <= before, "the release of the globals")


# --- the test can fail ------------------------------------------------------------------------------------------------


def changes_are_lost(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ArgumentMutationTracker, "changes", lambda self: [])


def replays_repeat_commands(patch: pytest.MonkeyPatch) -> None:
    block = object_calls.CallResult.block

    def repeating(self: Any) -> Any:
        if self._claim.entry is not None and self._claim.entry.succeeded and self._call.name == "bank.deposit":
            Thread(lambda: take_steps(self._operation())).result()
        return block(self)

    patch.setattr(object_calls.CallResult, "block", repeating)


def nonces_are_not_stored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(command_keys.CommandKeys, "store_nonce", lambda _: iter(()))


def finished_runs_keep_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RunTickets, "release_all", lambda *_: None)
    patch.setattr(RunTickets, "check", lambda _: None)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "seed", "message"),
    [
        (changes_are_lost, 22, "the effects differ"),
        (replays_repeat_commands, 23, "a replay sends"),
        (nonces_are_not_stored, 23, "is applied 2 times"),
        (finished_runs_keep_locks, 27, " is not "),
    ],
)
def test_differential_check_detects_a_planted_workflow_bug(
    plant: Callable[..., None], seed: int, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each seed generates a workflow that the bug affects, so a change of the generator may need other seeds."""
    plant(monkeypatch)
    with harness() as workflows, pytest.raises(AssertionError, match=message):
        workflows.validate(seed, MODES[:1])
