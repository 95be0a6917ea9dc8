"""Bugs planted in the replica. A check that the other tests use, too, must catch each."""

from typing import Any

import pytest

from rayraft.machine.wire.requests import RequestKey
from rayraft.raft.types import InstallSnapshotResponse, SnapshotMeta
from rayraft.replica.admission import Admission, ReplyCallback
from rayraft.replica.replica import Replica
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.transfer import SnapshotSender
from rayraft.storage.memory import MemorySnapshotStore
from tests.lab.simulation import mutations as known
from tests.planted import Plant, caught_by
from tests.replica import test_admission, test_replica
from tests.replica.snapshots import test_transfer
from tests.stateful import run_machine

pytestmark = [pytest.mark.long, pytest.mark.release]


def check_admission_model() -> None:
    run_machine(test_admission.AdmissionModel, examples=2000, steps=20)


def numbers_overtake(patch: pytest.MonkeyPatch) -> None:
    """A request that came too early enters the log with the next one, wherever it belongs."""
    admit = Admission.admit

    def admit_out_of_order(self: Admission, request: bytes, answer: ReplyCallback) -> list[bytes]:
        admitted = admit(self, request, answer)
        for session, early in self._out_of_order_requests.items():
            for number, (held, waiting) in early.items():
                self.reply_callbacks[session, number] = [waiting]
                admitted.append(held)
        self._out_of_order_requests.clear()
        return admitted

    patch.setattr(Admission, "admit", admit_out_of_order)


def a_retry_replaces_the_one_who_asked_first(patch: pytest.MonkeyPatch) -> None:
    answered = Admission.deliver_reply

    def only_the_last(self: Admission, key: RequestKey, data: bytes) -> None:
        if key in self.reply_callbacks:
            del self.reply_callbacks[key][:-1]
        answered(self, key, data)

    patch.setattr(Admission, "deliver_reply", only_the_last)


def answers_stay_after_they_were_given(patch: pytest.MonkeyPatch) -> None:
    def answered(self: Admission, key: RequestKey, data: bytes) -> None:
        for answer in self.reply_callbacks.get(key, ()):
            answer(data)

    patch.setattr(Admission, "deliver_reply", answered)


def early_ones_are_forgotten_with_leadership(patch: pytest.MonkeyPatch) -> None:
    refuse_all = Admission.reject_all

    def forgetful(self: Admission, data: bytes) -> None:
        self._out_of_order_requests.clear()
        refuse_all(self, data)

    patch.setattr(Admission, "reject_all", forgetful)


def numbers_are_remembered_beyond_leadership(patch: pytest.MonkeyPatch) -> None:
    """A request that was rolled back is never admitted again."""
    refuse_all = Admission.reject_all

    def remembering(self: Admission, data: bytes) -> None:
        proposed = self._last_proposed_by_session
        refuse_all(self, data)
        self._last_proposed_by_session = proposed

    patch.setattr(Admission, "reject_all", remembering)


@pytest.mark.parametrize(
    "plant", [numbers_overtake, answers_stay_after_they_were_given, early_ones_are_forgotten_with_leadership]
)
def test_admission_model_test_catches_each_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    caught_by(check_admission_model)


def test_planted_bug_leaving_a_request_unanswered_when_its_retry_arrives_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a_retry_replaces_the_one_who_asked_first(monkeypatch)
    caught_by(test_admission.test_duplicate_requests_are_logged_once_and_get_the_same_reply)


def test_planted_bug_treating_the_retry_of_a_rolled_back_request_as_a_duplicate_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    numbers_are_remembered_beyond_leadership(monkeypatch)
    caught_by(test_admission.test_retry_of_a_request_rolled_back_by_a_leader_change_is_appended_to_the_log_again)


def test_planted_reads_without_quorum_confirmation_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    known.read_without_a_quorum(monkeypatch)
    caught_by(lambda: test_replica.check_a_deposed_leader_serves_no_reads(notices=False))


def test_planted_leader_serving_before_its_noop_commits_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    known.a_new_leader_serves_at_once(monkeypatch)
    caught_by(test_replica.test_new_leader_queues_requests_until_its_noop_commits)


def test_planted_shutdown_that_leaves_in_flight_reads_pending_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_all(self: Replica, data: bytes) -> None:
        self.applying.admission.reject_all(data)
        for _, answer in self.writes.proposer.queued_requests:
            answer(data)
        arrived, self.reads.read_handler.new_reads = self.reads.read_handler.new_reads, []
        for pending in arrived:
            self.reads.read_handler._reply(pending, data)
        self.writes.proposer.queued_requests = []

    monkeypatch.setattr(Replica, "reject_all", refuse_all)
    caught_by(test_replica.test_stopping_a_node_fails_every_pending_request_exactly_once)


def test_planted_skip_of_snapshot_verification_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def finish(self: MemorySnapshotStore, meta: Any) -> None:
        self._saved[meta.index, meta.term] = bytes(self._partially_received.pop((meta.index, meta.term)))

    monkeypatch.setattr(MemorySnapshotStore, "finish", finish)
    with pytest.raises(Exception, match=r"."):
        test_transfer.test_chunks_of_two_leaders_that_saved_the_same_index_are_not_mixed()


def test_planted_receiver_that_ignores_chunk_offsets_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def receive(self: MemorySnapshotStore, meta: Any, offset: int, data: bytes, total: int = 0) -> int:
        part = self._partially_received.setdefault((meta.index, meta.term), bytearray())
        part += data
        return len(part)

    monkeypatch.setattr(MemorySnapshotStore, "receive", receive)
    caught_by(test_transfer.test_duplicate_or_late_chunks_do_not_restart_the_transfer)


def test_planted_bug_ignoring_the_byte_limit_on_the_log_kept_after_compaction_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "rayraft.replica.snapshots.compaction_policy.trailing_entry_count", lambda config, sizes, is_idle: len(sizes)
    )
    with pytest.raises(AssertionError):
        test_replica.check_the_log_behind_a_snapshot_is_bounded_in_bytes()


def no_pace(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotSender, "_charge_rate_limit", lambda self, size, now: None)


def unused_time_is_saved_up_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("rayraft.replica.snapshots.transfer.RATE_LIMIT_BURST_SECONDS", 1e9)


def one_follower_before_the_others(patch: pytest.MonkeyPatch) -> None:
    on_response = SnapshotSender.on_response

    def to_the_front(self: SnapshotSender, message: InstallSnapshotResponse) -> bool | None:
        whole = on_response(self, message)
        self._followers_ready_for_chunk = dict.fromkeys(sorted(self._followers_ready_for_chunk))
        return whole

    patch.setattr(SnapshotSender, "on_response", to_the_front)


@pytest.mark.parametrize("plant", [no_pace, unused_time_is_saved_up_for_ever, one_follower_before_the_others])
def test_snapshot_rate_limit_check_catches_each_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        test_transfer.check_transfers_keep_to_the_pace_and_take_turns()


def test_planted_deletion_of_a_snapshot_in_transfer_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    record = Compaction._record_snapshot_and_compact

    def discard_at_once(self: Compaction) -> None:
        record(self)
        self._snapshots.discard_except(self._store.snapshot())

    monkeypatch.setattr(Compaction, "_record_snapshot_and_compact", discard_at_once)
    with pytest.raises((AssertionError, KeyError)):
        test_transfer.check_a_newer_snapshot_does_not_end_a_transfer()


def test_planted_loss_of_a_partial_snapshot_on_restart_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    discard_except = MemorySnapshotStore.discard_except

    def discard_all(self: MemorySnapshotStore, keep: SnapshotMeta, *in_use: SnapshotMeta) -> None:
        discard_except(self, keep, *in_use)
        self._partially_received.clear()

    monkeypatch.setattr(MemorySnapshotStore, "discard_except", discard_all)
    with pytest.raises(AssertionError):
        test_transfer.check_a_transfer_goes_on_where_a_follower_that_started_anew_has_got_to()
