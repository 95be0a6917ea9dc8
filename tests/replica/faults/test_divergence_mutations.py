"""Bugs planted in the comparison of states. One of its tests must catch each."""

from collections.abc import Callable
from typing import Any

import pytest

from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import Entry, SnapshotMeta
from rayraft.replica.faults.divergence import Verdict, make_verdict
from rayraft.replica.faults.divergence_check import DigestComparison, DivergenceCheck
from rayraft.replica.faults.halting import HaltedNodeRecovery
from rayraft.replica.faults.health import HaltReason
from rayraft.replica.memory.state_reader import InlineReader
from rayraft.replica.queries.read_path import ReadHandler
from rayraft.replica.replica import Replica
from rayraft.replica.snapshots.compaction import Compaction
from tests.replica.faults import test_digest_stagger as turns
from tests.replica.faults import test_divergence as divergence_tests

pytestmark = [pytest.mark.long, pytest.mark.release]

Plant = Callable[[pytest.MonkeyPatch], None]


def nothing_is_compared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DivergenceCheck, "_evaluate_verdict", lambda self, index, verdict: None)


def any_two_that_agree_are_no_majority(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Verdict, "majority_digest", lambda self: None)


def as_if_not_halted(patch: pytest.MonkeyPatch, method: str) -> None:
    real = getattr(ReadHandler, method)

    def mutant(self: ReadHandler, *args: Any) -> Any:
        halted, self._health.halted = self._health.halted, None
        try:
            return real(self, *args)
        finally:
            self._health.halted = halted

    patch.setattr(ReadHandler, method, mutant)


def it_goes_on_answering(patch: pytest.MonkeyPatch) -> None:
    """A node that knows that its state is wrong still answers reads from it."""
    as_if_not_halted(patch, "start_new_reads")


def it_goes_on_answering_what_takes_no_turn(patch: pytest.MonkeyPatch) -> None:
    as_if_not_halted(patch, "can_serve_now")


def it_goes_on_leading(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HaltedNodeRecovery, "_transfer_to_healthy_node", lambda self, halt: None)


def it_is_never_rebuilt(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HaltedNodeRecovery, "_request_snapshot", lambda self, halt: None)


def it_is_rebuilt_without_the_log_behind_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    catch_up = HaltedNodeRecovery._catch_up
    patch.setattr(HaltedNodeRecovery, "_catch_up", lambda self, halt: catch_up(self, halt) or True)


def it_applies_to_its_wrong_state_what_the_snapshot_has(patch: pytest.MonkeyPatch) -> None:
    """The snapshot is recorded, but never loaded."""
    adopt = Compaction.restore_from_peer_snapshot

    def mutant(self: Compaction, snapshot: SnapshotMeta) -> None:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(ReplicatedMachine, "restore", lambda self, stream: None)
            adopt(self, snapshot)

    patch.setattr(Compaction, "restore_from_peer_snapshot", mutant)


def a_snapshot_is_recorded_unchecked(patch: pytest.MonkeyPatch) -> None:
    record_if_checked = Compaction._record_snapshot_if_verified

    def mutant(self: Compaction) -> None:
        record_if_checked(self)
        self._record_snapshot_and_compact()

    patch.setattr(Compaction, "_record_snapshot_if_verified", mutant)


def any_snapshot_will_do_for_a_rebuilding(patch: pytest.MonkeyPatch) -> None:
    """A node also rebuilds itself from a snapshot older than the verdict.

    Applying its own entries after it may go wrong again.
    """
    halt = Replica.halt

    def mutant(self: Replica, reason: HaltReason, index: int) -> None:
        halt(self, reason, 0)
        assert self.halted is not None
        self.halted.rebuild_snapshot = self.recorded_snapshot

    patch.setattr(Replica, "halt", mutant)


def the_digest_is_of_a_later_state(patch: pytest.MonkeyPatch) -> None:
    """The digest is computed only when it is asked for."""
    start, poll = InlineReader.start, InlineReader.poll

    def later(self: InlineReader) -> Any:
        digest: Any = poll(self)
        return digest and digest()

    patch.setattr(InlineReader, "start", lambda self, digest, pause: start(self, lambda: digest, pause))
    patch.setattr(InlineReader, "poll", later)


def digests_are_told_once(patch: pytest.MonkeyPatch) -> None:
    report = DivergenceCheck._due_digest_report

    def mutant(self: DivergenceCheck) -> Any:
        return None if self._comparison.last_report_sent is not None else report(self)

    patch.setattr(DivergenceCheck, "_due_digest_report", mutant)


def the_log_is_never_cut_without_a_verdict(patch: pytest.MonkeyPatch) -> None:
    record = Compaction._record_snapshot_and_compact

    def mutant(self: Compaction) -> None:
        if self.unverified_snapshot_index <= self._divergence_check.verified_index:
            record(self)

    patch.setattr(Compaction, "_record_snapshot_and_compact", mutant)


def an_old_judgement_outlives_the_state(patch: pytest.MonkeyPatch) -> None:
    """Digests of a state that was replaced are kept, and the new state is judged by them."""

    def forget(self: DivergenceCheck, index: int) -> None:
        self.verified_index = max(self.verified_index, index)
        self._comparison = DigestComparison(index, self._raft.now, digests={self._raft.id: b"y"})
        reports = dict.fromkeys((1, 2, 3), (self._digests.comparison_tag, b"x"))
        self._comparison.early_verdict = (index, make_verdict(index, (1, 2, 3), reports))

    patch.setattr(DivergenceCheck, "reset", forget)
    poll = DivergenceCheck._poll_digester

    def mutant(self: DivergenceCheck) -> None:
        if self._comparison.early_verdict is not None:
            waiting, self._comparison.early_verdict = self._comparison.early_verdict, None
            return self._evaluate_verdict(*waiting)
        return poll(self)

    patch.setattr(DivergenceCheck, "_poll_digester", mutant)


def all_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DivergenceCheck, "_digest_start_position", lambda self: 0)


def all_followers_at_once(patch: pytest.MonkeyPatch) -> None:
    place = DivergenceCheck._digest_start_position
    patch.setattr(DivergenceCheck, "_digest_start_position", lambda self: min(place(self), 1))


def the_state_changes_meanwhile(patch: pytest.MonkeyPatch) -> None:
    def wait(self: DivergenceCheck, seconds: float) -> None:
        self._comparison.digest_start_at = self._raft.now + seconds

    patch.setattr(DivergenceCheck, "_delay_digest", wait)


def what_is_behind_a_mark_comes_with_it(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Entry, "is_digest_point", False)


def a_leader_waits_too(patch: pytest.MonkeyPatch) -> None:
    begin_if_its_turn = DivergenceCheck._start_digest_if_due

    def mutant(self: DivergenceCheck) -> None:
        if self._comparison.digest_start_at is None or self._raft.now >= self._comparison.digest_start_at:
            begin_if_its_turn(self)

    patch.setattr(DivergenceCheck, "_start_digest_if_due", mutant)


def a_turn_outlives_the_state(patch: pytest.MonkeyPatch) -> None:
    forget = DivergenceCheck.reset

    def mutant(self: DivergenceCheck, index: int) -> None:
        turn, limit = self._comparison.digest_start_at, self._raft.apply_limit
        forget(self, index)
        self._comparison.digest_start_at, self._raft.apply_limit = turn, limit

    patch.setattr(DivergenceCheck, "reset", mutant)


def old_marks_are_waited_at(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("rayraft.replica.faults.divergence_check.FAR_BEHIND_ENTRIES", 1 << 60)


CAUGHT_BY: list[tuple[Plant, Callable[[], Any]]] = [
    (nothing_is_compared, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (any_two_that_agree_are_no_majority, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (it_goes_on_answering, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (it_goes_on_answering_what_takes_no_turn, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (it_goes_on_leading, divergence_tests.check_a_leader_is_found),
    (it_is_never_rebuilt, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (it_is_rebuilt_without_the_log_behind_the_snapshot, divergence_tests.check_it_is_caught_up_in_steps),
    (it_applies_to_its_wrong_state_what_the_snapshot_has, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (a_snapshot_is_recorded_unchecked, divergence_tests.check_a_wrong_snapshot_does_not_spread),
    (
        any_snapshot_will_do_for_a_rebuilding,
        divergence_tests.test_node_that_diverges_again_on_replay_is_detected_and_rebuilt,
    ),
    (digests_are_told_once, divergence_tests.test_lost_digest_reports_are_resent),
    (
        the_log_is_never_cut_without_a_verdict,
        divergence_tests.test_snapshot_with_an_unverified_digest_delays_log_compaction_only_until_the_next_one,
    ),
    (an_old_judgement_outlives_the_state, divergence_tests.check_a_follower_is_found_and_rebuilt),
    (all_at_once, turns.check_turns),
    (all_followers_at_once, turns.check_turns),
    (the_state_changes_meanwhile, turns.check_commits_go_on),
    (a_leader_waits_too, turns.check_a_new_leader_does_not_wait),
    (a_turn_outlives_the_state, turns.check_a_snapshot_ends_the_turn),
    (old_marks_are_waited_at, turns.check_nobody_waits_at_old_marks),
]


@pytest.mark.parametrize(("plant", "scenario"), CAUGHT_BY, ids=[plant.__name__ for plant, _ in CAUGHT_BY])
def test_divergence_tests_catch_each_planted_bug(
    plant: Plant, scenario: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        scenario()


def any_seed() -> None:
    for seed in range(300, 340):
        divergence_tests.check_simulated(seed)


@pytest.mark.parametrize(
    "plant", [the_digest_is_of_a_later_state, the_state_changes_meanwhile, what_is_behind_a_mark_comes_with_it]
)
def test_simulator_catches_a_planted_bug_that_hashes_the_state_at_a_later_log_index(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="differ"):
        any_seed()
