"""Bugs planted in the client. A check that the other tests use, too, must catch each."""

import weakref
from collections.abc import Callable
from math import inf
from queue import Empty
from typing import Any

import pytest

from rayraft.client.client import Client, KeepAlive
from rayraft.client.requests import sender as module
from rayraft.client.requests.backlog import Backlog
from rayraft.client.requests.lane import CallLane, SentRequest
from rayraft.client.requests.sender import RequestSender
from rayraft.client.requests.session import ClientSession
from rayraft.client.results import Awaiters, Packet
from rayraft.errors import RayraftError
from rayraft.machine.wire.requests import encode_request, request_commands
from tests.client import test_client, test_handle
from tests.client.support import STORES, Store
from tests.lab.simulation import mutations as known
from tests.planted import Plant, caught_by

pytestmark = [pytest.mark.long, pytest.mark.release]

WAIT_TIMEOUT = 0.5  # a planted bug may show as a call without an answer


def bad_networks() -> None:
    for seed in range(4):
        test_client.check_exactly_once_and_in_order(seed, WAIT_TIMEOUT)


def sessions_forgotten() -> None:
    for seed in range(20):
        test_client.check_forgotten_sessions(seed, WAIT_TIMEOUT)


def numbers_anew_on_a_retry(patch: pytest.MonkeyPatch) -> None:
    """A request that is sent again gets a new number."""
    send = RequestSender._send_attempt

    def renumbered(self: RequestSender, lane: CallLane, sent: SentRequest, awaited: Packet | None = None) -> None:
        if sent.attempt and sent.number > 0 and lane.reads is None:
            lane.last_request_number += 1
            sent.data = encode_request(self._session.id, lane.last_request_number, 0, request_commands(sent.data))
        send(self, lane, sent, awaited)

    patch.setattr(RequestSender, "_send_attempt", renumbered)


def opens_a_session_for_a_retry(patch: pytest.MonkeyPatch) -> None:
    """Requests that were under way when a session ended are sent again in the next one."""

    def on_expired(self: ClientSession, refused: SentRequest) -> None:
        lane = self._lane
        for sent in lane.sent_requests.values():
            lane.queued_packets.extendleft(sent.packets)
        lane.sent_requests, lane.last_request_number = {}, 0
        self.id = 0

    patch.setattr(ClientSession, "on_expired", on_expired)


def full_packets_overtake(patch: pytest.MonkeyPatch) -> None:
    def close_filling(self: CallLane) -> None:
        if self.current_packet.calls:
            self.queued_packets.appendleft(self.current_packet)
            self.current_packet = Packet()

    patch.setattr(CallLane, "close_current_packet", close_filling)


def confirms_what_it_has_not_heard(patch: pytest.MonkeyPatch) -> None:
    """The state machine drops replies that a retry still needs."""
    patch.setattr(
        module,
        "encode_request",
        lambda session, number, answered, calls: encode_request(session, number, max(0, number - 1), calls),
    )


def keeps_what_was_answered_in_the_account(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Backlog, "release", lambda self, packets: 0)


def gives_up_after_one_attempt(patch: pytest.MonkeyPatch) -> None:
    def back_off(self: RequestSender, sent: SentRequest) -> None:
        sent.next_attempt_at = inf

    patch.setattr(RequestSender, "_back_off", back_off)


@pytest.mark.parametrize(
    "plant",
    [
        numbers_anew_on_a_retry,
        full_packets_overtake,
        confirms_what_it_has_not_heard,
        keeps_what_was_answered_in_the_account,
        gives_up_after_one_attempt,
    ],
)
def test_planted_client_bugs_are_caught_on_a_flaky_network(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises((AssertionError, RayraftError)):
        bad_networks()


def test_missing_command_deduplication_is_caught_on_a_flaky_network(monkeypatch: pytest.MonkeyPatch) -> None:
    known.retry_applied_twice(monkeypatch)
    with pytest.raises((AssertionError, RayraftError)):
        bad_networks()


def noticed(monkeypatch: pytest.MonkeyPatch, check: Callable[[], None]) -> None:
    """Assert that the check fails, as `caught_by` does, or that a call does not come."""
    monkeypatch.setattr("tests.client.support.WAIT_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(test_client, "WAIT_TIMEOUT", WAIT_TIMEOUT)
    with pytest.raises((AssertionError, pytest.fail.Exception, RayraftError, Empty)):
        check()


def test_resending_in_flight_commands_in_a_new_session_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    opens_a_session_for_a_retry(monkeypatch)
    noticed(monkeypatch, test_client.check_what_a_forgotten_session_may_have_applied_fails)
    noticed(monkeypatch, sessions_forgotten)


def test_replacing_a_session_with_requests_in_flight_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    drop = ClientSession.drop_if_idle

    def careless(self: ClientSession) -> None:
        sent, self._lane.sent_requests = self._lane.sent_requests, {}
        drop(self)
        self._lane.sent_requests = sent

    monkeypatch.setattr(ClientSession, "drop_if_idle", careless)
    caught_by(test_client.check_a_session_with_something_under_way_is_not_left)


def test_resending_a_possibly_applied_command_after_session_expiry_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    on_expired = ClientSession.on_expired

    def careless(self: ClientSession, refused: SentRequest) -> None:
        refused.attempt = 1
        on_expired(self, refused)

    monkeypatch.setattr(ClientSession, "on_expired", careless)
    noticed(monkeypatch, test_client.check_what_a_forgotten_session_may_have_applied_fails)


def test_closing_a_client_without_ending_its_session_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "end_session_and_close", Client.close)
    noticed(monkeypatch, test_client.check_a_client_that_leaves_ends_its_session)


def test_unreferenced_client_that_never_closes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "_idle_close_time", lambda self, now: inf)
    noticed(monkeypatch, test_client.check_a_client_that_nobody_held_for_its_time_leaves)


def test_planted_bug_failing_pending_calls_of_a_garbage_collected_handle_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(test_handle, "WAIT_TIMEOUT", WAIT_TIMEOUT)

    def hold(self: Client) -> KeepAlive:
        held = KeepAlive()
        self._keep_alive = weakref.ref(held, lambda _: self.close())
        return held

    monkeypatch.setattr(Client, "hold", hold)
    with pytest.raises((AssertionError, RayraftError, Empty)):
        test_handle.check_calls_of_a_dropped_handle_are_answered()


def test_planted_bug_leaking_the_client_of_a_garbage_collected_handle_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(test_handle, "WAIT_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(Client, "hold", lambda self: KeepAlive())
    store = STORES["store"] = Store()
    caught_by(test_handle.check_a_dropped_handle_ends_its_client, store)


def test_planted_bug_retrying_calls_of_a_garbage_collected_handle_forever_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(test_handle, "WAIT_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(Client, "_idle_close_time", lambda self, now: inf if self.backlog.calls else now)
    caught_by(test_handle.check_a_dropped_handle_of_a_group_that_is_gone_ends_its_client)


def test_planted_bug_closing_an_unreferenced_client_while_a_caller_waits_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(test_handle, "WAIT_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(Client, "_idle_close_time", lambda self, now: now)
    with pytest.raises((AssertionError, Empty)):
        test_handle.check_a_client_goes_on_while_somebody_waits(test_handle.wait_in_a_thread)


def test_cancelled_coroutine_that_stays_registered_as_a_waiter_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(test_handle, "WAIT_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(Awaiters, "discard", lambda self, future: None)
    caught_by(test_handle.check_a_coroutine_that_gave_up_is_not_waited_for)


def test_waiting_thread_that_never_reads_its_reply_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(test_client, "WAIT_TIMEOUT", WAIT_TIMEOUT)
    wait = Packet.wait

    def forgetful(self: Packet, timeout_s: float | None, position: int = -1) -> bool:
        self.pending_reply = None
        return wait(self, WAIT_TIMEOUT)

    monkeypatch.setattr(Packet, "wait", forgetful)
    with pytest.raises((AssertionError, RayraftError, TimeoutError)):
        test_client.check_a_caller_who_waits_takes_its_answer()


@pytest.mark.parametrize("place", range(3))
def test_departing_waiter_that_does_not_wake_the_next_waiter_is_caught(
    place: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(test_client, "WAIT_TIMEOUT", WAIT_TIMEOUT)

    def leave_and_forget(self: Packet, waiter: Any) -> None:
        self._waiters.remove(waiter)

    monkeypatch.setattr(Packet, "_stop_waiting", leave_and_forget)
    with pytest.raises((AssertionError, TimeoutError)):
        test_client.check_who_waits_no_longer_keeps_nobody_waiting(place)


def test_reply_reading_thread_missing_from_the_waiter_count_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    wait = Packet.wait

    def first_take_then_wait(self: Packet, timeout_s: float) -> bool:
        call, self.pending_reply = self.pending_reply, None
        if call is not None:
            call.wait(timeout_s)
        return wait(self, timeout_s)

    monkeypatch.setattr(Packet, "wait", first_take_then_wait)
    with pytest.raises(AssertionError):
        test_client.check_who_takes_the_answer_is_one_of_those_who_wait_for_it()


def test_planted_bug_giving_results_to_the_wrong_calls_after_one_is_withdrawn_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The place of a withdrawn call must stay empty, or it would get the next call's result."""
    seal = Packet.seal

    def closing_up(self: Packet) -> list[bytes]:
        self.calls = seal(self)
        return self.calls

    monkeypatch.setattr(Packet, "seal", closing_up)
    with pytest.raises((AssertionError, IndexError)):
        test_client.test_unsent_call_that_times_out_is_withdrawn_and_has_no_effect()


def test_withdrawing_only_the_first_call_of_a_batch_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    withdraw = Packet.withdraw
    monkeypatch.setattr(Packet, "withdraw", lambda self, positions: withdraw(self, positions[:1]))
    caught_by(test_handle.check_a_batch_that_runs_out_of_time_has_no_effect_later, Store())


def test_duplicate_resends_triggered_by_stale_replies_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """An answer to an earlier attempt must not cause another one."""
    on_answer = RequestSender.on_reply

    def forgetful(self: RequestSender, lane: CallLane, sent: SentRequest, attempt: int, answer: Any) -> None:
        on_answer(self, lane, sent, sent.attempt, answer)

    monkeypatch.setattr(RequestSender, "on_reply", forgetful)
    caught_by(test_client.test_leader_change_resends_in_flight_requests_once_and_in_order)
