"""Checks a replay of the log against the first execution, which may have had other packages or files.

Packages and outcomes are compared here, results in `Takeover`, and digests in `DivergenceCheck`. Whether a difference
is refused or tolerated is decided only here.

The leader logs its package versions once per term, and with each entry the outcomes of those that it has applied since
the previous one. The last entries have no successor yet, so each node also keeps its own latest outcomes on its disk.
"""

import logging
import textwrap
import traceback
from collections.abc import Iterator
from typing import get_args

from rayraft.machine.ambient.time_zone import local_zone
from rayraft.machine.outcomes import (
    NO_ERRORS,
    TIMER_POSITION,
    ExecutionRecord,
    FalseGuard,
    OutcomeRecorder,
    first_error_position,
)
from rayraft.machine.wire.requests import (
    ARCHIVE_SESSION,
    CommandBatch,
    decode_batch,
    request_commands,
    request_header,
    request_packet,
)
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.config import ReplayCheckLevel
from rayraft.replica.faults.call_by_call import format_call
from rayraft.replica.shared import Shared

log = logging.getLogger("rayraft")
REPORT_DELAY_SECONDS = 0.5  # without further commands, after which the last outcomes get an entry of their own
MAX_UNCONFIRMED_OUTCOMES = 10_000  # the log of an older version confirms none
MAX_ERROR_CHARS = 300
_LEVELS = get_args(ReplayCheckLevel)  # from the strictest on


class ReplayCheck:
    """Decides after each entry whether the state is still the one that was acknowledged.

    An entry is *live* if its leader had not committed it yet when this process first heard from a leader. All earlier
    entries are *replayed*, whether they come from the disk, an archive or the leader.

    1. A replayed command runs only with the packages of its leader, or with those that this node had when it stored the
       entry. Equal outcomes would not prove an equal state.
    2. A replayed entry has its recorded outcome, and so has a live one if the leader has other packages. Other live
       differences are left to the `DivergenceCheck`, in which the majority may overrule the leader.
    3. ``_unconfirmed`` has the entries with errors after ``_confirmed``, up to ``_executed``.
    4. No snapshot is taken before the log that this process started with has been checked.
    5. A snapshot at ``snapshot_goal`` leaves only commands of one set of versions to replay, and none whose difference
       was tolerated. `PlannedSnapshots` takes it, and `Archiving` has it uploaded.
    """

    def __init__(self, shared: Shared) -> None:
        self._level = shared.config.replay_check
        self._raft = shared.raft
        self._marker = shared.crash_marker
        self._inputs = shared.machine.inputs
        self._observer = shared.machine.observer
        self._instance = shared.machine.instance
        self._sessions = shared.machine.sessions
        self.stored_index = shared.raft.log.last_index()  # earlier processes have logged everything up to here
        self._first_contact: tuple[int, int] | None = None  # the term and commit index of the first leader
        self._live_from = UNBOUNDED_INDEX
        self._executed = self._confirmed = self.last_command_index = 0
        self._unconfirmed: dict[int, tuple[int, str]] = {}  # the outcome, and the first error
        self._reported = (0, 0)  # the term and the last index of the latest record that this node proposed
        self._reported_inputs: object = None  # the `ReplayInputs.current` that it has logged in that term
        self._has_warned = False
        self.report_due_at = FOREVER
        self.snapshot_goal = 0
        self._restored = (0, 0)  # the index of the snapshot that was loaded last, and the term of its versions
        self._leader_versions: dict[str, str] | None = None  # the latest in the applied log
        self._command_versions: dict[str, str] | None = None  # those of the last command since that snapshot
        record = self._marker.record
        if self._raft.log.term(record.outcomes_last) != record.outcomes_term:  # they describe another log
            self._marker.forget_outcomes()

    def on_leader_contact(self, term: int, commit: int) -> None:
        self._first_contact = self._first_contact or (term, commit)

    def has_run_before(self, entry: Entry) -> bool:
        """Return whether ``entry``, which is about to be applied, is replayed, or is applied again for a rebuild."""
        if self._inputs.recorder is None:
            return False
        contact = self._first_contact
        if contact is None or entry.term < contact[0]:
            return True
        return entry.index <= max(contact[1], self._executed, self._raft.log.applied)

    def on_restored(self, index: int) -> None:
        """Continue from the snapshot at ``index`` that the machine has loaded."""
        self._command_versions = None
        term, self._leader_versions = self._inputs.leader_versions or (0, None)
        self._restored = index, term
        if self._has_other_versions_than_log():
            self.report_due_at = self._raft.now

    def archive_goal(self, base_term: int) -> int:
        """Return the ``snapshot_goal`` for an archive whose snapshot is from ``base_term``.

        A loaded snapshot does not tell whether the versions changed before it, so any change of leader counts.
        """
        index, term = self._restored
        return max(self.snapshot_goal, index if base_term < term else 0)

    def on_state_replaced(self) -> None:
        """Forget the stored outcomes, because they may come from an incorrect state."""
        self._marker.forget_outcomes()

    @property
    def may_snapshot(self) -> bool:
        raft_log = self._raft.log
        return self._inputs.recorder is None or raft_log.applied >= min(self.stored_index, raft_log.commit)

    def check(self) -> None:
        assert all(self._confirmed < index <= self._executed for index in self._unconfirmed), "3: an outcome is stale"

    # --- recording ----------------------------------------------------------------------------------------------------

    def take_record(self) -> ExecutionRecord | None:
        """Return the outcomes that the log lacks, for a batch that this leader is about to propose."""
        if self._inputs.recorder is None:  # a built-in class
            return None
        term, reported = self._reported
        versions = None
        time_zone = ""
        environment = self._inputs.current
        if term != self._raft.term and environment is not None:  # a term's first record lists the packages
            self.on_leader_contact(self._raft.term, self._raft.log.commit)
            reported = 0
            self._reported_inputs = None
            time_zone = self._instance.services.time_zone or local_zone()
        if environment is not self._reported_inputs and environment is not None:  # so does the first after an upgrade
            self._reported_inputs = environment
            versions = dict(environment.versions)
        after = max(reported, self._confirmed)
        self._reported = (self._raft.term, self._executed)
        outcomes = {index: outcome for index, (outcome, _) in self._unconfirmed.items() if index > after}
        agreed = self._observer.results.to_log
        return ExecutionRecord(after, self._executed, outcomes, versions, agreed if agreed.entry else None, time_zone)

    def take_due_report(self) -> bool:
        """Return whether the leader must propose an entry only for its record.

        It logs new versions at once, so that the snapshot for them can precede its first command.
        """
        self.report_due_at = FOREVER
        has_new_versions = self._reported[0] != self._raft.term and self._has_other_versions_than_log()
        return has_new_versions or self.last_command_index > self._confirmed

    def _has_other_versions_than_log(self) -> bool:
        environment = self._inputs.current
        return environment is not None and self._leader_versions not in (None, environment.versions)

    def _on_leader_versions(self, versions: dict[str, str]) -> None:
        """Count every package, because the class may turn out to use one that it has not used so far."""
        if self._leader_versions not in (None, versions):
            self.snapshot_goal = max(self.snapshot_goal, self.last_command_index, self._restored[0])
        self._leader_versions = versions
        if self._has_other_versions_than_log():
            self.report_due_at = min(self.report_due_at, self._raft.now + REPORT_DELAY_SECONDS)

    # --- checking -----------------------------------------------------------------------------------------------------

    def refusal(self, entry: Entry, recorder: OutcomeRecorder) -> str | None:
        """Return why the state after ``entry`` must not be used, or None if it may be. Reset ``recorder``."""
        index, record, commands, outcome = entry.index, recorder.record, recorder.commands, recorder.outcome()
        if index != self._executed + 1 or len(self._unconfirmed) > MAX_UNCONFIRMED_OUTCOMES:
            self._confirmed, self._unconfirmed = index - 1, {}
        self._executed = index
        if index < self._live_from:
            self._note_if_live(entry)
        if outcome != NO_ERRORS:
            error = recorder.errors[0][1]
            text = traceback.format_exception_only(error)[0] if index < self._live_from else type(error).__name__
            self._unconfirmed[index] = outcome, textwrap.shorten(text, MAX_ERROR_CHARS)
            recorder.errors.clear()
        recorder.record, recorder.commands = None, 0
        if record is not None and record.versions is not None:
            self._on_leader_versions(record.versions)
        if commands:
            self.last_command_index, self.report_due_at = index, self._raft.now + REPORT_DELAY_SECONDS
        refusal = None if record is None else self._compare_with_log(record, entry.term)
        if index < self._live_from:
            refusal = refusal or self._compare_with_disk(entry, outcome)
            if commands and record is not None:
                refusal = refusal or self._compare_packages(entry)
                self._command_versions = self._leader_versions
        if not refusal:
            self._marker.record_outcome(index, entry.term, outcome)
        return refusal

    def _note_if_live(self, entry: Entry) -> None:
        """End the replay if ``entry`` is the first live one, and record the packages that run it."""
        contact, stored, environment = self._first_contact, self._marker.record, self._inputs.current
        if contact is not None and entry.term >= contact[0] and entry.index > contact[1]:
            self._live_from = entry.index
            if environment is not None and stored.environment != environment.id:
                stored.environment_since, stored.environment = entry.index, environment.id

    def _compare_with_log(self, record: ExecutionRecord, term: int) -> str | None:
        """Confirm this node's outcomes against the leader's ``record``. Return a refusal if invariant 2 is violated."""
        after = max(record.after, self._confirmed)  # earlier entries are not in the record, or were already compared
        self._confirmed = max(record.last, self._confirmed)
        if not (record.outcomes or self._unconfirmed):
            return None
        refusal = None
        for index in sorted({*record.outcomes, *self._unconfirmed}):
            recorded = record.outcomes.get(index, NO_ERRORS)
            own, _ = self._unconfirmed.get(index, (NO_ERRORS, ""))
            if after < index <= record.last and own != recorded:
                if self._marker.outcome_at(index) == own:
                    self._marker.forget_outcomes()  # they would refuse a correct replay
                if index < self._live_from or self._inputs.changed_packages(term):
                    refusal = refusal or self._refuse_outcome(index, term, recorded)
        self._unconfirmed = {index: own for index, own in self._unconfirmed.items() if index > self._confirmed}
        return refusal

    def _compare_with_disk(self, entry: Entry, outcome: int) -> str | None:
        """Return a refusal if this node stored another outcome for ``entry`` before it restarted."""
        stored = self._marker.outcome_at(entry.index)
        return None if stored is None or stored == outcome else self._refuse_outcome(entry.index, entry.term, stored)

    def _compare_packages(self, entry: Entry) -> str | None:
        """Return a refusal if ``entry`` first ran with other packages (invariant 1) and the check is strict."""
        stored, environment = self._marker.record, self._inputs.current
        is_unchanged = environment is None or stored.environment == environment.id
        if is_unchanged and stored.environment_since <= entry.index <= self.stored_index:
            return None
        if not (changed := self._inputs.changed_packages(entry.term)):
            return None
        if self._has_warned and self._level != "strict":  # a later message would be dropped, so none is built
            self.snapshot_goal = entry.index
            return None
        problem = f"{self._command_at(entry.index, 0)} first ran with other packages: {changed}"
        remedy = (
            "Start or restore the group with the old versions, shut it down so that it takes a snapshot, and then "
            "upgrade. If the new versions compute the same results"
        )
        if self._has_mixed_versions(entry):
            remedy = (
                "Other commands in the log ran with other versions than this one, and no snapshot separates them yet, "
                "so no version can replay them all. If the versions compute the same results"
            )
        return self._judge(f"the log cannot be replayed safely, because {problem}", remedy, "outcomes")

    def _has_mixed_versions(self, entry: Entry) -> bool:
        """Return whether the versions that first ran ``entry`` would be refused at another command of the replay."""
        needed, used = self._leader_versions or {}, self._inputs.used_packages()
        others = [self._command_versions or needed, *self._versions_of_later_terms(entry)]
        return any(other.get(package) != needed.get(package) for other in others for package in used)

    def _versions_of_later_terms(self, entry: Entry) -> Iterator[dict[str, str]]:
        """Yield the versions of each leader after that of ``entry`` that has logged a command."""
        raft_log, index = self._raft.log, entry.index + 1
        finished_term, versions = entry.term, dict[int, dict[str, str]]()
        if raft_log.term(raft_log.last) == entry.term:
            return
        while entries := raft_log.entries(index, self._raft.config.max_apply_bytes):
            index += len(entries)
            for later in entries:
                if later.term > finished_term and later.kind is EntryKind.COMMAND and later.data:
                    batch = decode_batch(later.data)
                    if batch.execution is not None and batch.execution.versions is not None:
                        versions[later.term] = batch.execution.versions
                    if later.term in versions and _has_commands(batch):
                        finished_term = later.term
                        yield versions[later.term]

    def _refuse_outcome(self, index: int, term: int, recorded: int) -> str | None:
        """Explain how an entry's outcome differs from the ``recorded`` one. Return None if that is tolerated."""
        if self._raft.log.repairs.last_repair_up_to(index) > index:  # an operator has changed the history on purpose
            return None
        observer = self._observer
        _, (accepted_index, *_) = self._marker.accepted_results()
        is_unheard = index > max(accepted_index, observer.results.logged.entry)
        if is_unheard and observer.has_unrepeatable_calls:  # the crash came before the snapshot that replies waited for
            return None
        own, error = self._unconfirmed.get(index, (NO_ERRORS, ""))
        now, then = (first_error_position(each) if each != NO_ERRORS else UNBOUNDED_INDEX for each in (own, recorded))
        command = self._command_at(index, min(now, then))
        if now < then and error.endswith(FalseGuard.__name__):
            problem = f"{command} succeeded when it first ran, but its guard (when=) is now false"
        elif now < then:
            problem = f"{command} succeeded when it first ran, but now raises {error}"
        elif then < now:
            problem = f"{command} raised an exception when it first ran, but now succeeds"
            if self._instance.guards:
                problem += ", or its guard (when=) was false and is now true"
        else:
            problem = f"{command} and the commands after it in that entry now raise other exceptions"
        changed = self._inputs.changed_packages(term) or "none"
        return self._judge_difference(f"{problem}. Changed packages: {changed}", "off")

    # --- the verdict --------------------------------------------------------------------------------------------------

    def on_same_state(self, after: int, logged_checksum: int) -> None:
        """Forgive other results since entry ``after``, because the replay has just reached the state that was logged.

        Nobody may hear both versions of a result. So the cached replies are dropped, and nothing is forgiven if an
        idempotency key, which promises its result for much longer, has stored one.
        """
        chain = self._observer.results
        term, (accepted_index, *_) = self._marker.accepted_results()
        has_held_replies = bool(term) and accepted_index < chain.latest.entry  # their callers still wait for them
        has_keyed_results = self._instance.services.idempotency_keys.has_new_keys
        if chain.latest.exact == logged_checksum or has_held_replies or has_keyed_results:
            return
        chain.replace_latest(logged_checksum)
        self._sessions.drop_replies()
        commands = self._commands_between(after, chain.latest.entry)
        self._tolerate(f"{commands} returns other results in the replay, because a digest shows the same state")

    def results_refusal(self, after: int, last: int) -> str | None:
        """Judge results that first differ between these entries, and that no running node has. See `_judge`."""
        chain = self._observer.results
        if self._raft.log.repairs.last_repair_up_to(last) > chain.history[0].entry:  # an operator changed the history
            return None
        problem = f"{self._commands_between(after, last)} returns other results than callers were given"
        if chain.last_image_index > after:
            self._tolerate(f"{problem}, or equal ones that are pickled differently")
            return None
        cause = (
            "If a method changes nothing and only its result varies, as the order of rows or a parallel sum can, the "
            "replayed state is correct, and accepting it risks only another result for a repeated call. Then upgrade "
            "the class with @rayraft.query on that method. No digest rules out that the state differs too"
        )
        problem += f", and no running node has the state that gave them. {cause}"
        return self._judge_difference(problem, "outcomes")

    def digest_refusal(self, after: int, last: int, *, is_only_in_images: bool) -> str | None:
        """Judge a state that first differs from the logged digests between these entries. See `_judge`."""
        problem = f"{self._commands_between(after, last)} leaves another state at entry {last} than when it first ran"
        if is_only_in_images:
            self._tolerate(f"{problem}, or an equal one that is pickled differently")
            return None
        return self._judge_difference(problem, "outcomes")

    def _judge_difference(self, problem: str, accepted_from: ReplayCheckLevel) -> str | None:
        remedy = (
            "Start any nodes that are down, or put back the packages, files and variables that the command used and "
            "start the group again. To accept the different state, which can lose or repeat acknowledged changes"
        )
        return self._judge(f"the replay of the log differs: {problem}", remedy, accepted_from)

    def _judge(self, problem: str, remedy: str, accepted_from: ReplayCheckLevel) -> str | None:
        """Return the refusal, or None if the level accepts ``problem``. ``remedy`` leads up to the advice on that."""
        if _LEVELS.index(self._level) >= _LEVELS.index(accepted_from):
            self._tolerate(f"{problem} (replay_check={self._level!r})")
            return None
        return (
            f"{problem}. The data is intact. {remedy}, start or restore the group once with "
            f"Settings(replay_check={accepted_from!r}). On the command line, pass `--replay-check {accepted_from}` to "
            "`rayraft restore`, or to `rayraft retry` while the nodes are running"
        )

    def _tolerate(self, problem: str) -> None:
        """Go on, and ask for a snapshot, so that no later replay meets the same difference."""
        self.snapshot_goal = max(self._executed, self._raft.log.applied)
        if not self._has_warned:
            self._has_warned = True
            log.warning("node %d continues although %s", self._raft.id, problem)

    def _commands_between(self, after: int, last: int) -> str:
        commands = self._observer.results.commands_between(after, last)
        return " or ".join(f"{self._instance.cls.__name__}.{name}" for name in commands) or "a command"

    def _command_at(self, index: int, position: int) -> str:
        command = "a timer's call" if position == TIMER_POSITION else "a command"
        if index >= self._raft.log.first_index():
            requests = decode_batch(self._raft.log.entries(index, 0, index + 1)[0].data).whole_requests
            calls = [call for request in requests if request_packet(request) for call in request_commands(request)]
            command = format_call(calls[position]) if position < len(calls) else command
        return f"{'an internal command' if command.startswith('__rayraft_') else command} (entry {index})"


def _has_commands(batch: CommandBatch) -> bool:
    return not isinstance(batch.requests, list) or any(
        request_packet(request) and request_header(request).session != ARCHIVE_SESSION for request in batch.requests
    )
