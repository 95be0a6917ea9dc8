"""A leader admits the requests of a session in order, however they arrive, and every caller gets one answer."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from rayraft.client.config import ClientConfig
from rayraft.client.requests.lane import CallLane, SentRequest
from rayraft.client.requests.node_errors import NodeErrors
from rayraft.machine.sessions import SessionTable
from rayraft.machine.wire.requests import (
    MAX_REQUESTS_IN_FLIGHT,
    NEW_SESSION,
    RequestKey,
    Status,
    encode_request,
    reply,
    request_header,
)
from rayraft.replica.admission import Admission
from tests.seeded import check_model
from tests.soak import Seeds

BUSY = reply(Status.BUSY)
NOT_LEADER = reply(Status.NOT_LEADER)
EXPIRED = reply(Status.SESSION_EXPIRED)


def request(session: int, number: int, answered: int = 0) -> bytes:
    return encode_request(session, number, answered, [])


class Door:
    """An admission with a log behind it. Each arrival gets a list for its answers."""

    def __init__(self, *sessions: int, max_sessions: int = 10) -> None:
        self.table = SessionTable(max_sessions)
        for session in sessions:
            self.table.open(session)
        self.admission = Admission(self.table)
        self.log: list[bytes] = []  # admitted, not yet applied
        self.arrivals: list[tuple[RequestKey, list[bytes]]] = []

    def arrive(self, session: int, number: int, answered: int = 0) -> list[bytes]:
        answers: list[bytes] = []
        self.arrivals.append(((session, number), answers))
        self.log += self.admission.admit(request(session, number, answered), answers.append)
        return answers

    def apply(self) -> bytes:
        """Apply the oldest request of the log."""
        header = request_header(self.log.pop(0))
        answer = self.table.reply_without_applying(header)
        if answer is None:
            answer = reply(Status.OK, repr(header.key).encode())
            self.table.cache_reply(header, answer)
        self.admission.deliver_reply(header.key, answer)
        return answer

    def logged(self) -> list[RequestKey]:
        return [request_header(request).key for request in self.log]


def ok(session: int, number: int) -> bytes:
    return reply(Status.OK, repr((session, number)).encode())


# --- the rules one by one ---------------------------------------------------------------------------------------------


def test_out_of_order_request_waits_for_its_predecessors() -> None:
    door = Door(5)
    for number in (3, 2):
        door.arrive(5, number)
    assert door.logged() == []
    door.arrive(5, 1)
    assert door.logged() == [(5, 1), (5, 2), (5, 3)]


def test_duplicate_requests_are_logged_once_and_get_the_same_reply() -> None:
    door = Door(5)
    first, second = door.arrive(5, 1), door.arrive(5, 1)
    assert door.logged() == [(5, 1)]
    assert door.admission.pending_requests == 1
    door.apply()
    assert first == second == door.arrive(5, 1) == [ok(5, 1)]


def test_retry_of_an_out_of_order_request_replaces_the_buffered_copy() -> None:
    door = Door(5)
    first, second = door.arrive(5, 2), door.arrive(5, 2)
    assert (first, second) == ([BUSY], [])
    door.arrive(5, 1)
    door.apply(), door.apply()
    assert (first, second) == ([BUSY], [ok(5, 2)])


def test_out_of_order_requests_over_the_limit_are_rejected_as_busy() -> None:
    door = Door(5)
    held = [door.arrive(5, number) for number in range(2, MAX_REQUESTS_IN_FLIGHT + 2)]
    assert door.arrive(5, MAX_REQUESTS_IN_FLIGHT + 2) == [BUSY]
    assert not any(held)


@pytest.mark.parametrize(("window", "network_delay"), [(1, 0.1), (1_000, 0.0)], ids=["paced", "configured"])
def test_full_window_of_requests_arriving_in_reverse_order_is_logged_in_sequence_order(
    window: int, network_delay: float
) -> None:
    config, lane = ClientConfig(window=window, max_window=window), CallLane(NodeErrors())
    lane.pacer.set_network_delay(network_delay)
    for number in range(1, 1_001):
        lane.current_packet.add(b"call", 1.0)
        lane.close_current_packet()
        if lane.next_packets(config, lane.has_free_slot(config)):
            lane.sent_requests[number] = SentRequest(number, [lane.queued_packets.popleft()], b"", 0.0)
    assert len(lane.sent_requests) == MAX_REQUESTS_IN_FLIGHT

    door = Door(5)
    answers = [door.arrive(5, number) for number in reversed(lane.sent_requests)]
    assert not any(answers)
    assert door.logged() == [(5, number) for number in lane.sent_requests]


def test_request_of_an_unknown_session_is_rejected_as_expired_only_after_it_is_applied() -> None:
    """It may have been deposed without knowing it, and the session may have been opened at its successor."""
    door = Door()
    answers = door.arrive(5, 4)
    assert answers == []
    assert door.logged() == [(5, 4)]
    assert door.apply() == EXPIRED
    assert answers == [EXPIRED]


def test_open_session_requests_are_deduplicated_per_client() -> None:
    door = Door()
    door.arrive(NEW_SESSION, 111)
    door.arrive(NEW_SESSION, 222)
    door.arrive(NEW_SESSION, 111)
    assert door.logged() == [(NEW_SESSION, 111), (NEW_SESSION, 222)]


def test_retry_of_a_request_rolled_back_by_a_leader_change_is_appended_to_the_log_again() -> None:
    door = Door(5)
    waiting, early = door.arrive(5, 1), door.arrive(5, 3)
    door.admission.reject_all(NOT_LEADER)
    assert waiting == early == [NOT_LEADER]
    door.log.clear()  # rolled back
    door.arrive(5, 1)
    assert door.logged() == [(5, 1)]


def test_buffered_request_of_an_evicted_session_is_rejected_as_busy() -> None:
    door = Door(5, max_sessions=1)
    early = door.arrive(5, 2)
    door.table.open(6)
    door.admission.prune_idle_sessions()
    assert early == [BUSY]


def test_pruning_idle_sessions_keeps_track_of_unapplied_requests() -> None:
    door = Door(5, 6)
    door.arrive(5, 1), door.arrive(6, 1)
    door.apply()
    door.admission.prune_idle_sessions()
    door.arrive(5, 2), door.arrive(6, 2)
    assert door.logged() == [(6, 1), (5, 2), (6, 2)]


def test_malformed_request_is_rejected() -> None:
    answers: list[bytes] = []
    assert Admission(SessionTable()).admit(b"short", answers.append) == []
    assert [answer[0] for answer in answers] == [Status.FAILED]


# --- any interleaving -------------------------------------------------------------------------------------------------


class AdmissionModel(RuleBasedStateMachine):
    """New and repeated requests, applied entries, expired sessions and changes of the leader, in any order."""

    def __init__(self) -> None:
        super().__init__()
        self.door = Door(1, 2, max_sessions=3)
        self.opened = 2
        self.admitted: dict[int, int] = {}  # the highest number of each session in the log
        self.replies: dict[RequestKey, set[bytes]] = {}

    @rule(data=st.data(), number=st.integers(1, 6))
    def a_request_arrives(self, data: st.DataObject, number: int) -> None:
        session = data.draw(st.integers(max(1, self.opened - 4), self.opened))  # the oldest of these have expired
        known = self.door.table.last_applied_request(session)
        before = len(self.door.log)
        self.door.arrive(session, number)
        for key in self.door.logged()[before:]:
            assert key[0] == session
            if known is not None:
                assert key[1] == max(known, self.admitted.get(session, 0)) + 1, "a number overtook another"
                self.admitted[session] = known = key[1]

    @rule(count=st.integers(1, 4))
    def the_log_is_applied(self, count: int) -> None:
        for _ in range(min(count, len(self.door.log))):
            answer = self.door.apply()
            assert answer[0] != Status.OUT_OF_ORDER, "the log got what the table refuses"

    @rule(kept=st.integers(0, 4))
    def leadership_is_lost_and_won_again(self, kept: int) -> None:
        """Roll back a part of the log or nothing. The next leadership begins when the rest is applied."""
        self.door.admission.reject_all(NOT_LEADER)
        assert self.door.admission.pending_requests == 0
        assert all(answers for _, answers in self.door.arrivals), "somebody waits at a node that does not lead"
        del self.door.log[kept:]
        self.the_log_is_applied(len(self.door.log) or 1)
        self.admitted.clear()

    @rule()
    def a_session_is_opened(self) -> None:
        self.opened += 1
        self.door.table.open(self.opened)

    @rule()
    def the_log_is_cut(self) -> None:
        self.door.admission.prune_idle_sessions()

    @invariant()
    def nobody_is_answered_twice_or_differently(self) -> None:
        self.door.table.check()
        for key, answers in self.door.arrivals:
            assert len(answers) <= 1, f"{key} was answered twice"
            self.replies.setdefault(key, set()).update(answer for answer in answers if answer[0] == Status.OK)
        for key, replies in self.replies.items():
            assert replies <= {ok(*key)}

    def teardown(self) -> None:
        self.leadership_is_lost_and_won_again(0)


def test_admission_matches_its_model(seeds: Seeds) -> None:
    check_model(AdmissionModel, seeds(60, soak=400), steps=30)
