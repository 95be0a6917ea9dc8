"""Bugs planted in sessions, digests and objects. A check that the other tests use, too, must catch each."""

import pickle
import time
from typing import Any

import pytest

from rayraft.machine import calls, objects, sessions
from rayraft.machine.hashing import digest
from rayraft.machine.instance import Instance
from rayraft.machine.sessions import SessionTable
from rayraft.machine.wire.requests import RequestHeader
from tests.lab.simulation import feature_mutations as more
from tests.lab.simulation import mutations as known
from tests.machine import test_objects, test_replicated, test_sessions
from tests.machine.hashing import test_digest
from tests.planted import Plant, caught_by
from tests.stateful import run_machine

pytestmark = [pytest.mark.long, pytest.mark.release]


def check_session_table_model() -> None:
    run_machine(test_sessions.SessionTableModel, examples=2000, steps=30)


def numbers_may_overtake(patch: pytest.MonkeyPatch) -> None:
    answer = SessionTable.reply_without_applying

    def lenient(self: SessionTable, header: RequestHeader) -> bytes | None:
        applied = self.last_applied_request(header.session)
        return None if applied is not None and header.number > applied else answer(self, header)

    patch.setattr(SessionTable, "reply_without_applying", lenient)


def replies_dropped_too_early(patch: pytest.MonkeyPatch) -> None:
    """Replies are dropped as if the client had confirmed everything before its newest request."""
    record = SessionTable.cache_reply
    patch.setattr(
        SessionTable,
        "cache_reply",
        lambda self, header, answer: record(self, header._replace(last_reply_received=header.number - 1), answer),
    )


def the_wrong_session_expires(patch: pytest.MonkeyPatch) -> None:
    """Sessions expire in the order in which they were opened, not last used."""
    record = SessionTable.cache_reply

    def keep_place(self: SessionTable, header: RequestHeader, answer: bytes) -> None:
        order = list(self._sessions)
        record(self, header, answer)
        self._sessions = {session: self._sessions[session] for session in order}

    patch.setattr(SessionTable, "cache_reply", keep_place)


def live_clients_lose_replies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sessions, "SILENT_INTERVALS", 1)


def silent_clients_keep_replies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionTable, "_sweep", lambda self: None)


@pytest.mark.parametrize(
    "plant",
    [
        known.retry_applied_twice,
        live_clients_lose_replies,
        silent_clients_keep_replies,
        numbers_may_overtake,
        replies_dropped_too_early,
        the_wrong_session_expires,
    ],
)
def test_session_model_detects_a_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    caught_by(check_session_table_model)


def test_session_ttl_test_detects_a_planted_bug_that_expires_sessions_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    more.a_session_expires_while_it_is_used(monkeypatch)
    caught_by(test_sessions.test_session_expires_when_idle_for_longer_than_its_ttl)


def test_compatibility_check_detects_a_changed_session_digest_format(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise nodes that replay the log of an older version would take their states for wrong and stop serving."""
    form = "The same, told in another way"
    monkeypatch.setattr(SessionTable, "digest", lambda self: form.encode() + bytes(self.dump()))
    caught_by(test_sessions.check_an_older_log_still_agrees)


def replies_left_out_of_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    load = SessionTable.load

    def without_replies(self: SessionTable, data: bytes) -> object:
        saved = load(self, data)
        for session in self._sessions.values():
            session.replies.clear()
        return saved

    patch.setattr(SessionTable, "load", without_replies)


def sessions_expire_by_a_local_clock(patch: pytest.MonkeyPatch) -> None:
    advance = SessionTable.advance_time
    patch.setattr(SessionTable, "advance_time", lambda self, now: advance(self, int(time.time() * 1000)))


def times_of_use_left_out_of_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    load = SessionTable.load

    def load_anew(self: SessionTable, data: bytes) -> object:
        saved = load(self, data)
        for session in self._sessions.values():
            session.last_used = self.time + 1000
        self._rebuild_expiry_heap()
        return saved

    patch.setattr(SessionTable, "load", load_anew)


def times_to_live_left_out_of_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    load = SessionTable.load

    def load_with_defaults(self: SessionTable, data: bytes) -> object:
        saved = load(self, data)
        for session in self._sessions.values():
            session.ttl = sessions.DEFAULT_TTL_MS
        self._rebuild_expiry_heap()
        return saved

    patch.setattr(SessionTable, "load", load_with_defaults)


@pytest.mark.parametrize(
    "plant",
    [
        sessions_expire_by_a_local_clock,
        times_of_use_left_out_of_the_snapshot,
        times_to_live_left_out_of_the_snapshot,
    ],
)
def test_session_expiry_check_detects_a_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    caught_by(lambda: test_replicated.check_sessions_expire_by_the_clock_of_the_log(monkeypatch))


@pytest.mark.parametrize("plant", [known.snapshot_without_sessions, replies_left_out_of_the_snapshot])
def test_snapshot_check_detects_missing_sessions_or_cached_replies(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    caught_by(test_replicated.test_replica_restored_from_a_snapshot_still_deduplicates_requests)


def a_set_is_hashed_by_its_size(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(digest, "_hash_set", lambda hasher, items, above: None)


def attributes_are_not_hashed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(digest, "_hash_object", lambda hasher, value, above: hasher.update(type(value).__qualname__.encode()))


@pytest.mark.parametrize("plant", [a_set_is_hashed_by_its_size, attributes_are_not_hashed])
def test_digest_collision_check_detects_a_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    caught_by(test_digest.check_different_states_have_different_digests)


def a_set_is_hashed_in_its_own_order(patch: pytest.MonkeyPatch) -> None:
    def in_order(hasher: Any, items: Any, above: Any) -> None:
        for item in items:
            hasher.update(digest.digest_of(item))

    patch.setattr(digest, "_hash_set", in_order)


def test_digest_equality_check_detects_order_dependent_set_hashing(monkeypatch: pytest.MonkeyPatch) -> None:
    a_set_is_hashed_in_its_own_order(monkeypatch)
    caught_by(test_digest.check_equal_states_have_equal_digests)


def test_result_isolation_check_detects_results_that_are_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(objects, "freeze_result", lambda result, *_: result)
    caught_by(test_objects.test_command_result_is_a_copy_taken_when_the_command_returns)


def test_rollback_test_detects_a_planted_bug_that_keeps_attributes_added_by_the_command(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Instance, "replace_object", lambda self, obj: vars(self.obj).update(vars(obj)))
    caught_by(lambda: test_objects.test_rolling_back_removes_attributes_that_the_command_made(test_objects.Drafts))


def test_rollback_test_detects_a_planted_bug_that_leaves_methods_bound_to_the_old_object(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bind = objects.ObjectMachine._bind_methods

    def anew(self: objects.ObjectMachine) -> None:
        self._commands, self._queries = {}, {}
        bind(self)

    monkeypatch.setattr(objects.ObjectMachine, "_bind_methods", anew)
    caught_by(test_objects.check_commands_behind_a_roll_back_count)


def test_unpicklable_exception_test_detects_a_planted_bug_that_skips_the_unpickle_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def untried(error: BaseException) -> calls.Raised:
        return calls.Raised(pickle.dumps(error))

    monkeypatch.setattr(calls.Raised, "of", untried)
    with pytest.raises(AssertionError, match="the node wraps it"):
        test_objects.test_unpicklable_exception_is_wrapped_and_does_not_affect_other_calls("NeedsTwo")
