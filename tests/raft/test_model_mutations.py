"""Bugs planted in the log and in the progress tracker. The comparison with a plain model must find each.

The bugs of `test_mutations` are for the tests of whole groups. These prove that the random walks can fail.
"""

from collections.abc import Callable, Sequence
from functools import partial

import pytest
from hypothesis.stateful import RuleBasedStateMachine

from rayraft.raft.log import RaftLog
from rayraft.raft.progress import FollowerProgress, Inflights, ProgressState
from rayraft.raft.types import Entry, SnapshotMeta
from tests.raft.test_log import LogAgainstList
from tests.raft.test_progress import FollowerProgressModel, WindowAgainstList
from tests.stateful import run_machine

pytestmark = [pytest.mark.long, pytest.mark.release]

Plant = Callable[[pytest.MonkeyPatch], None]


run = partial(run_machine, examples=1000, steps=40)


# --- the log ----------------------------------------------------------------------------------------------------------


def a_repeated_append_erases_what_follows(patch: pytest.MonkeyPatch) -> None:
    """Entries that the log already has cut off the newer ones after them."""

    def mutant(self: RaftLog, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        if not self.matches(prev_index, prev_term):
            return None
        fresh = [entry for entry in entries if entry.index > self.commit]
        if fresh:
            self._replace_entries_from(fresh)
        return prev_index + len(entries)

    patch.setattr(RaftLog, "accept_from_leader", mutant)


def replaced_entries_stay_stable(patch: pytest.MonkeyPatch) -> None:
    """The mark up to which the log is durable does not go back when entries are replaced."""
    replace = RaftLog._replace_entries_from

    def mutant(self: RaftLog, entries: Sequence[Entry]) -> None:
        before = self.durable_index
        replace(self, entries)
        self.durable_index = min(before, self.write_issued_index)
        self.durable_index = max(self.durable_index, min(before, self.last_index()))

    patch.setattr(RaftLog, "_replace_entries_from", mutant)


def memory_is_given_back_too_early(patch: pytest.MonkeyPatch) -> None:
    """Applied entries are dropped from memory even if they are not durable."""
    trim = RaftLog._evict_cached_entries

    def mutant(self: RaftLog) -> None:
        stable, self.durable_index = self.durable_index, self.applied
        trim(self)
        self.durable_index = stable

    patch.setattr(RaftLog, "_evict_cached_entries", mutant)


def a_snapshot_keeps_the_old_term(patch: pytest.MonkeyPatch) -> None:
    """After a snapshot, the log still ends with the term that it had before."""
    restore = RaftLog.restore

    def mutant(self: RaftLog, snapshot: SnapshotMeta) -> None:
        term = self.last_term()
        restore(self, snapshot)
        self._term_before_tail = term

    patch.setattr(RaftLog, "restore", mutant)


def the_first_of_a_term_is_taken_for_the_last(patch: pytest.MonkeyPatch) -> None:
    """The leader's search for a conflicting term goes one entry too far back."""
    last_index_of_term = RaftLog.last_index_of_term

    def mutant(self: RaftLog, term: int, upto: int) -> int | None:
        found = last_index_of_term(self, term, upto)
        return found - 1 if found is not None and self.matches(found - 1, term) else found

    patch.setattr(RaftLog, "last_index_of_term", mutant)


# --- window and follower ----------------------------------------------------------------------------------------------


def bytes_are_not_freed(patch: pytest.MonkeyPatch) -> None:
    """An answer frees the messages in the window, but not their bytes."""

    def mutant(self: Inflights, index: int) -> None:
        while self._messages and self._messages[0][0] <= index:
            self._messages.popleft()

    patch.setattr(Inflights, "release_acknowledged", mutant)


def one_answer_frees_one_message(patch: pytest.MonkeyPatch) -> None:
    """A lost answer leaves its message in the window for good."""

    def mutant(self: Inflights, index: int) -> None:
        if self._messages and self._messages[0][0] == index:
            self._bytes -= self._messages.popleft()[1]

    patch.setattr(Inflights, "release_acknowledged", mutant)


def match_regresses(patch: pytest.MonkeyPatch) -> None:
    """A late answer sets the match index back."""

    def mutant(self: FollowerProgress, index: int) -> bool:
        news, self.match = index > self.match, index
        self.next = max(self.next, index + 1)
        return news

    patch.setattr(FollowerProgress, "acknowledge", mutant)


def sent_is_taken_for_received(patch: pytest.MonkeyPatch) -> None:
    """The leader counts entries that are only on their way."""
    sent = FollowerProgress.record_sent

    def mutant(self: FollowerProgress, last_index: int, count: int, size: int) -> None:
        sent(self, last_index, count, size)
        if self.state is ProgressState.REPLICATE:
            self.match = max(self.match, last_index)

    patch.setattr(FollowerProgress, "record_sent", mutant)


def a_lost_probe_is_waited_for(patch: pytest.MonkeyPatch) -> None:
    """The answer to a heartbeat does not allow a new probe."""
    patch.setattr(FollowerProgress, "on_heartbeat_response", lambda self, now, timeout: None)


FINDS: list[tuple[Plant, type[RuleBasedStateMachine]]] = [
    (a_repeated_append_erases_what_follows, LogAgainstList),
    (replaced_entries_stay_stable, LogAgainstList),
    (memory_is_given_back_too_early, LogAgainstList),
    (a_snapshot_keeps_the_old_term, LogAgainstList),
    (the_first_of_a_term_is_taken_for_the_last, LogAgainstList),
    (bytes_are_not_freed, WindowAgainstList),
    (one_answer_frees_one_message, WindowAgainstList),
    (match_regresses, FollowerProgressModel),
    (sent_is_taken_for_received, FollowerProgressModel),
    (a_lost_probe_is_waited_for, FollowerProgressModel),
]


@pytest.mark.parametrize(
    ("plant", "machine"), FINDS, ids=[f"{plant.__name__}-{machine.__name__}" for plant, machine in FINDS]
)
def test_model_based_tests_catch_each_planted_bug(
    plant: Plant, machine: type[RuleBasedStateMachine], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises((AssertionError, pytest.fail.Exception, KeyError, ValueError)):
        run(machine)
