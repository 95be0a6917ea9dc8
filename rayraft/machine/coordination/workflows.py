"""The lifecycle of workflow runs: submission, children, cancellation, timeouts and retention."""

from __future__ import annotations

import hashlib
import logging
from collections import OrderedDict
from collections.abc import Collection, Hashable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.machine.api.context import after, cancel, new_token, now
from rayraft.machine.coordination.children import Parenting
from rayraft.machine.coordination.deadlocks import blocked_runs
from rayraft.machine.coordination.flows import FAR
from rayraft.machine.coordination.holdings import RunTickets, reenters_lock
from rayraft.machine.coordination.runs import (
    ARGUMENTS,
    BY_PARENT,
    CANCELLATION,
    CANCELLED,
    CONFLICT,
    DISCARDED,
    DONE,
    FAILED,
    INTERNAL,
    MISMATCH,
    NO_MODULES,
    NOT_BEGUN,
    NOTIFIED,
    QUERY,
    REQUESTED,
    STALE,
    TIMED_OUT,
    UNSIGNED,
    Run,
    SentMessage,
    known_generation,
)

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

log = logging.getLogger("rayraft")
INLINE_CODE: Final = 32 << 10  # bytes of code that are sent along with a new run, which saves its worker a query
EXPIRE_AT_ONCE: Final = 1000  # runs per command
LISTED_RETRIES: Final = 10  # in a status
LISTED_AWAITED_RUNS: Final = 10  # in a status


class Submission(NamedTuple):
    """What a caller sends along with a run's code. Clients of earlier versions send none of it."""

    signature: bytes = b""
    compared: bool = False  # whether the caller has compared its arguments with those of an unsigned run
    timeout: float = 0.0
    submitter: str = ""  # the ticket of the run that makes the call
    detached: bool = False
    modules: str = ""  # the hash of the module sources that the code needs
    sources: bytes = b""
    is_cleanup: bool | None = None  # whether the submitter is cleaning up after its cancellation; None if unknown


class Workflows(Parenting, kw_only=True):
    """Extends `Parenting` with argument checks, cancellation, timeouts and retention.

    1. Only continue-as-new changes the arguments of a run served by a worker pool, or of an unfinished child.
    2. A canceled run stays schedulable until its cleanup ends, and ends as canceled unless its function returns.
    3. With a retention period, ``finished`` holds exactly the runs that have an outcome, oldest first.
    4. Waiting for a run changes neither its code nor its state.
    5. Deleting history never deletes an input: messages return to the mailbox, and jobs to their queues.
    6. The mailbox of a deleted run waits in ``mailboxes`` for the next run of that name.
    7. A message within a family is withdrawn only if its sender starts over, and so will send it again.
    """

    modules: dict[str, bytes] = {}  # module sources by hash, shared by the runs that need them
    retention: float | None = None
    finished: dict[str, float] = {}
    retention_timer: int = 0
    if TYPE_CHECKING:  # `Schedules` stores these
        mailboxes: dict[str, list[bytes]] = {}
        mailbox_senders: dict[str, list[SentMessage]] = {}  # the `Run.senders` of each
        # The jobs that a client has yet to requeue on other coordinators: the name of each one's, and its copy.
        outgoing: dict[Hashable, tuple[str, bytes]] = {}

    def __post_init__(self) -> None:
        super().__post_init__()
        self.finished = OrderedDict(self.finished)

    # --- submission ---------------------------------------------------------------------------------------------------

    def refusal(self, name: str, code: bytes, submission: Submission, *, keep: bool) -> str:
        """Return the reason to reject a workflow submission, if any: `CONFLICT`, `UNSIGNED`, `NO_MODULES` or
        `STALE`.
        """
        if submission.submitter and submission.submitter not in self.taken:
            return STALE
        run = self.runs.get(name)
        parent = self.runs.get(self.taken.get(submission.submitter, ""))
        is_live_child = run is not None and run.outcome is None and parent is not None and name in parent.children
        is_fixed = keep or is_live_child  # otherwise a caller may resume an idle run with other arguments
        if run is not None and code and submission.signature and (is_fixed or run.kept or run.ticket or not run.code):
            if run.signature and run.signature != submission.signature:
                return CONFLICT
            if not run.signature and run.code and not submission.compared:
                return UNSIGNED
        lacks_modules = submission.modules and not submission.sources and submission.modules not in self.modules
        return NO_MODULES if lacks_modules else ""

    def submit(
        self,
        name: str,
        code: bytes,
        keep: bool,
        delay: float,
        pool: str,
        submission: Submission,
        coord: Coordinator,
        retries: bool = True,
    ) -> bool:
        """Create a run or update its code, as `plan` does. Return whether the call may retry a failed run.

        A parent's repeated submission is part of a replay, and must not retry the child.
        """
        submitter = self.taken.get(submission.submitter, "")
        parent, run = self.runs.get(submitter), self.runs.get(name)
        is_first = parent is None or name not in parent.children
        is_late = parent is not None and self._is_late(parent, submission)
        retries = retries and is_first and not is_late
        revision = new_token() if parent is None else parent.executing_revision
        is_new, is_waiting = run is None, not code and not keep and (submission.signature or parent is not None)
        if code and run is not None and not self._takes_code(name, keep, retries, is_first, revision):
            code, pool, submission = run.code, self.pool_of(name), Submission()
        # A late child is created suspended, so that no worker sees it before it is cancelled.
        is_cancelled = is_new and is_late and not submission.detached
        if not is_waiting:  # omitted code must not restore the previous code
            self.plan(name, code, keep, FAR if is_cancelled else delay, coord, pool, retries, revision)
        if (run := self.runs.get(name)) is None:
            return retries
        if parent is not None:
            self._link(submitter, name, len(parent.steps) if is_new else None)
        if code and code == run.code and (submission.signature or submission.modules):
            run.signature = submission.signature
            self._add_modules(name, submission)
        if is_new:
            run.parent, run.timeout = "" if submission.detached else submitter, submission.timeout
            run.mail, run.senders = self._take_mailbox(name)
            self._start_timer(name, delay, coord)
        if is_cancelled:
            self.cancel(name, True, coord, BY_PARENT)
        elif run.held_by and (keep or submitter == run.held_by or (code and not run.kept)):
            self._release(name, coord)
        return retries

    def _is_late(self, parent: Run, submission: Submission) -> bool:
        """Return whether a parent made a submission before it learned of its cancellation."""
        if not parent.cancel or parent.resumes:
            return False
        return not (parent.cancellations() if submission.is_cleanup is None else submission.is_cleanup)

    def _takes_code(self, name: str, keep: bool, retries: bool, is_first: bool, revision: int) -> bool:
        """Return whether an existing run gets the submitted code."""
        run = self.runs[name]
        if retries and self._has_failed(name):
            return True
        if not run.kept and (keep or run.outcome is None):  # the caller executes it, or hands it to the workers
            return True
        return (keep and is_first) or ((keep or bool(run.held_by and not is_first)) and revision > run.revision)

    def replace_code(
        self, name: str, expected: bytes, code: bytes, pool: str, submission: Submission, coord: Coordinator
    ) -> bool:
        """Replace the code of a run that is not done, if its SHA-256 is ``expected``. Nothing is retried or resumed.

        A run that is executing gets the code at its next replay.
        """
        run = self.runs.get(name)
        if run is None or self.state(name) == DONE or hashlib.sha256(run.code).digest() != expected:
            return False
        run.replace_code(code, new_token())
        run.signature = submission.signature or run.signature
        self._add_modules(name, submission)
        if run.kept:
            self._move(name, pool, coord)
        return True

    def _release(self, name: str, coord: Coordinator) -> None:
        self._start_timer(name, 0.0, coord)
        super()._release(name, coord)

    def _add_modules(self, name: str, submission: Submission) -> None:
        run, digest = self.runs[name], submission.modules
        if digest and digest not in run.modules:
            run.modules = (*run.modules, digest)
        if digest and digest not in self.modules:
            needed = {each for other in self.runs.values() for each in other.modules}
            self.modules = {each: data for each, data in self.modules.items() if each in needed}
            self.modules[digest] = submission.sources

    def _start_timer(self, name: str, delay: float, coord: Coordinator) -> None:
        run = self.runs[name]
        if run.timeout and not run.timer:
            run.timer = after(min(delay + run.timeout, 9e8), coord.run_timed_out, name)

    def answer(self, ticket: str) -> list[Any] | None:
        """Return a worker's assignment, with the cancellation reason and, if it is self-contained, the run's code."""
        answer = super().answer(ticket)
        if answer is None or not ticket.endswith(NOTIFIED):
            return answer
        run = self.runs[answer[0]]
        answer += run.cancel, run.code if not run.steps and len(run.code) <= INLINE_CODE else None
        return [*answer, run.generation] if run.generation else answer

    # --- worker operations --------------------------------------------------------------------------------------------

    def acknowledgement(self, ticket: str, coord: Coordinator) -> bool | str:
        """Return the reply to a worker's update: True, or the cancellation reason if its run was canceled.

        A worker that cannot clean up loses the run instead.
        """
        reason = self.runs[self.taken[ticket]].cancel if ticket in self.taken else ""
        if reason and not ticket.endswith(NOTIFIED):
            return not self.drop(self.taken[ticket], coord)
        return reason or True

    def suspend(
        self,
        ticket: str,
        until: float | None,
        listens: bool,
        knows_cancel: bool,
        awaited: Sequence[str],
        coord: Coordinator,
        requests: Sequence[str] = (),
    ) -> bool:
        """Suspend a workflow run like `pause`, but reschedule it immediately if it was canceled meanwhile."""
        name = self.taken.get(ticket, "")
        if not self.pause(ticket, until, listens, coord):
            return False
        if not any(key in self.runs[name].steps for key in requests):  # a recorded request is being reacquired
            self._release_children(name, coord)
        self._adopt_orphans(name, coord, awaited)
        if self.runs[name].cancel and not ticket.endswith(NOTIFIED):
            self.drop(name, coord)
        elif self.runs[name].cancel and not knows_cancel:
            self._wake_now(name, coord)
        elif awaited:
            self._await_runs(name, awaited, coord)
        return True

    def finish(
        self,
        ticket: str,
        well: bool,
        data: bytes,
        error: str,
        again: tuple[Sequence[str], bool],
        children: Sequence[str] | None,
        coord: Coordinator,
    ) -> bool | str:
        """Record a workflow run's outcome like `end`, but return `CANCELLED` if the outcome is discarded.

        ``children`` is None if the workflow did not fail by itself but was stopped, for example by an edit.
        """
        name = self.taken.get(ticket)
        if name is None:
            return False
        run = self.runs[name]
        if run.children or run.again_children:
            self._release_children(name, coord)
            self._adopt_orphans(name, coord)
        run.again_children = children or ()
        if children is not None:
            run.former = b""
        if well:  # a worker reports success only if the function has not seen a cancellation
            return self.end(ticket, well, data, error, again, coord)
        markers = [key for key in again[0] if key.startswith(MISMATCH)]
        is_unreadable = bool(markers) and markers[0] != MISMATCH + again[0][0]  # an edit's marker is a bare key
        may_discard = not run.cancel or (run.resumes and is_unreadable)
        if markers and may_discard and run.again[1] and not {*run.mismatch}.isdisjoint(markers):
            dropped, run.again = {*again[0]}, ((), True)
            run.keep_steps({key: step for key, step in run.steps.items() if key not in dropped})
            run.begun = 0
            RunTickets(self, name, coord).return_dropped_jobs()
            self._offer(self._take_back(ticket, coord), coord)
            return DISCARDED if run.cancel else CANCELLED
        if not run.cancel:
            return self.end(ticket, well, data, error, again, coord)
        resumes = run.resumes
        if not is_unreadable:
            again = ([], True) if markers else ([*again[0], *run.cancellations()], again[1])
        self.end(ticket, False, b"", error, again, coord)
        if resumes and not markers:
            self._try_again(name, coord, told=True)
        return CANCELLED if ticket.endswith(NOTIFIED) else False

    def finish_with_report(
        self, ticket: str, outcome: Sequence[Any], observed: Sequence[str] | None, unread: int, coord: Coordinator
    ) -> bool | str | list[Any]:
        """Call `finish`. If the run leaves unread messages or `orphans`, return the response in a list with both.

        Only the worker knows how many messages in the history are ``unread``, because a receiver can be canceled.
        """
        if (name := self.taken.get(ticket)) is None:
            return False
        run, (well, data, error, again, children) = self.runs[name], outcome
        run.observed_failures, unread = observed, unread + len(run.mail)
        response = self.finish(ticket, well, data, error, again, children, coord)
        run.unread, orphans = unread, self.orphans(name) if run.children else []
        return [response, unread, orphans] if run.outcome and (unread or orphans) else response

    def continue_as_new(self, ticket: str, arguments: bytes, read: Sequence[str], coord: Coordinator) -> bool:
        """Replace a run's history with its next arguments. Messages that were not ``read`` stay queued."""
        if ticket not in self.taken:
            return False
        name = self._take_back(ticket, coord)
        run = self.runs[name]
        RunTickets(self, name, coord).release_all()
        gone = {*read}
        run.return_messages([message for key, message in run.fetched_messages().items() if key not in gone])
        run.consume_inputs(name)
        run.replies = {}
        run.keep_steps({ARGUMENTS: ("continue_as_new()", b"", True, arguments, now())})
        self._release_children(name, coord)
        self._adopt_orphans(name, coord)
        for each in [*run.children]:
            run.children[each] = None  # no rewind reaches the call that created it
            if all(self.runs[member].outcome for member in self._family([each], self._children)):
                self._unlink(name, each)
        run.begun, run.former, run.generation = 0, b"", known_generation(ticket)
        self.failures.pop(name, None)
        self._offer(name, coord)
        return True

    def _conclude(self, name: str, state: str, outcome: bytes, coord: Coordinator) -> None:
        run = self.runs[name]
        if state == FAILED and run.cancel:
            state, outcome = CANCELLED, b""
            self.aside.pop(name, None)
        if state == DONE:
            run.cancel = ""
        if run.timer:
            cancel(run.timer)
        resumes, run.timer, run.resumes = run.resumes, 0, False
        super()._conclude(name, state, outcome, coord)
        RunTickets(self, name, coord).release_all(f"the run {name!r} has failed" if state == FAILED else "")
        if state == CANCELLED and not resumes and not self._has_failed_cleanup(name):  # or a replay needs the jobs
            RunTickets(self, name, coord).return_removed_jobs()
        if self.retention is not None:
            self.finished.pop(name, None)
            self.finished[name] = now()
            self._schedule_expiry(coord)

    # --- cancellation and retries -------------------------------------------------------------------------------------

    def cancelled_children(self, name: str, coord: Coordinator) -> list[str]:
        """Return the children of a run whose cleanup is pending, and such descendants of its finished children.

        Omit those that wait for a lock that only the cleanup of the run or of an ancestor releases.
        """
        if name not in self.runs:
            return []
        family = self._family(
            [name], lambda each: self._children(each) if each == name or self.runs[each].outcome else ()
        )
        pending = [each for each in family[1:] if self.runs[each].is_cleaning_up]
        if not any(self.runs[each].requests for each in pending):
            return pending
        lineage = {name: None}
        while (name := self.runs[name].parent) in self.runs and name not in lineage:
            lineage[name] = None
        blocked = blocked_runs([each for each in lineage if self.runs[each].is_cleaning_up], coord)
        return [each for each in pending if each not in blocked]

    def cancel(self, name: str, cleanup: bool, coord: Coordinator, reason: str = REQUESTED) -> bool:
        """Cancel a run and its unfinished descendants. Without ``cleanup`` their functions do not run again."""
        run = self.runs.get(name)
        if run is not None and self._has_failed_cleanup(name):
            if cleanup:
                self._retry_cleanup(name, coord)
            else:
                self._clear(name)
                RunTickets(self, name, coord).return_removed_jobs()
            return True
        if run is None or self.state(name) in (DONE, CANCELLED) or (cleanup and self.shown_state(name) == CANCELLED):
            return False
        # Parents are notified before their children end.
        family = [each for each in self._family([name], self._children) if each == name or not self.runs[each].outcome]
        for member in family:
            self.runs[member].cancel = self.runs[member].cancel or (reason if member == name else BY_PARENT)
            self.runs[member].resumes = False
            self.runs[member].held_by = ""  # or its parent's end would start it
            RunTickets(self, member, coord).interrupt()
        for member in family:
            run = self.runs[member]
            # Its workflow function has started.
            can_clean_up = run.ticket.endswith(NOTIFIED) if run.ticket else run.token
            if not cleanup or run.outcome is not None or not can_clean_up:
                self.drop(member, coord)
            elif run.ticket:
                coord.tell(run.ticket, self.answer(run.ticket))
            else:
                self._wake_now(member, coord)
        for member in family:
            for ticket in [each for each in self.runs[member].askers if each.endswith(NOTIFIED)]:
                self._dismiss(ticket, CANCELLED, coord)  # its caller waits only a limited time for the cleanup
        return True

    def _retry_cleanup(self, name: str, coord: Coordinator) -> None:
        """Execute a cleanup again after it has failed. Only its last step is repeated, if that step raised."""
        run = self.runs[name]
        last = next(
            (key for key in reversed(run.steps) if key.startswith((CANCELLATION, QUERY)) or key[:1] != INTERNAL), ""
        )
        if run.cancellations() and not run.steps[last][2]:
            run.keep_steps({key: step for key, step in run.steps.items() if key != last})
        run.outcome, run.again = None, ((), True)
        self._clear(name)
        self.finished.pop(name, None)
        RunTickets(self, name, coord).return_dropped_jobs()
        self._offer(name, coord)

    def shown_state(self, name: str) -> str:
        run = self.runs[name]
        return CANCELLED if run.is_cleaning_up and not run.resumes else self.state(name)

    def retry(self, names: Sequence[Any], items: str | None, coord: Coordinator) -> int:
        pending = [name for name in names if self.is_in(name, [CANCELLED]) and self.runs[name].is_cleaning_up]
        for name in pending:
            self._try_again(name, coord, told=True)
        return len(pending) + super().retry(names, items, coord)

    def _try_again(self, name: str, coord: Coordinator, *, told: bool) -> None:
        """Retry a run, with the children that made or would make it fail, and those that were canceled with it.

        Children of a run that must reacquire a lock resume only when its replay reaches them.
        """
        family = {name: ""}  # with the parent that holds each
        behind_lock: set[str] = set()
        for member in (queue := [name]):  # grows during iteration
            run = self.runs[member]
            if run.outcome is not None and run.outcome[0] == DONE:
                causes = []
            elif told or member != name or run.again[1]:
                run.again_children = [*run.again_children, *self._unobserved_failures(member)]
                causes = [each for each in run.again_children if self._is_retried_with_parent(each, told=told)]
            else:
                continue
            if run.is_cleaning_up and run.cancellations() and reenters_lock(run.steps, {*run.cancellations()}):
                continue  # its cleanup releases the lock, and then `finish` retries the children
            needs_lock = member in behind_lock or bool(run.children and reenters_lock(run.steps, {*run.again[0]}))
            has_new_code = needs_lock or bool(family[member]) or not run.kept
            holds = {each: has_new_code or run.revision > self.runs[each].revision for each in causes}
            below = [
                each
                for each in self._children(member)
                if self.runs[each].cancel == BY_PARENT or self.state(each) == DONE
            ]
            if needs_lock and self.state(member) != DONE:
                replayed = (each for each in below if run.children[each] is not None and self.state(each) != DONE)
                holds |= {each: True for each in replayed if not self.runs[each].has_partial_cleanup}
                behind_lock.update(holds)
            for each in [*causes, *below]:
                if each not in family:
                    family[each] = member if holds.get(each) and not self.runs[each].is_cleaning_up else ""
                    queue.append(each)
        for member in reversed(family):
            if self.state(member) != DONE:
                self.runs[member].held_by = family[member]
                self._retry_one(member, coord, told=told)

    def _unobserved_failures(self, name: str) -> list[str]:
        """Return the children that have failed or timed out without the run having seen it."""
        run = self.runs[name]
        if run.observed_failures is None:
            return []
        known = {*run.observed_failures, *run.again_children}
        children = (each for each in self._created_since(name, 0) if each not in known)
        return [each for each in children if self.state(each) == FAILED or self.runs[each].cancel == TIMED_OUT]

    def _is_retried_with_parent(self, name: str, *, told: bool) -> bool:
        """Return whether a run that made its parent fail is retried too.

        Only an operator undoes a cancellation, or a timeout that was compensated in the run or below it.
        """
        if told or not self.is_in(name, [CANCELLED]):
            return self.is_in(name, [FAILED, CANCELLED])
        family = (self.runs[each] for each in self._family([name], self._children))
        return self.runs[name].cancel == TIMED_OUT and all(run.again[1] for run in family if run.cancel)

    def _retry_one(self, name: str, coord: Coordinator, *, told: bool) -> None:
        """Retry one run. A cleanup in progress finishes first, because the history cannot be replayed without it."""
        run = self.runs[name]
        if run.is_cleaning_up:
            run.resumes = bool(run.ticket or run.cancellations())
            run.cancel = run.cancel if run.resumes else ""
            return
        told, run.observed_failures = told or bool(run.cancel), None
        run.resumes = run.has_partial_cleanup
        run.cancel = run.cancel if run.resumes else ""
        self.finished.pop(name, None)
        if not run.held_by:
            self._start_timer(name, 0.0, coord)
        super()._try_again(name, coord, told=told)
        RunTickets(self, name, coord).return_dropped_jobs()

    def rewind(self, name: str, entries: int, coord: Coordinator, discards_messages: bool = False) -> bool:
        """Retry a run from a position in its history, and delete the runs that it created from there on."""
        run = self.runs.get(name)
        if run is None or not (self._has_failed(name) or self.shown_state(name) == CANCELLED):
            return False
        if self.rewind_blockers(name, entries):
            return False
        later = self._created_since(name, entries)
        for each in later:
            self._unlink(name, each)
        later = [each for each in self._family(later, self._created_by) if each != name]
        while unneeded := [each for each in later if each in self.runs and not self.needed_by(each)]:
            for each in unneeded:
                self.cancel(each, False, coord)
                self.forget(each, 0, coord)
                self.delete(each, coord, discards_messages)
        unwanted = run.received_messages(entries) if discards_messages else set()
        self._truncate(name, entries, coord, unwanted)
        deleted = {each for each in later if each not in self.runs}
        run.withdraw_messages(lambda sender, _: sender in deleted)
        self._withdraw_from_mailboxes(later, name)
        self._try_again(name, coord, told=True)
        return True

    def send(self, name: str, message: bytes, coord: Coordinator) -> bool:
        """Deliver a message. A canceled run accepts messages only if its cleanup has started."""
        is_over = self.is_in(name, [CANCELLED]) and not self.runs[name].cancellations()
        return not is_over and super().send(name, message, coord)

    def send_from(self, sender: str, key: str, name: str, message: bytes, coord: Coordinator) -> bool:
        """Like `send`, for the call with this history key. Within a family, note who would send it again."""
        if not self.send(name, message, coord):
            return False
        if not self._lineage(sender).isdisjoint(self._lineage(name)):
            self.runs[name].note_sender(message, sender, key)
        return True

    # --- listing and retention ----------------------------------------------------------------------------------------

    def is_in(self, name: str, states: Collection[str]) -> bool:
        return name in self.runs and self.shown_state(name) in states

    def page(self, prefix: str, states: Sequence[str], after: str, limit: int) -> dict[str, dict[str, Any]]:
        names = (name for name in self.runs.names(prefix, after) if not states or self.shown_state(name) in states)
        return {name: self.status(name) for name in islice(names, max(0, limit))}

    def status(self, name: str) -> dict[str, Any]:
        run = self.runs[name]
        return super().status(name) | {
            "parent": run.parent,
            "cancelled_by": run.cancel,
            "cleaning_up": run.is_cleaning_up,
            "history_bytes": run.size,
            "waits_for": self._waits(name),
        }

    def _waits(self, name: str) -> list[str]:
        """Describe what a run waits for, other than a time or a worker."""
        run = self.runs[name]
        waits = [*run.waits, *(f"run {each!r}" for each in islice(run.awaits, LISTED_AWAITED_RUNS))]
        if len(run.awaits) > LISTED_AWAITED_RUNS:
            waits.append(f"{len(run.awaits) - LISTED_AWAITED_RUNS} more runs")
        if name in self.resting and not run.cancel:
            waits += run.pending_retries()[:LISTED_RETRIES]
        waits += ["{} {!r}".format(*place.split("/", 1)) for place in dict.fromkeys(run.requests.values())]
        if run.held_by:
            waits.append(f"the retry of its parent {run.held_by!r}")
        if self._lacks_capable_worker(name):
            waits.append("a worker that has connected since the coordinator's upgrade, with the current rayraft")
        if run.receivers or (run.listens and name in self.resting):
            waits.append("a message")
        return waits

    def inspect(self, name: str) -> dict[str, Any] | None:
        """Return the `status` of a run, with the messages that it left unread if it has ended or was deleted."""
        if (mail := self.mailboxes.get(name)) is not None:
            return {"state": NOT_BEGUN, "unread_messages": len(mail), "returnable_jobs": 0, "messages": [*mail]}
        if (run := self.runs.get(name)) is None:
            return None
        has_leftovers = run.outcome is not None and run.unread_messages
        return self.status(name) | ({"messages": run.unread_mail()} if has_leftovers else {})

    def forget(self, name: str, steps: int | None, coord: Coordinator) -> bool:
        """Delete a run, or its history from the entry ``steps`` on, and give back the inputs in what is deleted."""
        run = self.runs.get(name)
        if steps is not None:
            return run is not None and self._truncate(name, steps, coord)
        if run is not None and self.is_in(name, [CANCELLED]):
            if run.is_cleaning_up and run.parent:
                return False
            self.drop(name, coord)
        if run is None or run.ticket:
            return False
        self._adopt_orphans(name, coord)
        self.drop(name, coord)
        RunTickets(self, name, coord).return_removed_jobs()
        super().forget(name, None, coord)
        self.finished.pop(name, None)
        run.return_messages([*run.fetched_messages().values()])
        run.withdraw_messages(lambda sender, _: sender not in self.runs)
        self._keep_mailbox(name, run)
        self._withdraw_from_mailboxes([*run.mailed], name)
        return True

    def _keep_mailbox(self, name: str, deleted: Run) -> None:
        if not deleted.mail:
            return
        self.mailboxes[name] = [*deleted.mail]
        if deleted.senders:
            self.mailbox_senders[name] = deleted.senders
        for _, sender, _ in deleted.senders:
            if sender in self.runs:
                self.runs[sender].mailed[name] = None

    def _take_mailbox(self, name: str) -> tuple[list[bytes], list[SentMessage]]:
        return self.mailboxes.pop(name, []), self.mailbox_senders.pop(name, [])

    def _withdraw_from_mailboxes(self, names: Sequence[str], relative: str) -> None:
        """Remove the messages of a relative that starts over from the mailboxes of these deleted runs."""
        for name in names:
            mail, senders = self._take_mailbox(name)
            deleted = Run(mail=mail, senders=senders)
            deleted.withdraw_messages(lambda sender, _: sender == relative)
            self._keep_mailbox(name, deleted)

    def _truncate(self, name: str, entries: int, coord: Coordinator, unwanted: Collection[str] = ()) -> bool:
        """Keep only a run's first history entries. The messages whose keys are ``unwanted`` are discarded."""
        run = self.runs[name]
        fetched, before = run.fetched_messages(), run.steps
        if not super().forget(name, entries, coord):
            return False
        if unwanted:  # a message can precede the cut, and a cancelled call before the cut can refer to it
            unwanted = {*unwanted} - run.received_messages()
            run.replace_steps({key: step for key, step in run.steps.items() if key not in unwanted})
        run.return_messages([each for key, each in fetched.items() if key not in run.steps and key not in unwanted])
        run.withdraw_messages(lambda sender, key: sender == name and key in before and key not in run.steps)
        tickets = RunTickets(self, name, coord)
        tickets.release_all()
        tickets.return_dropped_jobs(acknowledged=True)
        if run.listens and run.mail:
            self._wake_now(name, coord)
        return True

    def delete(self, name: str, coord: Coordinator, discards_messages: bool) -> bool:
        """Delete a run, and with ``discards_messages`` its mailbox. Return whether anything was deleted."""
        is_deleted = self.forget(name, None, coord)
        had_mailbox = discards_messages and bool(self._take_mailbox(name)[0])
        return is_deleted or had_mailbox

    def retain(self, seconds: float | None, coord: Coordinator) -> None:
        ended = [(run.since, name) for name, run in self.runs.items() if run.outcome is not None]
        self.retention = seconds
        self.finished = OrderedDict(
            () if seconds is None else ((name, self.finished.get(name, at)) for at, name in sorted(ended))
        )
        cancel(self.retention_timer)
        self.retention_timer = 0
        self._schedule_expiry(coord)

    def _schedule_expiry(self, coord: Coordinator) -> None:
        if self.retention is not None and self.finished and not self.retention_timer:
            due = next(iter(self.finished.values())) + self.retention
            self.retention_timer = after(max(0.0, due - now()) + 0.001, coord.runs_expired)

    def expire(self, coord: Coordinator) -> None:
        """Delete the runs whose retention period is over."""
        self.retention_timer = 0
        for name, at in [*islice(self.finished.items(), EXPIRE_AT_ONCE)]:
            if self.retention is None or at + self.retention > now():
                break
            if self._outlives_retention(name):
                del self.finished[name]
                self.finished[name] = now()
            else:
                if unread := self.runs[name].unread_messages:
                    log.warning("retention deleted the run %r with %d unread message(s)", name, unread)
                self.delete(name, coord, discards_messages=True)
        self._schedule_expiry(coord)

    def _outlives_retention(self, name: str) -> bool:
        return bool(self.needed_by(name))

    @property
    def is_idle(self) -> bool:
        return super().is_idle and self.retention is None and not (self.mailboxes or self.outgoing)

    def summary(self) -> dict[str, Any]:
        summary = super().summary() | ({} if self.retention is None else {"retention": self.retention})
        return summary | ({"outgoing_jobs": len(self.outgoing)} if self.outgoing else {})

    def check(self) -> None:
        super().check()
        for name, run in self.runs.items():
            assert not run.cancel or self.state(name) not in (DONE, FAILED), "2: it does not fail"
            assert not run.resumes or run.is_cleaning_up, "2: only a cleanup delays a retry"
            assert {*run.modules} <= self.modules.keys(), "1: its modules are stored"
            assert run.jobs.keys() <= run.steps.keys(), "5: a job leaves the run with its entry"
        assert self.mailboxes.keys().isdisjoint(self.runs), "6: a new run takes over its mailbox"
        assert self.mailbox_senders.keys() <= self.mailboxes.keys(), "6: and the senders of its messages"
        ended = {name for name, run in self.runs.items() if run.outcome is not None}
        assert self.finished.keys() == (set() if self.retention is None else ended), "3: finished runs expire"
