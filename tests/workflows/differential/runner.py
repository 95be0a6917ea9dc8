"""Runs a generated workflow as plain Python and as a durable run under faults, and compares the two."""

import asyncio
import contextlib
import inspect
import json
import pickle
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import CancelledError
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest

import rayraft
from rayraft.client.waiting import run_in_thread
from rayraft.machine.coordination.flows import DRIFT
from rayraft.machine.coordination.runs import BACKOFF, RUNS
from rayraft.workflows.engine import execution, recording, remote_steps, suspension, worker
from rayraft.workflows.engine.attempts import AttemptCount
from rayraft.workflows.engine.runtime import workflow_runtime
from tests.coordination.support import Solo, Thread, solo
from tests.workflows.differential import plain, plain_objects
from tests.workflows.differential.objects import (
    Bank,
    CrashableCoordinator,
    Rival,
    end_worker_process,
    take_leftovers,
)
from tests.workflows.differential.programs import Generator
from tests.workflows.differential.world import LONG_PAUSE, WAIT_TIMEOUT, Effect, world

LIBRARY = Path(__file__).with_name("library.py")
MODULE = "users_workflows"
# How a run is executed: by workers that crash before and after each entry, or at random; or by its own program.
MODES = "every point", "at random", "in the program"
RUN_TIMEOUT = 1e5
MAX_EXECUTIONS = 1000  # of a run and its children; more is a livelock


class FinalState(NamedTuple):
    outcome: Any
    messages: Counter[str]
    balances: dict[str, int]
    leftovers: dict[str, Any]  # in locks and queues


def modes_for(seed: int) -> tuple[str, ...]:
    return MODES[0], MODES[1 + seed % 2]


@cache
def _compiled(is_plain: bool) -> Any:
    text = LIBRARY.read_text()
    return compile(text.replace("import rayraft\n", "\n") if is_plain else text, str(LIBRARY), "exec")


def load(source: str, *, is_plain: bool = False) -> Any:
    """Import the user's module anew, as each start of a program does, and return its workflow."""
    remote_steps._load_function.cache_clear()  # it belongs to other processes, which import their own
    module = sys.modules[MODULE] = ModuleType(MODULE)
    vars(module).update(__file__=str(LIBRARY), rayraft=plain)
    exec(_compiled(is_plain), vars(module))
    exec(compile(source, "<workflow>", "exec"), vars(module))
    return module.workflow


def outcome_of(call: Any) -> Any:
    try:
        return "returns", call()
    except CancelledError, asyncio.CancelledError:
        return "cancelled", None
    except Exception as error:
        return "raises", type(error).__name__, str(error)


def run_plainly(program: Generator) -> tuple[FinalState, list[Effect]]:
    sink: list[str] = []
    world.reset()
    world.coordinator, world.bank = plain_objects.Coordinator(), plain_objects.Handle(Bank())
    world.actions = {"sink": sink.append, "block": world.coordinator.block}
    world.actions |= dict.fromkeys(("posted", "cancel", "expire"), lambda: None)
    workflow = load(program.source, is_plain=True)

    def call(*args: Any) -> Any:
        try:
            found = workflow(*args)
            return asyncio.run(found) if inspect.iscoroutine(found) else found
        except plain.Continue as again:
            arguments = again.args
        world.coordinator.removed.clear()
        return call(*arguments)

    outcome = outcome_of(call)
    plain.join()
    if outcome[0] == "cancelled":
        world.coordinator.return_removed_jobs()
    return FinalState(outcome, Counter(sink), world.bank.close_accounts(), world.coordinator.leftovers()), world.effects


class Faults:
    """Crashes executions at the entries of their history, and notes which steps had completed before each one."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.completed: dict[str, str] = {}  # by execution: the calls that were recorded as completed when it began
        self.arrivals: dict[str, int] = {}  # by request: how often it had reached the bank when it was recorded
        self.execution_began_at = time.monotonic()
        self._chance, self._random, self._calls, self._struck = 0.0, random.Random(), list[str](), set[Any]()
        write, send, init = recording.Recorder.write, recording.Recorder.send, execution.RunExecution.__init__

        def crashing_write(recorder: Any, entry: Any) -> Any:
            run = recorder._run
            place = run.name, entry.key.partition("#")[0], entry.call  # a reacquisition appends its execution
            if self._strikes_once(place):
                return self._crash(run)
            written = yield from write(recorder, entry)
            if written is not None and entry.call.startswith("bank.deposit("):
                request = entry.call.split("'")[1]
                self.arrivals.setdefault(request, world.commands[request])
            if entry.key.startswith(BACKOFF):  # it precedes each retry, so crashing every time would prevent them all
                count = AttemptCount(*json.loads(entry.data))
                if (retry := (place, count.failures, count.next_retry)) in self._struck:
                    return written
                self._struck.add(retry)
            elif written is not None and entry.succeeded:
                self._calls.append(entry.call)
            if written is not None and self._random.random() < self._chance:
                self._crash(run)
                return None
            return written

        def crashing_send(recorder: Any, method: Any, *args: Any) -> Any:
            """Crash around the release of a lock or job, whose entry the coordinator writes."""
            run, is_release = recorder._run, getattr(method, "_name", "") == "release_at"
            if is_release and self._strikes_once((run.name, args[0], "before its release")):
                return self._crash(run)
            response = yield from send(recorder, method, *args)
            if is_release and self._strikes_once((run.name, args[0], "after its release")):
                return self._crash(run)
            return response

        def noting_init(run: Any, *args: Any) -> None:
            init(run, *args)
            self.completed[run.fence] = " ".join(self._calls)
            self.execution_began_at = time.monotonic()

        patch.setattr(recording.Recorder, "write", crashing_write)
        patch.setattr(recording.Recorder, "send", crashing_send)
        patch.setattr(execution.RunExecution, "__init__", noting_init)

    def reset(self, seed: int, chance: float) -> None:
        self._chance, self._random, self._calls, self._struck = chance, random.Random(seed), [], set()
        self.completed, self.execution_began_at = {}, time.monotonic()
        self.arrivals = {}

    def _strikes_once(self, place: Any) -> bool:
        if strikes := place not in self._struck and self._random.random() < self._chance:
            self._struck.add(place)
        return strikes

    def _crash(self, run: Any) -> None:
        run.abandon()


async def launch(call: remote_steps.RemoteCall, this: Any) -> Any:
    """Perform a remote step from its pickles, as a Ray task does."""
    about = this, call.function, call.arguments, call.externals, None
    return call.outcome(*await run_in_thread(lambda: remote_steps.perform(*about)))


@contextlib.contextmanager
def harness() -> Iterator[Harness]:
    with pytest.MonkeyPatch.context() as patch, solo(CrashableCoordinator) as group, solo(Bank, "bank") as bank:
        patch.setattr(workflow_runtime.backend, "now", world.now)
        patch.setattr(workflow_runtime.backend, "has_cluster", lambda: True)
        patch.setattr(workflow_runtime.backend, "launch_step", launch)
        patch.setattr(workflow_runtime.backend, "ensure_workers", lambda *_: "")
        patch.setattr(workflow_runtime.backend, "restore_workers", lambda _: None)
        patch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
        patch.setattr(suspension, "REPLAY_STEPS_PER_SECOND", 1e9)
        bank.do(bank.replica.timing.log_time.start)  # announces the rules that allow idempotency keys
        try:
            yield Harness(group, bank, Faults(patch))
        finally:
            world.open_all()
            sys.modules.pop(MODULE, None)


class Harness:
    def __init__(self, group: Solo, bank: Solo, faults: Faults) -> None:
        self.preloaded_group, self.faults, self.coord = group, faults, group.connect()
        self._bank = bank.connect()

    def validate(self, seed: int, modes: tuple[str, ...] = MODES) -> None:
        program = Generator(seed)
        expected, effects = run_plainly(program)
        for mode in modes:
            about = f"seed {seed}, {mode}:\n{program.source}"
            self.faults.reset(seed, 1.0 if mode == "every point" else 0.15)
            rival = Rival(self.coord)
            thread = Thread(partial(self._run, program, rival, mode, seed, about))
            while thread.is_alive():  # the thread cannot check while an execution blocks it
                self._fail_if_stuck(about)
                rival.unblock_waiters()
                thread.join(0.02)
            found = thread.result()
            self._check_commands(about)
            assert found == expected, f"{found} is not {expected}; {about}"
            assert not world.disagreements, about
            self._compare_effects(effects, program, about)
            self._check_backoffs(about)

    def _fail_if_stuck(self, about: str) -> None:
        """Detect a hang or a livelock. The total duration shows neither, because it depends on the machine's load."""
        executions = len(self.faults.completed)
        if executions > MAX_EXECUTIONS or time.monotonic() - self.faults.execution_began_at >= WAIT_TIMEOUT:
            # Not an AssertionError, which would count as the detection of a planted bug.
            pytest.fail(f"the run is stuck after {executions} executions: {self.coord.runs('')}; {about}")

    def _expire_run(self) -> None:
        self.preloaded_group.stop_clock()
        self.preloaded_group.pass_time(2 * RUN_TIMEOUT)
        self.preloaded_group.resume_clock()  # the generated programs sleep in real time

    def _skip_long_pause(self) -> None:
        """Advance the clock to the next wake-up time if every unfinished run is suspended."""
        runs = [run for name, run in self.coord.runs("").items() if name != "sink"]
        pause = min((run["until"] - world.now() for run in runs if run["until"]), default=0.0)
        if pause > DRIFT and not any(run["state"] in ("waiting", "working") for run in runs):
            world.skipped_seconds += pause

    def _run(self, program: Generator, rival: Rival, mode: str, seed: int, about: str) -> FinalState:
        coord, is_started = self.coord, mode != "in the program"
        world.open_all()
        world.reset(self.faults.completed)
        world.coordinator, world.bank, world.has_workers = coord, self._bank, is_started
        for name, _ in rayraft.Flows(coord).list():
            coord.cancel_run(name, False)
            coord.forget_run(name)
            rayraft.Flow(coord, name).forget(discard_messages=True)  # or the next program would receive them
        take_leftovers(coord)  # deleting a failed run has returned its jobs to their queues
        coord.begin_run("sink", b"code", world.now(), 9e7)

        def send() -> None:
            while world.outbox:
                coord.send_to_run("main", pickle.dumps(world.outbox.pop(0)))

        world.actions = {
            "posted": (lambda: None) if is_started else send,
            "cancel": lambda: coord.cancel_run("main", True),
            "expire": self._expire_run,
            "block": rival.block,
        }

        def new_flow() -> rayraft.Flow:
            return rayraft.Flow(coord, "main", load(program.source)).options(timeout=RUN_TIMEOUT)

        def finish(flow: rayraft.Flow) -> Any:
            restart = random.Random(seed).randrange(6)
            while is_started and coord.run_outcome("main")[0] is None:
                self._fail_if_stuck(about)
                if (run := worker.take_run_from_shared_pool(coord, 0.05)) is not None:
                    with contextlib.suppress(rayraft.FlowStopped):
                        worker.execute_run(run)
                    end_worker_process(coord)
                send()
                self._skip_long_pause()
                if (restart := restart - 1) == 0 and coord.run_outcome("main")[0] is None:
                    new_flow().start()
            return outcome_of(flow.result)

        outcome = finish(new_flow().start() if is_started else new_flow())
        if program.ending.startswith("fail"):
            assert finish(new_flow().start() if is_started else new_flow()) == outcome, f"a restart differs; {about}"
            assert rayraft.Flow(coord, "main").retry()
            assert finish(rayraft.Flow(coord, "main")) == outcome, f"a retry differs; {about}"
        mail = self.preloaded_group.do(lambda: [*self.preloaded_group.object._places[RUNS].runs["sink"].mail])
        self.preloaded_group.do(self.preloaded_group.object.check)
        return FinalState(outcome, Counter(map(pickle.loads, mail)), self._bank.close_accounts(), take_leftovers(coord))

    def _check_commands(self, about: str) -> None:
        """Every command is recorded, and applied once wherever the run crashes."""
        for request, count in world.commands.items():
            assert count == self.faults.arrivals.get(request), f"a replay sends {request} again; {about}"
            assert count == 1, f"{request} is applied {count} times; {about}"

    def _check_backoffs(self, about: str) -> None:
        """A step that always fails waits out each of its two backoffs once, however often the run crashes."""
        for label, attempts in world.attempts.items():
            # Until a failure is stored, the number counts the executions since the latest entry of any task.
            numbers = [each.number for each in attempts if each.at - attempts[0].at >= LONG_PAUSE]
            assert numbers == sorted({*numbers}), f"{label} forgot an attempt: {numbers}; {about}"
            if label.endswith("down") and world.has_workers:
                gaps = [(later.at - earlier.at) // LONG_PAUSE for earlier, later in pairwise(attempts)]
                assert [*filter(None, gaps)] == [1, 2], f"{label} has the wrong backoffs: {gaps}; {about}"

    def _compare_effects(self, expected: list[Effect], program: Generator, about: str) -> None:
        """They are those of the plain run. Only a step that was in flight at a crash is repeated, and it knows that."""
        effects = [*world.effects]
        found, wanted = ({each[:2] for each in side if "optional" not in each.label} for side in (effects, expected))
        assert found == wanted, f"the effects differ in {found ^ wanted}; {about}"
        for label in {each.label for each in effects}:
            executions = [each for each in effects if each.label == label]
            assert len({each.execution for each in executions}) == len(executions), f"{label} twice; {about}"
            for each in executions:
                assert f"({label!r}" not in self.faults.completed[each.execution], f"{label} had completed; {about}"
            is_retried = program.ending.startswith("fail")
            assert is_retried or [each.attempt for each in executions].count(1) <= 1, (
                f"{label} is no first attempt; {about}"
            )
