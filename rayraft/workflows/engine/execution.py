"""One execution of a run: claims history entries in order, and waits for new ones."""

import asyncio
import logging
import re
import signal
import sys
import time
import traceback
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

from rayraft.client.durability import ARCHIVE
from rayraft.client.handle import Handle, waits_for_archive
from rayraft.client.waiting import WaitGenerator
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.held import NO_EXPIRY, Holding
from rayraft.coordination.mailbox import Mailbox
from rayraft.coordination.workflow_scope import StopExecution, raising
from rayraft.errors import FlowStopped
from rayraft.formats.stored_names import hashing_as_older_worker
from rayraft.machine.coordination.runs import BACKOFF, CANCELLED, DISCARDED, MISMATCH
from rayraft.util.uptime import uptime
from rayraft.workflows.effects.command_keys import CommandKeys
from rayraft.workflows.effects.holdings import RunHoldings
from rayraft.workflows.effects.inbox import Inbox
from rayraft.workflows.effects.queries import QueryMatcher
from rayraft.workflows.engine.activity import ActiveBranches, ActiveChildren, ActiveSteps
from rayraft.workflows.engine.backend import CLOCK_CHECK_SECONDS
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, THREAD_BRANCH_PREFIX, Branch
from rayraft.workflows.engine.cancellation import Cancellation
from rayraft.workflows.engine.failures import DEADLINE_SUFFIX, FailureTracker
from rayraft.workflows.engine.history import (
    FLAG_REUSED_AFTER_RETRY,
    FLAG_SKIP_ARGUMENT_CHECK,
    HISTORY_LIMIT_BYTES,
    HISTORY_WARNING_BYTES,
    WAIT_PREFIX,
    History,
    HistoryEntry,
)
from rayraft.workflows.engine.progress import ProgressReporter
from rayraft.workflows.engine.recording import EFFECT, STEP, WAIT, Recorder
from rayraft.workflows.engine.replay_gate import POLL_SECONDS, ReplayGate
from rayraft.workflows.engine.rules import OWNED_CHILDREN
from rayraft.workflows.engine.runtime import backend_for, workflow_runtime
from rayraft.workflows.engine.suspension import Suspender
from rayraft.workflows.formats.step_keys import LegacyStepKeys
from rayraft.workflows.outcomes import pack_error
from rayraft.workflows.values.call_identity import (
    NO_RECEIVER,
    OLDER_FORMS,
    CallHash,
    FormTracker,
    ImplicitStepInputs,
    Receiver,
    call_hash,
    format_call,
    thread_hash,
)
from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.code import is_flagged_as_archived

log = logging.getLogger("rayraft")
THREAD_WAIT_SECONDS = 5.0  # how long a replay waits for the next recorded thread to make its first call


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


class RunHost(NamedTuple):
    """The thread that executes a run."""

    is_worker: bool = False  # whether a worker will resume the run, so that it may be suspended
    release_slot: Callable[[], None] = lambda: None  # lets the worker take another run
    exception_being_handled: BaseException | None = None  # by the caller
    await_children: Callable[[RunExecution], None] = lambda run: None  # until cancelled children have cleaned up


class RunExecution(Holding):
    """A run that this process is executing.

    1. An outcome is committed before the workflow sees it.
    2. Every nondeterministic decision that is not the outcome of a step is also a history entry.
    3. Once ``stop_exception`` is set or the run is lost, every call and every wait raises `StopExecution`.
    4. In a run with ``durability="archive"``, an outcome is also archived before the workflow sees it.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        ticket: str,
        name: str,
        token: int,
        start_count: int,
        cancel: str = "",
        code: Any = None,
        generation: int = 0,
    ) -> None:
        self.name, self.start_count = name, start_count
        self.coordinator: Handle = mailbox.coordinator
        self._code: bytes | None = code
        generation = generation or OWNED_CHILDREN
        self.branches, self.steps, self.children = ActiveBranches(Branch(self, None)), ActiveSteps(), ActiveChildren()
        self._set_history(History((), generation))
        self.classes = Classes()
        self._marked_wait = ""
        self.implicit_inputs = ImplicitStepInputs()
        self.host = RunHost()
        self.reporter = ProgressReporter()
        self.recorder, self.suspender, self.cancellation = Recorder(self), Suspender(self), Cancellation(self, cancel)
        self.holdings, self.command_keys = RunHoldings(self, mailbox), CommandKeys(self)
        self.stop_exception: StopExecution | None = None
        self.backend = backend_for(mailbox.coordinator)
        self._inbox: Inbox | None = None
        self._has_warned_of_size = False
        super().__init__(mailbox, ticket, None, uptime())
        self.fence = f"{self.coordinator.name}/flow/{name}:{token}"

    @property
    def is_archived(self) -> bool:
        return waits_for_archive(self.coordinator)

    @property
    def inbox(self) -> Inbox:
        with self.history.lock:
            self._inbox = self._inbox or Inbox(self)
            return self._inbox

    def unread_message_keys(self) -> list[str]:
        """Return those in the history. Only an `Inbox` adds any, so most runs need none."""
        return self.inbox.unread_keys if self._inbox or self.history.loaded_size else []

    def load(self) -> bytes:
        """Fetch the history if necessary, and return the stored code."""
        stored: list[HistoryEntry] = []
        while self._code is None:
            code, _, _, count, steps = take_steps(
                self.recorder.call_with_retries(self.coordinator.run, self.name, len(stored))
            )
            stored += [HistoryEntry.load(*each) for each in steps]
            if len(stored) >= count:
                self._set_history(History(stored, self.history.rules.generation))
                self._code = code
        return self._code

    def _set_history(self, history: History) -> None:
        self.history, self.failures = history, FailureTracker(history)
        self.gate = ReplayGate(history, self.branches, self)
        self._queries = QueryMatcher(history)

    def apply_stored_durability(self) -> None:
        """Switch to ``durability="archive"`` if the run was submitted with it, whichever handle acquired the run."""
        if is_flagged_as_archived(self.load()) and not self.is_archived:
            self.coordinator = self.coordinator.options(read="linearizable", durability=ARCHIVE)
            # A barrier: the grant and the loaded history may be committed but not archived yet.
            take_steps(self.recorder.call_with_retries(self.coordinator.answers, []))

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
            self.cancellation.request(answer[3])

    def lose(self) -> None:
        super().lose()
        self.abandon()

    def abandon(self) -> None:
        """Stop the workflow and its background work. Nothing more is recorded."""
        self._end("leave")
        self.stop_execution()
        self.host.release_slot()
        self.recorder.cancel_operations(STEP, EFFECT, WAIT)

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
            if self.gate.unreplayed:
                self.gate.release(["", *self.gate.held])
        return StopExecution(None)

    def is_crash(self, error: BaseException | None) -> bool:
        """Return whether an error comes from a signal. It is not recorded, and the run resumes as after a kill."""
        if (
            self.host.is_worker
            or error is self.host.exception_being_handled
            or not isinstance(error, (KeyboardInterrupt, SystemExit))
        ):
            return False
        handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
        frames = traceback.walk_tb(error.__traceback__)
        return isinstance(error, KeyboardInterrupt) or any(frame.f_code in handlers for frame, _ in frames)

    def stop_as_crashed(self, error: BaseException) -> BaseException:
        """Stop the execution with an error that reaches the caller but not the history. Return the error."""
        self.stop_execution(raising(error))
        self.abandon()
        return error

    def halt(
        self, why: str, retry_keys: list[str], *, is_mismatch: bool = False, unreadable: str = ""
    ) -> StopExecution:
        """Fail the run with FlowStopped and return the exception to raise.

        The entries in ``retry_keys`` are dropped only by `Flow.retry`. After a mismatch, or an outcome that
        ``unreadable`` identifies, the retry drops them only if its replay halts for the same cause.
        """

        def then() -> WaitGenerator[None]:
            error = FlowStopped(why)
            for marker in [] if is_mismatch else self.failures.markers(retry_keys):
                yield from self.recorder.commit(self.history.assign_seq(marker), None)
            cause = retry_keys[0] if is_mismatch else unreadable
            keys = [*retry_keys, MISMATCH + cause] if cause else retry_keys
            reply = yield from self.recorder.send(self.coordinator.end_run, False, pack_error(error), why, keys, False)
            is_dropped = reply == DISCARDED or (reply == CANCELLED and not self.cancellation.reason)  # by a retry
            if not is_dropped:
                raise error
            if unreadable:
                call = self.history.entries[retry_keys[0]].call
                log.warning("retrying %r discarded the outcome of %s, which is still unreadable", self.name, call)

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
            is_mismatch=True,
        )

    def stop_stalled_replay(self, entry: HistoryEntry, problem: str) -> StopExecution:
        """Stop a replay that cannot reach a completed step or a recorded release."""
        if self.holdings.has_undelivered_lock:  # the next replay holds the lock from the start, and keeps its order
            return self.stop_execution()
        return self.halt_on_mismatch(entry, problem) if entry.is_step else self.holdings.releases.halt(entry, problem)

    # --- claims -------------------------------------------------------------------------------------------------------

    def claim_history_slot(
        self,
        scope: Branch,
        name: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        function: Any = None,
        receiver: Receiver = NO_RECEIVER,
        is_step: bool = True,
        has_effect: bool = True,
        is_query: bool = False,
        checks_arguments: bool = True,
    ) -> HistorySlot:
        """Assign a call its key and look up its outcome. Raise `StopExecution` if the history has a different call
        there.

        Only the user's steps pass ``function``, which is False unless the step is defined in the workflow.

        Earlier versions recorded only ``is_step`` calls, so other calls do not consume a step number in their
        histories.
        """
        self.raise_if_stopped()
        if (handled := sys.exc_info()[1]) is not None and self.is_crash(handled):
            raise self.stop_as_crashed(handled)
        history, text = self.history, format_call(name, args, kwargs)
        # Not for commands, because an earlier version may have sent one before its history had any entry.
        plain_trees = function is not None and history.hashes_plain_trees
        hashed = self._hash_call(name, receiver, args, kwargs, plain_trees)
        naming: Callable[[], AbstractContextManager[None]] = nullcontext
        if hashed.hashed_arguments and history.loaded_hashes:  # the arguments may hold instances of a script's classes
            with hashing_as_older_worker():
                older = self._hash_call(name, receiver, args, kwargs, plain_trees)
            if older.hash != hashed.hash and older.hash in history.loaded_hashes:
                hashed, naming = older, hashing_as_older_worker

        def identify_thread() -> bytes:
            with naming():
                return hashed.hash + thread_hash([*args, *kwargs.values()], function)

        branch = self.branches.current(scope, identify_thread)
        if is_query:
            key = self._queries.next_key(branch, name, hashed.hash)
        elif not history.has_legacy_keys:
            self._queries.before_step(branch)
            key = branch.next_step_key()
        elif is_step:
            key, digest = LegacyStepKeys.next(name, args, kwargs)
            hashed = CallHash(digest, [])
        else:
            key = branch.next_decision_key()
        entry = history.entries.get(key)
        if entry is not None and entry.hash != hashed.hash:
            ignores_arguments = not checks_arguments or entry.flags & FLAG_SKIP_ARGUMENT_CHECK
            if not (ignores_arguments and entry.is_call_to(name)):
                difference = " on an object with different attributes" if is_step else " with different arguments"
                where = difference if receiver.by_content and entry.call == text else ""
                raise self.halt_on_mismatch(entry, f"calls {text}{where} there")
        if history.unreplayed_keys:
            history.unreplayed_keys.pop(key, None)
            history.unreplayed_keys.pop(WAIT_PREFIX + key, None)
            history.unreplayed_keys.pop(BACKOFF + key, None)
        is_new_thread = branch is not scope and branch.owner_thread_or_task is not None
        if entry is None and is_new_thread and history.unreplayed_keys:
            self._await_other_threads(scope, name, text)
        if entry is None and history.size >= HISTORY_WARNING_BYTES:
            self._check_history_size(text)
        branch.record_call_key(key)
        self.failures.record_call(key, has_effect=has_effect, is_cancelled=self.cancellation.reason != "")
        claim = HistorySlot(branch, key, text, *hashed, entry, 1 if branch.has_seen_new_result else self.start_count)
        if entry is None and history.loaded_size:
            claim = self._reuse_saved_outcome(claim, name)
            if claim.entry is None and has_effect:
                self.holdings.releases.on_new_call(claim)
        if self.gate.unreplayed:
            self.gate.on_claim(claim)
        return claim

    def _hash_call(
        self, name: str, receiver: Receiver, args: tuple[Any, ...], kwargs: dict[str, Any], plain_trees: bool
    ) -> CallHash:
        """Hash a call by content, unless an earlier version has recorded it by its pickled form."""
        visit, tracker = self.classes.register_classes_of, FormTracker()
        hashed = call_hash(name + receiver.by_content, args, kwargs, visit, tracker, plain_trees=plain_trees)
        if (tracker.has_replaced or receiver.by_content != receiver.as_pickled) and self.history.loaded_hashes:
            as_pickled = call_hash(name + receiver.as_pickled, args, kwargs, visit)
            if as_pickled.hash in self.history.loaded_hashes:
                return as_pickled
        may_be_older = self.history.unreplayed_keys and (tracker.has_older_forms or receiver.older_forms)
        if may_be_older and hashed.hash not in self.history.loaded_hashes:
            identities = receiver.older_forms or cycle((receiver.by_content, receiver.as_pickled))
            for identity, convert in zip(identities, OLDER_FORMS, strict=False):
                older = call_hash(name + identity, args, kwargs, convert=convert, plain_trees=plain_trees).hash
                if older in self.history.loaded_hashes:
                    return hashed._replace(hash=older)
        return hashed

    def _check_history_size(self, call: str) -> None:
        """Warn once about a large history, and halt before a new call extends one that has reached the limit."""
        history = self.history
        is_exempt = self.cancellation.reason or (
            not history.rules.limits_size and history.loaded_size > HISTORY_LIMIT_BYTES
        )
        is_full = history.size > HISTORY_LIMIT_BYTES and not is_exempt
        if not is_full and (self._has_warned_of_size or history.loaded_size >= HISTORY_WARNING_BYTES):
            return
        message = (
            f"the history of the run {self.name!r} has grown to {history.size / 2**20:.1f} MiB, and the limit is "
            f"{HISTORY_LIMIT_BYTES / 2**20:g} MiB. Call rayraft.continue_as_new() to start an empty history, and give "
            "steps with large results a spill_dir"
        )
        if is_full:
            raise self.halt(f"{message}. To resume, call continue_as_new() before {call}, then run.retry()", [])
        self._has_warned_of_size = True
        log.warning(message)

    def _await_other_threads(self, parent: Branch, name: str, call: str) -> None:
        """Stop the run if a replay cannot tell whether this thread is new or is a recorded thread that changed."""
        entries = self.history.entries
        first_steps = re.compile(rf"{re.escape(parent.path)}/{THREAD_BRANCH_PREFIX}[^/]*:1")
        keys = [key for key in [*self.history.unreplayed_keys] if first_steps.fullmatch(key)]
        keys = [key for key in keys if entries[key].call.startswith(f"{name}(")]
        left, deadline = 0, 0.0  # the wait starts again whenever another of those threads arrives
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
                entry=self.recorder.record(claim.make_entry(True, spare.data, spare.flags | FLAG_REUSED_AFTER_RETRY))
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

    # --- waiting ------------------------------------------------------------------------------------------------------

    def wait(
        self,
        branch: Branch,
        is_ready: Callable[[], Any],
        position: str = "",
        until: float | None = None,
        *,
        may_suspend: bool = False,
        awaits_calls: bool = False,
    ) -> bool:
        """Block this thread until ``is_ready()``. Return False if the wall-clock time ``until`` comes first.

        With a ``position``, the run's cancellation may interrupt the wait. With ``may_suspend``, the run may be
        suspended, so the `Suspender` must know everything that can end the wait. With ``awaits_calls``, or a
        position and no deadline, the wait may depend on a call that the `ReplayGate` holds.
        """
        began = time.monotonic()
        self.cancellation.raise_at(branch, position, is_live=False)
        while True:
            version = self.history.version
            if is_ready():
                return True
            self.raise_if_stopped()
            if self.gate.held and (awaits_calls or (position and until is None)):
                self.gate.on_blocked(branch)
                self.history.wait_for_change(version, POLL_SECONDS)
                continue
            self.cancellation.raise_at(branch, position)
            if (left := CLOCK_CHECK_SECONDS if until is None else self.backend.seconds_to_wait(until)) <= 0:
                return False
            with self.history.lock:
                suspend_in = self.suspender.time_to_suspend(began) if may_suspend else CLOCK_CHECK_SECONDS
                is_due = suspend_in <= 0 and version == self.history.version
                if is_due and (running_loop() is None or len(asyncio.all_tasks()) == 1):
                    raise self.suspender.suspend()
            self.on_idle(branch, version)
            seconds = min(left, suspend_in if suspend_in > 0 else CLOCK_CHECK_SECONDS)
            workflow_runtime.backend.wait_for_remote_steps(partial(self.history.wait_for_change, version), seconds)

    def keep_order(self, claim: HistorySlot, *targets: tuple[str, str]) -> None:
        """Wait for the branch's background calls to these targets, which a new call would otherwise overtake."""
        for target in targets if claim.entry is None else ():
            for key in claim.branch.started_calls.pop(target, ()):
                self.wait(claim.branch, partial(self.history.entries.__contains__, key), awaits_calls=True)

    def has_running_calls(self) -> bool:
        """Return whether a call that the gate has admitted may still produce an entry."""
        return (
            bool(self.steps.running or self.steps.retry_times)
            or not self.history.is_settled
            or any(key not in self.gate.held for key in [*self.recorder.operations])
        )

    def on_idle(self, branch: Branch, version: int) -> None:
        """Note that a branch has begun to wait, and has nothing to do until the history exceeds ``version``."""
        self.branches.idle_at_version = branch.idle_at_version = version
        self.host.release_slot()
        if not self.host.is_worker:  # a worker records the marker when it suspends the run
            for marker in self.wait_markers():
                self.recorder.record_in_background(marker)

    def wait_markers(self) -> list[HistoryEntry]:
        """Return an entry that shows `rayraft.patched` how far the run has come, if its latest wait has left none."""
        waits = [*self.suspender.waits.items()]
        leave_no_entry = (key for key, wait in waits[::-1] if wait.awaits_message or wait.runs or key in wait.requests)
        key = next(leave_no_entry, "")
        is_marked = key in ("", self._marked_wait) or WAIT_PREFIX + key in self.history.entries
        if is_marked or not self.history.rules.marks_waits or self.gate.unreplayed:
            return []
        self._marked_wait = key
        return [HistoryEntry(WAIT_PREFIX + key, "waiting")]

    def deadline_for(self, key: str, seconds: float) -> float:
        """Return the wall-clock deadline of a timeout. It is stored by a suspension, or when a long sleep begins."""
        self.history.unreplayed_keys.pop(key + DEADLINE_SUFFIX, None)
        stored = self.history.entries.get(key + DEADLINE_SUFFIX)
        return self.backend.now() + seconds if stored is None else float(stored.data)

    def wait_with_recorded_timeout(
        self, branch: Branch, is_ready: Callable[[], Any], timeout: float | None, error: Any = None, awaited: str = ""
    ) -> bool:
        """Like `wait`, but record a timeout so that a replay repeats it. Return whether the timeout expired.

        Cancellation does not interrupt a wait for the operation ``awaited`` if that operation continues anyway.
        """
        key, entry = self.next_decision(branch)
        until = branch.last_deadline = None if timeout is None else self.deadline_for(key, timeout)
        if entry is None:
            operation = self.recorder.operations.get(awaited)
            self.cancellation.raise_at(branch, key, is_live=False)
            position = "" if operation is not None and operation.kind == EFFECT else key
            if until is not None:
                self.suspender.timer_deadlines[key] = until
            try:
                if self.wait(branch, is_ready, position, until, may_suspend=True, awaits_calls=True):
                    return False
            finally:
                self.suspender.timer_deadlines.pop(key, None)
            self.recorder.record(HistoryEntry(key, f"timeout({timeout:g})"))
        self.failures.record_failure(error, branch, key)
        return True


def current_branch() -> Branch | None:
    """Return the workflow `Branch` of the current thread or task, or None in a step or outside a run."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    return scope.run.branches.current(scope) if isinstance(scope, Branch) else None
