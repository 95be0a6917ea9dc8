"""One execution of a run: claims history entries in order, waits for new ones, and records them."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
import threading
import time
import traceback
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.client.durability import ARCHIVE, QUORUM
from rayraft.client.handle import Handle
from rayraft.client.uptime import uptime
from rayraft.client.waiting import LazyCall, WaitableFuture, WaitGenerator, current_task_or_thread, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.held import NO_EXPIRY, Holding
from rayraft.coordination.journal import CURRENT_WORKFLOW_SCOPE, Branch, RunCancelled, StopExecution
from rayraft.coordination.mailbox import Mailbox
from rayraft.coordination.outcomes import pack_error
from rayraft.coordination.replay.classes import Classes
from rayraft.coordination.replay.code import is_flagged_as_archived
from rayraft.coordination.replay.failures import DEADLINE_SUFFIX, FailureTracker, is_cleaning_up
from rayraft.coordination.replay.history import FLAG_REUSED_AFTER_RETRY, FLAG_SKIP_ARGUMENT_CHECK, History, HistoryEntry
from rayraft.coordination.replay.hosts import workflow_environment_for
from rayraft.coordination.replay.identity import (
    CallHash,
    ImplicitStepInputs,
    LegacyStepKeys,
    call_hash,
    format_call,
    thread_hash,
)
from rayraft.coordination.replay.inbox import Inbox
from rayraft.coordination.replay.runtime import workflow_runtime
from rayraft.errors import (
    ArchiveFenced,
    BadConfiguration,
    ClientClosed,
    CommandTimeout,
    FlowStopped,
    Overloaded,
    SessionExpired,
)
from rayraft.machine.coordination.runs import CANCELLATION, TIMED_OUT

if TYPE_CHECKING:
    from rayraft.coordination.replay.loop import ReplayLoop

SUSPEND_AFTER_SECONDS = 1.0  # how long a run waits in its thread before it is suspended
REPLAY_STEPS_PER_SECOND: Final = 100  # A long history extends that wait, because all of it is replayed on resumption.
CLOCK_CHECK_SECONDS: Final = 60.0  # interval between clock readings, in case the clock is adjusted
THREAD_BRANCH_PREFIX: Final = "thread-"  # name prefix of a branch that is named after its first call
THREAD_WAIT_SECONDS = 5.0  # how long a replay waits for the next recorded thread to make its first call
# The kinds of background operations. A run ends after its steps and effects; cancellation interrupts only its steps.
STEP, EFFECT, WAIT = "step", "effect", "wait"


class HistorySlot(NamedTuple):
    """One call that the workflow makes, bound to its position in the history."""

    branch: Branch
    key: str
    call: str
    hash: bytes
    hashed_arguments: list[Any]  # the arguments whose content the hash verifies
    entry: HistoryEntry | None  # the outcome, if one was already recorded when the call was made
    # How many times the call may have started, including this one. Nothing is stored before a step starts.
    attempt: int

    def make_entry(self, succeeded: bool, data: bytes, flags: int = 0) -> HistoryEntry:
        return HistoryEntry(self.key, self.call, self.hash, succeeded, data, flags)


@dataclass(slots=True)
class BackgroundOperation:
    """Work in the background loop that produces a history entry."""

    kind: str
    task: asyncio.Task[HistoryEntry | None] | None = None

    def cancel(self) -> None:
        workflow_runtime.call_soon(lambda: self.task is not None and self.task.cancel())


class Suspension(NamedTuple):
    """A wait that needs no process: for a wall-clock time, for a message, or for whichever comes first."""

    until: float | None
    awaits_message: bool = False


class RunExecution(Holding):
    """A run that this process is executing.

    1. An outcome is committed before the workflow sees it.
    2. Every nondeterministic decision that is not the outcome of a step is also a history entry.
    3. Once ``stop_exception`` is set or the run is lost, every call and every wait raises `StopExecution`.
    4. In a run with ``durability="archive"``, an outcome is also archived before the workflow sees it.
    """

    def __init__(
        self, mailbox: Mailbox, ticket: str, name: str, token: int, start_count: int, cancel: str = "", code: Any = None
    ) -> None:
        self.name, self.start_count, self.cancel_reason = name, start_count, cancel
        self.coordinator: Handle = mailbox.coordinator
        self.code: bytes | None = code
        self.history, self.classes = History(), Classes()
        self.failures = FailureTracker(self.history)
        self.implicit_inputs = ImplicitStepInputs()
        self.root_branch = Branch(self, None)
        self.is_on_worker = False  # a Ray-managed worker executes the run, so it may be suspended
        self.stop_exception: StopExecution | None = None
        self.exception_being_handled: BaseException | None = None  # the exception that the caller is handling
        self.release_worker_slot: Callable[[], None] = lambda: None
        self.await_children: Callable[[], None] = lambda: None  # waits until cancelled children have cleaned up
        self.background_operations: dict[str, BackgroundOperation] = {}
        self.suspensions: dict[str, Suspension] = {}
        self.timer_deadlines: dict[str, float] = {}  # wall-clock deadlines of asyncio timers
        self.step_retry_times: dict[str, float] = {}  # wall-clock time of each failed step's next attempt, by key
        self.environment = workflow_environment_for(mailbox.coordinator)
        self.unawaited_futures: dict[Any, None] = {}  # the `StepResult` futures that have not been awaited
        self._inbox: Inbox | None = None
        self.root_cancelled = WaitableFuture()
        self.cancellations: list[BaseException] = []
        self.awaited_runs: dict[str, str] = {}  # run names, by the key of the entry that holds their outcome
        self.event_loops: dict[Any, ReplayLoop] = {}
        self.executor_branches: dict[int, Branch] = {}  # the branches running in the loops' executors, by thread
        self.threads: set[threading.Thread] = set()  # user threads in which branches have started
        self.running_steps: dict[str, tuple[str, float]] = {}  # the running steps and their start times, by key
        self.reported_steps: list[str] = []  # the running steps that have been reported to the group
        super().__init__(mailbox, ticket, None, uptime())
        self.fence = f"{self.coordinator.name}/flow/{name}:{token}"

    @property
    def is_archived(self) -> bool:
        return self.coordinator._access.durability == ARCHIVE

    @property
    def inbox(self) -> Inbox:
        with self.history.lock:
            self._inbox = self._inbox or Inbox(self)
            return self._inbox

    def load(self) -> bytes:
        """Fetch the history if necessary, and return the stored code."""
        stored: list[HistoryEntry] = []
        while self.code is None:
            code, _, _, count, steps = take_steps(self.call_with_retries(self.coordinator.run, self.name, len(stored)))
            stored += [HistoryEntry.load(*each) for each in steps]
            if len(stored) >= count:
                self.history, self.code = History(stored), code
                self.failures = FailureTracker(self.history)
        return self.code

    def apply_stored_durability(self) -> None:
        """Switch to ``durability="archive"`` if the run was submitted with it, whichever handle acquired the run."""
        if is_flagged_as_archived(self.load()) and not self.is_archived:
            self.coordinator = self.coordinator.options(read="linearizable", durability=ARCHIVE)
            # A barrier: the grant and the loaded history may be committed but not archived yet.
            take_steps(self.call_with_retries(self.coordinator.answers, []))

    # --- ownership ----------------------------------------------------------------------------------------------------

    @property
    def is_lost(self) -> bool:
        """Whether the group has reported the run as lost. Work done while the group is unreachable is kept."""
        return self.was_lost

    @property
    def sure_until(self) -> float:
        return NO_EXPIRY

    def update(self, answer: Any) -> None:
        if len(answer) > 3 and answer[3]:
            self._set_cancelled(answer[3])

    def _set_cancelled(self, reason: str) -> None:
        self.cancel_reason = reason
        self.release_worker_slot()  # the run's current step may hang
        self.history.notify()

    def lose(self) -> None:
        super().lose()
        self.abandon()

    def abandon(self) -> None:
        """Stop the workflow and its background work. Nothing more is recorded."""
        self._end("leave")
        self.stop_execution()
        self.release_worker_slot()
        self.cancel_operations(STEP, EFFECT, WAIT)

    def cancel_operations(self, *kinds: str) -> list[str]:
        with self.history.lock:
            operations = {key: each for key, each in self.background_operations.items() if each.kind in kinds}
        for each in operations.values():
            each.cancel()
        return [*operations]

    def mark_released(self) -> None:
        """Stop tracking the run after the group has recorded that this process released it."""
        self.ended = True
        self._mailbox.untrack_holding(self.ticket)

    def raise_if_stopped(self) -> None:
        """Raise `StopExecution` if the execution is over. Block while the lease is expired and ownership is
        uncertain.
        """
        while self.stop_exception is None and not self.is_over and self._mailbox.lease.is_expired():
            continue
        if self.stop_exception is not None or self.is_over:
            raise self.stop_execution()

    def stop_execution(self, then: WaitGenerator[None] | None = None) -> StopExecution:
        """Stop the execution and return the exception to raise. The first reason takes precedence."""
        if self.stop_exception is None:
            self.stop_exception = StopExecution(then)
            self.history.abandon()
        return StopExecution(None)

    def is_crash(self, error: BaseException | None) -> bool:
        """Return whether an error comes from a signal. It is not recorded, and the run resumes as after a kill."""
        if (
            self.is_on_worker
            or error is self.exception_being_handled
            or not isinstance(error, (KeyboardInterrupt, SystemExit))
        ):
            return False
        handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
        frames = traceback.walk_tb(error.__traceback__)
        return isinstance(error, KeyboardInterrupt) or any(frame.f_code in handlers for frame, _ in frames)

    def stop_as_crashed(self, error: BaseException) -> BaseException:
        """Stop the execution with an error that reaches the caller but not the history. Return the error."""
        self.stop_execution(_raising(error))
        self.abandon()
        return error

    def halt(self, why: str, retry_keys: list[str]) -> StopExecution:
        """Fail the run with FlowStopped and return the exception to raise.

        The entries in ``retry_keys`` are dropped only by `Flow.retry`.
        """

        def then() -> WaitGenerator[None]:
            error = FlowStopped(why)
            yield from self.send(self.coordinator.end_run, False, pack_error(error), why, retry_keys, False)
            raise error

        return self.stop_execution(then())

    def halt_on_mismatch(self, entry: HistoryEntry, problem: str) -> StopExecution:
        """Halt because the workflow does not match an entry in its history."""
        number = [key for key, each in self.history.entries.items() if each.is_step].index(entry.key) + 1
        return self.halt(
            f"step {number} of the run {self.name!r} was {entry.call}, but the workflow now {problem}. Was it "
            "edited, or does it depend on something outside a step, such as the time, the order of a set or an "
            "object that a concurrent step changes? Restore the code, or choose how to continue. With run = "
            f"Flow(coordinator, {self.name!r}), run.retry() repeats this step and all later ones, run.forget() "
            "starts over, and run.result() finishes the run with the old code",
            [entry.key, *self.history.unreplayed_keys],
        )

    # --- claims -------------------------------------------------------------------------------------------------------

    def branch(self, scope: Branch, first_call: Callable[[], bytes] = bytes) -> Branch:
        """Return the branch of the current task or thread, given the ``scope`` from its context."""
        owner = current_task_or_thread()
        if scope.owner_thread_or_task is None and scope is self.root_branch:
            scope.owner_thread_or_task = owner
        if scope.owner_thread_or_task == owner:
            return scope
        if (loop := self.event_loops.get(running_loop())) is not None:
            return loop.branch_of(owner)
        if (job := self.executor_branches.get(threading.get_ident())) is not None and running_loop() is None:
            return job
        # There is no record of where a user thread was created, so its branch is named after its first call.
        name = first_call()
        with self.history.lock:
            count = scope.first_call_counts[name] = scope.first_call_counts.get(name, 0) + 1
            branch = Branch(self, owner, scope, f"{THREAD_BRANCH_PREFIX}{name.hex()}.{count}")
        CURRENT_WORKFLOW_SCOPE.set(branch)
        self.threads.add(threading.current_thread())
        return branch

    def claim_history_slot(
        self,
        scope: Branch,
        name: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        function: Any = None,
        receiver: str = "",
        is_step: bool = True,
        has_effect: bool = True,
    ) -> HistorySlot:
        """Assign a call its key and look up its outcome. Raise `StopExecution` if the history has a different call
        there.

        Earlier versions recorded only ``is_step`` calls, so other calls do not consume a step number in their
        histories.
        """
        self.raise_if_stopped()
        if (handled := sys.exc_info()[1]) is not None and self.is_crash(handled):
            raise self.stop_as_crashed(handled)
        history, text = self.history, format_call(name, args, kwargs)
        hashed = call_hash(name + receiver, args, kwargs, self.classes.register_classes_of)
        branch = self.branch(scope, lambda: hashed.hash + thread_hash([*args, *kwargs.values()], function))
        if not history.has_legacy_keys:
            key = branch.next_step_key()
        elif is_step:
            key, digest = LegacyStepKeys.next(name, args, kwargs)
            hashed = CallHash(digest, [])
        else:
            key = branch.next_decision_key()
        entry = history.entries.get(key)
        is_unchecked = (
            entry is not None and entry.flags & FLAG_SKIP_ARGUMENT_CHECK and entry.call.startswith(f"{name}(")
        )
        if entry is not None and entry.hash != hashed.hash and not is_unchecked:
            where = " on an object with different attributes" if receiver and entry.call == text else ""
            raise self.halt_on_mismatch(entry, f"calls {text}{where} there")
        history.unreplayed_keys.pop(key, None)
        if (
            entry is None
            and branch is not scope
            and branch.owner_thread_or_task is not None
            and history.unreplayed_keys
        ):
            self._await_other_threads(scope, name, text)
        branch.record_call_key(key)
        self.failures.record_call(key, has_effect=has_effect)
        claim = HistorySlot(branch, key, text, *hashed, entry, 1 if branch.has_seen_new_result else self.start_count)
        return claim if entry is not None else self._reuse_saved_outcome(claim, name)

    def _await_other_threads(self, parent: Branch, name: str, call: str) -> None:
        """Stop the run if a replay cannot tell whether this thread is new or is a recorded thread that changed."""
        entries, first_steps = (
            self.history.entries,
            re.compile(rf"{re.escape(parent.path)}/{THREAD_BRANCH_PREFIX}[^/]*:1"),
        )
        keys = [key for key in [*self.history.unreplayed_keys] if first_steps.fullmatch(key)]
        keys, left, deadline = [key for key in keys if entries[key].call.startswith(f"{name}(")], 0, 0.0
        while keys := [key for key in keys if key in self.history.unreplayed_keys]:
            if len(keys) != left:
                left, deadline = len(keys), time.monotonic() + THREAD_WAIT_SECONDS
            if time.monotonic() > deadline:
                raise self.halt_on_mismatch(
                    entries[keys[0]], f"starts a thread with {call}, or with arguments that have changed"
                )
            time.sleep(0.002)
            self.raise_if_stopped()

    def _reuse_saved_outcome(self, claim: HistorySlot, name: str) -> HistorySlot:
        """Give a new call the outcome that the same call had before the run was retried."""
        if (spare := self.failures.take_reusable_step(claim.hash)) is not None:
            return claim._replace(
                entry=self.record(claim.make_entry(True, spare.data, spare.flags | FLAG_REUSED_AFTER_RETRY))
            )
        if (spare := self.failures.repeated_compensation(claim.key, name)) is not None:
            why = (
                f"the run {self.name!r} has already handled this failure with {spare.call}, and now calls {claim.call}"
            )
            raise self.halt(f"{why}. To run this call as well, call run.retry() again", [spare.key])
        return claim

    def next_decision(self, branch: Branch) -> tuple[str, HistoryEntry | None]:
        """Return the history key of the next nondeterministic event, such as a timeout, and its entry if recorded."""
        key = branch.next_decision_key()
        branch.record_call_key(key)
        self.history.unreplayed_keys.pop(key, None)
        return key, self.history.entries.get(key)

    # --- recording ----------------------------------------------------------------------------------------------------

    def call_with_retries(self, method: Any, *args: Any) -> WaitGenerator[Any]:
        """Repeat an idempotent call until it gets a response."""
        while True:
            try:
                return (yield LazyCall(method, *args))
            except (CommandTimeout, Overloaded, SessionExpired):
                continue
            except (ClientClosed, ArchiveFenced) as error:
                raise self.stop_execution(_raising(error)) from error
            except BadConfiguration as error:
                if not self.is_archived and self.stop_exception is None:
                    raise
                # Every other worker would be refused too, so fail the run instead of handing it back.
                self.coordinator = self.coordinator.options(durability=QUORUM)
                raise self.halt(
                    f"the run {self.name!r} was started with durability='archive', but its group has no archive now. "
                    "Start the group with archive=... and call run.retry(), or start the run again through a handle "
                    "without that option and call run.retry()",
                    [],
                ) from error

    def send(self, method: Any, *args: Any) -> WaitGenerator[Any]:
        """Send a command for this run. The response is False if this process has lost the run."""
        response = yield from self.call_with_retries(method, self.ticket, *args)
        if response is False:
            self.lose()
        return response

    def record(self, entry: HistoryEntry) -> HistoryEntry:
        """Commit an entry, however long that takes, and return it with its sequence number. May raise
        `StopExecution`.
        """
        take_steps(self._commit(entry := self.history.assign_seq(entry), None))
        self.raise_if_stopped()
        return entry

    def record_in_background(
        self, entry: HistoryEntry, write: Callable[[HistoryEntry], WaitGenerator[HistoryEntry | None]] | None = None
    ) -> None:
        """Commit an entry in the background. If given, ``write`` commits the entry or a replacement."""
        workflow_runtime.submit(wait_async(self._commit(self.history.assign_seq(entry), write)))

    def write(self, entry: HistoryEntry) -> WaitGenerator[HistoryEntry | None]:
        args = entry.key, entry.call, entry.header, entry.succeeded, entry.data
        response = yield from self.send(self.coordinator.record_step, *args)
        if isinstance(response, str):  # the notification may arrive later, and no step may start before then
            self._set_cancelled(response)
        return entry if response else None

    def _commit(
        self, entry: HistoryEntry, write: Callable[[HistoryEntry], WaitGenerator[HistoryEntry | None]] | None
    ) -> WaitGenerator[None]:
        written = None
        try:
            written = yield from (write or self.write)(entry)
        except StopExecution:
            raise
        except BaseException as error:  # the entry may or may not be committed, so the workflow must not continue
            raise self.stop_as_crashed(error) from error.__cause__
        finally:
            self.history.finish_commit(written or entry, committed=written is not None)

    def start(
        self, key: str, kind: str, work: Coroutine[Any, Any, HistoryEntry | None], cancelled: HistoryEntry | None = None
    ) -> None:
        """Run a coroutine in the background and record its entry, or ``cancelled`` if the run is cancelled."""
        with self.history.lock:
            operation = self.background_operations[key] = BackgroundOperation(kind)

        def begin() -> None:
            operation.task = asyncio.ensure_future(work)
            operation.task.add_done_callback(end)
            if self.is_over:
                operation.task.cancel()

        def end(task: asyncio.Task[HistoryEntry | None]) -> None:
            error = None if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, StopExecution):
                self.stop_as_crashed(error)
            elif error is None and not self.is_over and (entry := cancelled if task.cancelled() else task.result()):
                self.record_in_background(entry)
            with self.history.lock:
                del self.background_operations[key]
                self.history.notify()

        workflow_runtime.call_soon(begin)

    # --- waiting ------------------------------------------------------------------------------------------------------

    def wait(self, branch: Branch, is_ready: Callable[[], Any], position: str = "", until: float | None = None) -> bool:
        """Block this thread until ``is_ready()``. Return False if the wall-clock time ``until`` comes first.

        With a ``position``, the run's cancellation may interrupt the wait. The run may be suspended if ``pauses``
        allows it.
        """
        began = time.monotonic()
        self.raise_if_cancelled_at(branch, position, is_live=False)
        while True:
            version = self.history.version
            if is_ready():
                return True
            self.raise_if_stopped()
            self.raise_if_cancelled_at(branch, position)
            if (left := CLOCK_CHECK_SECONDS if until is None else self.environment.seconds_to_wait(until)) <= 0:
                return False
            suspend_in = self.time_to_suspend(began)
            if suspend_in <= 0 and (running_loop() is None or len(asyncio.all_tasks()) == 1):
                raise self.suspend()
            self.release_worker_slot()
            seconds = min(left, suspend_in if suspend_in > 0 else CLOCK_CHECK_SECONDS)
            workflow_runtime.wait_for_remote_steps(partial(self.history.wait_for_change, version), seconds)

    def wait_with_recorded_timeout(
        self, branch: Branch, is_ready: Callable[[], Any], timeout: float | None, error: Any = None, awaited: str = ""
    ) -> bool:
        """Like `wait`, but record a timeout so that a replay repeats it. Return whether the timeout expired.

        Cancellation does not interrupt a wait for the operation ``awaited`` if that operation continues anyway.
        """
        key, entry = self.next_decision(branch)
        if entry is None:
            operation = self.background_operations.get(awaited)
            self.raise_if_cancelled_at(branch, key, is_live=False)
            position = "" if operation is not None and operation.kind == EFFECT else key
            if self.wait(branch, is_ready, position, None if timeout is None else self.environment.now() + timeout):
                return False
            self.record(HistoryEntry(key, f"timeout({timeout:g})"))
        self.failures.record_failure(error, branch, key)
        return True

    @property
    def has_pending_steps(self) -> bool:
        with self.history.lock:
            return any(operation.kind != WAIT for operation in self.background_operations.values())

    def drain(self) -> None:
        """Block until the run's background work has ended and no history entry is waiting to be committed."""
        self.cancel_operations(WAIT)
        while True:
            version = self.history.version
            if self.is_over or (not self.background_operations and self.history.is_settled):
                return
            if self.cancel_reason and self.stop_exception is not None:
                self.cancel_operations(STEP)
            self.release_worker_slot()
            workflow_runtime.wait_for_remote_steps(partial(self.history.wait_for_change, version), CLOCK_CHECK_SECONDS)

    # --- suspension ---------------------------------------------------------------------------------------------------

    def time_to_suspend(self, idle_since: float) -> float:
        """Return the seconds until a workflow idle since ``idle_since`` may be suspended or should check again."""
        if not self.is_on_worker or not self.suspensions:
            return CLOCK_CHECK_SECONDS
        grace_period, pause = (
            SUSPEND_AFTER_SECONDS + len(self.history.entries) / REPLAY_STEPS_PER_SECOND,
            self._next_suspension(),
        )
        is_busy = (
            self.executor_branches
            or any(thread.is_alive() for thread in [*self.threads])
            or not self.history.is_settled
        )
        if (
            is_busy
            or len(self.background_operations) > len(self.suspensions)
            or {*self.background_operations} - {*self.suspensions}
        ):
            return max(grace_period, 0.01)
        if pause.until is not None and pause.until - self.environment.now() <= grace_period:
            return max(grace_period, 0.01)
        return idle_since + grace_period - time.monotonic() if pause.awaits_message else 0.0

    def _next_suspension(self) -> Suspension:
        pauses = [*self.suspensions.values()]
        times = [*self.timer_deadlines.values(), *(each.until for each in pauses if each.until is not None)]
        return Suspension(min(times, default=None), any(each.awaits_message for each in pauses))

    def suspend(self) -> StopExecution:
        """Return the exception that suspends the run, freeing its process until its next pause ends."""
        pause, deadlines, last_seq = self._next_suspension(), {**self.timer_deadlines}, self.history.last_seq
        extra = (bool(self.cancel_reason),) if "cancel_run" in self.coordinator._group.commands else ()

        def then() -> WaitGenerator[None]:
            is_due = self.history.last_seq != last_seq or (
                pause.awaits_message and (yield from self.inbox.has_unread())
            )
            for key, due in deadlines.items():
                if key + DEADLINE_SUFFIX not in self.history.entries:
                    entry = HistoryEntry(key + DEADLINE_SUFFIX, "deadline", data=repr(due).encode())
                    yield from self._commit(self.history.assign_seq(entry), None)
            until = 0.0 if is_due else pause.until
            yield from self.send(
                self.coordinator.pause_run, until, pause.awaits_message, self.environment.now(), *extra
            )

        return self.stop_execution(then())

    # --- cancellation -------------------------------------------------------------------------------------------------

    def has_undelivered_cancellation(self, branch: Branch) -> bool:
        """Return whether the run is cancelled, but this thread or task has not seen that or started cleaning up."""
        if not self.cancel_reason or branch.is_cancelled or (branch.is_task and self.root_branch.is_cancelled):
            return False
        return not is_cleaning_up(self.exception_being_handled)

    def raise_if_cancelled_at(self, branch: Branch, position: str, *, is_live: bool = True) -> None:
        """Raise the run's cancellation if the workflow should be cancelled at this history position.

        On replay, that is the position where the cancellation was recorded. A new cancellation is raised only if
        ``is_live``, meaning that the position is not being replayed.
        """
        if self.cancel_reason and position and self.records_cancellation(branch, position, is_live=is_live):
            raise self.cancellation_error(branch)

    def raise_if_cancelled_before_call(self, claim: HistorySlot) -> None:
        """Raise the run's cancellation before a call starts. A new cancellation does not affect recorded calls."""
        if self.cancel_reason:
            is_live = claim.entry is None and self.has_undelivered_cancellation(claim.branch)
            self.raise_if_cancelled_at(claim.branch, claim.key, is_live=is_live)

    def records_cancellation(self, branch: Branch, position: str, *, is_live: bool) -> bool:
        if branch.is_task or branch.is_cancelled:
            return False
        entry = self.history.entries.get(CANCELLATION + branch.path)
        if entry is None and is_live:
            entry = self.record(HistoryEntry(CANCELLATION + branch.path, "cancel", data=position.encode()))
        return entry is not None and entry.data == position.encode()

    def cancellation_error(self, branch: Branch) -> RunCancelled:
        """Return the exception that cancels a workflow thread or task.

        In the workflow's main thread, remote steps and child runs end first.
        """
        branch.is_cancelled = True
        self.history.unreplayed_keys.pop(CANCELLATION + branch.path, None)
        if branch is self.root_branch:
            self.root_cancelled.resolve(None)
            steps = self.cancel_operations(STEP)
            self.await_children()
            self.wait(branch, lambda: self.background_operations.keys().isdisjoint(steps) and self.history.is_settled)
        verb = "has timed out" if self.cancel_reason == TIMED_OUT else "was cancelled"
        self.cancellations.append(error := RunCancelled(f"the run {self.name!r} {verb}"))
        return error


def _raising(error: BaseException) -> WaitGenerator[None]:
    yield from ()
    raise error


def current_branch() -> Branch | None:
    """Return the workflow `Branch` of the current thread or task, or None in a step or outside a run."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    return scope.run.branch(scope) if isinstance(scope, Branch) else None
