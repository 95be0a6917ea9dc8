"""A workflow returns what the plain function returns, with the same side effects, wherever it crashes or is suspended.

`RAYRAFT_WORKFLOW_SEEDS=FIRST:END` selects other workflows for the long test.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from typing import Any

import pytest

from rayraft.client.waiting import wait as take_steps
from rayraft.coordination import outcomes
from rayraft.coordination.journal import Branch
from rayraft.coordination.replay import attempts, calls, children, loop, objects, remote
from rayraft.coordination.replay.changes import ArgumentMutationTracker
from rayraft.coordination.replay.classes import Classes
from rayraft.coordination.replay.failures import FailureTracker
from rayraft.coordination.replay.recording import Recorder
from rayraft.machine.coordination.holdings import RunTickets
from tests.coordination.differential.programs import Generator
from tests.coordination.differential.runner import MODES, MODULE, harness, modes_for
from tests.coordination.support import Thread
from tests.support import until

FIRST, END = map(int, os.environ.get("RAYRAFT_WORKFLOW_SEEDS", "0:10000").split(":"))
CHUNK = 250


def check(seeds: range) -> None:
    with harness() as workflows:
        for seed in seeds:
            workflows.validate(seed, modes_for(seed))


def test_generated_workflows_behave_like_plain_functions_despite_crashes() -> None:
    check(range(24))


@pytest.mark.long
def test_finished_executions_do_not_keep_their_globals_alive() -> None:
    def count_copies() -> int:
        gc.collect()
        return sum(type(each) is dict and each.get("__name__") == MODULE for each in gc.get_objects())

    before = count_copies()
    check(range(4))
    remote._load_function.cache_clear()
    until(lambda: count_copies() <= before, "the release of the globals")


@pytest.mark.slow
def test_more_generated_workflows_behave_like_plain_functions_despite_crashes() -> None:
    check(range(24, 400))


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", range(FIRST, END, CHUNK))
def test_ten_thousand_generated_workflows_match_the_plain_function(first: int) -> None:
    check(range(first, min(first + CHUNK, END)))


# --- the test can fail ------------------------------------------------------------------------------------------------


def arguments_are_captured_late(patch: pytest.MonkeyPatch) -> str:
    capture, launch = remote.RemoteCall.capture, calls.launch_step
    given: dict[int, Any] = {}

    def noting(*about: Any) -> Any:
        call = capture(*about)
        given[id(call.arguments)] = call, about
        return call

    async def late(call: Any, this: Any) -> Any:
        return await launch(call if call.externals else capture(*given[id(call.arguments)][1]), this)

    patch.setattr(remote.RemoteCall, "capture", noting)
    patch.setattr(calls, "launch_step", late)
    return "batch.append(1)"


def classes_exist_twice(patch: pytest.MonkeyPatch) -> str:
    patch.setattr(Classes, "find", lambda *_: None)
    return "Verdict.GOOD"


def changes_are_lost(patch: pytest.MonkeyPatch) -> str:
    patch.setattr(ArgumentMutationTracker, "changes", lambda self: [])
    return "change("


def causes_are_lost(patch: pytest.MonkeyPatch) -> str:
    patch.setattr(calls, "pack_step_error", lambda error, dumps, _: outcomes._pack_single_error(error, dumps))
    return "describe("


def completed_steps_are_repeated_on_retry(patch: pytest.MonkeyPatch) -> str:
    patch.setattr(FailureTracker, "take_reusable_step", lambda *_: None)
    patch.setattr(FailureTracker, "repeated_compensation", lambda *_: None)
    return "refund"


def tasks_are_known_by_their_first_step(patch: pytest.MonkeyPatch) -> str:
    def branch_of(self: Any, task: Any) -> Branch:
        return self._branch

    patch.setattr(loop.ReplayLoop, "branch_of", branch_of)
    patch.setattr(loop.ReplayLoop, "call_at", loop.asyncio.SelectorEventLoop.call_at)
    return "visit("


def timeouts_are_not_recorded(patch: pytest.MonkeyPatch) -> str:
    record = Recorder.record
    patch.setattr(
        Recorder, "record", lambda self, entry: entry if entry.call.startswith("timeout") else record(self, entry)
    )
    return "slow.result(timeout"


def races_are_not_replayed(patch: pytest.MonkeyPatch) -> str:
    load = loop.HistoryEntry.load
    patch.setattr(loop.HistoryEntry, "load", lambda *stored: load(*stored)._replace(seq=0))
    return "world.agree"


def messages_are_sent_again(patch: pytest.MonkeyPatch) -> str:
    def send(scope: Any, flow: Any, message: bytes, refusal: Any) -> Any:
        yield from ()
        flow._coordinator.send_to_run(flow.name, message)

    patch.setattr("rayraft.coordination.flow.send_from_run", send)
    return ".send("


def failed_children_are_retried(patch: pytest.MonkeyPatch) -> str:
    wait = children.ChildResult.wait_blocking

    def here(self: Any, timeout: Any) -> Any:
        may_fail = self._flow.call[0].__name__ == "child"  # the others would hang
        return take_steps(self._flow.run_to_completion(None)) if may_fail else wait(self, timeout)

    patch.setattr(children.ChildResult, "wait_blocking", here)
    return "0).result()\n    except Declined"


def replays_repeat_commands(patch: pytest.MonkeyPatch) -> str:
    block = objects.CallResult.block

    def repeating(self: Any) -> Any:
        if self._claim.entry is not None and self._claim.entry.succeeded and self._call.name == "bank.deposit":
            Thread(lambda: take_steps(self._operation())).result()
        return block(self)

    patch.setattr(objects.CallResult, "block", repeating)
    return "bank.deposit("


def crashes_repeat_puts(patch: pytest.MonkeyPatch) -> str:
    patch.setattr(objects, "deduplicated", lambda claim, steps, may_wait: steps)
    return ".qsize"


def suspensions_drop_locks(patch: pytest.MonkeyPatch) -> str:
    suspend = RunTickets.suspend
    patch.setattr(RunTickets, "suspend", lambda self, keys: suspend(self, keys) if keys else self.release_all())
    return "grant.token)\n        rayraft.sleep"


def finished_runs_keep_locks(patch: pytest.MonkeyPatch) -> str:
    patch.setattr(RunTickets, "release_all", lambda *_: None)
    patch.setattr(RunTickets, "check", lambda _: None)
    return "kept = lock"


def resumed_steps_skip_their_backoff(patch: pytest.MonkeyPatch) -> str:
    stored = attempts.stored_attempts
    patch.setattr(
        attempts, "stored_attempts", lambda *args: (count := stored(*args)) and count._replace(next_retry=None)
    )
    return "'down'"


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        arguments_are_captured_late,
        classes_exist_twice,
        changes_are_lost,
        causes_are_lost,
        completed_steps_are_repeated_on_retry,
        tasks_are_known_by_their_first_step,
        timeouts_are_not_recorded,
        races_are_not_replayed,
        messages_are_sent_again,
        failed_children_are_retried,
        replays_repeat_commands,
        crashes_repeat_puts,
        suspensions_drop_locks,
        finished_runs_keep_locks,
        resumed_steps_skip_their_backoff,
    ],
)
def test_differential_check_detects_a_planted_workflow_bug(
    plant: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each plant returns a piece of the workflows that it can affect. The others are skipped to save time."""
    affected = plant(monkeypatch)
    seeds = [seed for seed in range(1000) if affected in Generator(seed).source]

    def search() -> None:
        with harness() as workflows:
            for seed in seeds:
                workflows.validate(seed, MODES[:1])

    with pytest.raises(AssertionError, match=r"seed \d+"):
        search()
