"""Exactly once: the session table is compared with a plain model of each client's requests and answers."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from rayraft.machine.sessions import DEFAULT_TTL_MS, DROPPED_REPLY, SWEEP_INTERVAL_MS, SessionTable
from rayraft.machine.wire.requests import KEPT_REPLY_RULES, RequestHeader, Status, reply
from tests.seeded import check_model
from tests.soak import Seeds

EXPIRED = reply(Status.SESSION_EXPIRED)
OUT_OF_ORDER = reply(Status.OUT_OF_ORDER)
MAX_SESSIONS = 3
MAX_REPLY_BYTES = 12  # about two replies
MINUTE_MS = 60_000


def ok(session: int, number: int) -> bytes:
    return reply(Status.OK, b"%d.%d" % (session, number) + bytes((session + number) % 3))


def apply(table: SessionTable, session: int, number: int, answered: int = 0) -> bytes:
    """Handle a request as the log does."""
    header = RequestHeader(session, number, answered)
    answer = table.reply_without_applying(header)
    if answer is None:
        answer = ok(session, number)
        table.cache_reply(header, answer)
    return answer


# --- the rules one by one ---------------------------------------------------------------------------------------------


def test_retried_request_gets_the_cached_reply_and_is_not_applied_again() -> None:
    table = SessionTable()
    table.open(5)
    assert apply(table, 5, 1) == ok(5, 1)
    assert table.reply_without_applying(RequestHeader(5, 1, 0)) == ok(5, 1)
    assert table.last_applied_request(5) == 1


def test_out_of_order_sequence_number_is_rejected() -> None:
    table = SessionTable()
    table.open(5)
    assert apply(table, 5, 2) == OUT_OF_ORDER
    assert table.last_applied_request(5) == 0


def test_replies_are_kept_until_the_client_has_confirmed_them() -> None:
    table = SessionTable()
    table.open(5)
    for number in (1, 2, 3):
        apply(table, 5, number)
    apply(table, 5, 4, answered=2)
    assert [apply(table, 5, number) for number in (1, 2, 3, 4)] == [EXPIRED, EXPIRED, ok(5, 3), ok(5, 4)]


def test_unknown_session_gets_session_expired_and_nothing_is_applied() -> None:
    table = SessionTable()
    assert apply(table, 9, 1) == EXPIRED
    assert table.last_applied_request(9) is None


def test_full_session_table_evicts_the_least_recently_used_session() -> None:
    table = SessionTable(max_sessions=2)
    table.open(1)
    table.open(2)
    apply(table, 1, 1)
    table.open(3)
    assert [table.last_applied_request(session) for session in (1, 2, 3)] == [1, None, 0]


def test_restored_session_table_keeps_its_eviction_order() -> None:
    table = SessionTable(max_sessions=2)
    for session in (1, 2):
        table.open(session)
    apply(table, 1, 1)
    other = SessionTable(max_sessions=2)
    other.load(table.dump())
    for each in (table, other):
        each.open(3)
    assert other.dump() == table.dump()
    assert other.last_applied_request(2) is None


def test_session_digest_covers_sequence_numbers_but_not_cached_replies() -> None:
    def table(*numbers: int, answered: int = 0, answer: bytes = b"same", max_reply_bytes: int = 100) -> bytes:
        made = SessionTable(max_reply_bytes=max_reply_bytes)
        for session in (1, 2):
            made.open(session)
            for number in numbers:
                made.cache_reply(RequestHeader(session, number, answered), answer)
        return made.digest()

    assert table(1, 2) == table(1, 2, answer=b"pickled otherwise") == table(1, 2, max_reply_bytes=1)
    assert len({table(), table(1), table(1, 2), table(1, 2, answered=1)}) == 4


OLDER_DIGEST = "00522b08c914741a0efaba67e61be841"
OLDER_DUMP = "92cd04b09292cf800000000000000794018101c40178cd04b0cd01f4920594068205c402723506c4027236cd04b0ce0036ee80"


def check_an_older_log_still_agrees() -> None:
    """An older version, which did not keep ``confirmed``, has computed its digests.

    A node that replays the log compares them.
    """
    table = SessionTable()
    table.advance_time(1000)
    long, brief = 5, 2**63 + 7
    table.open(long)
    table.open(brief, ttl=500)
    for number in (1, 2, 3):
        table.cache_reply(RequestHeader(long, number, 0), b"r%d" % number)
    table.advance_time(1200)
    table.cache_reply(RequestHeader(long, 4, 2), b"r4")
    table.cache_reply(RequestHeader(brief, 1, 0), b"x")
    table.cache_reply(RequestHeader(long, 5, 4), b"r5")
    table.cache_reply(RequestHeader(long, 6, 4), b"r6")
    older = SessionTable()
    older.load(bytes.fromhex(OLDER_DUMP))
    for each in (table, older):
        each.check()
        assert each.digest().hex() == OLDER_DIGEST


def test_session_digest_matches_that_of_an_older_version() -> None:
    check_an_older_log_still_agrees()


def test_session_expires_when_idle_for_longer_than_its_ttl() -> None:
    table = SessionTable()
    table.advance_time(100)
    table.open(1, ttl=50)
    table.open(2)
    table.advance_time(150)
    assert apply(table, 1, 1) == ok(1, 1)
    table.advance_time(200)
    assert table.last_applied_request(1) == 1
    table.advance_time(201)
    assert [table.last_applied_request(session) for session in (1, 2)] == [None, 0]
    table.advance_time(100 + DEFAULT_TTL_MS + 1)
    assert len(table) == 0
    table.check()


def test_duplicate_request_does_not_refresh_the_session_ttl() -> None:
    """Some of these requests never reach the log, so they must not count on any replica."""
    table = SessionTable()
    table.open(1, ttl=10)
    apply(table, 1, 1)
    table.advance_time(9)
    assert apply(table, 1, 1) == ok(1, 1)
    table.advance_time(11)
    assert apply(table, 1, 1) == EXPIRED


def test_expiry_entries_of_evicted_sessions_do_not_accumulate() -> None:
    table = SessionTable(max_sessions=3)
    for session in range(1, 100):
        table.open(session, ttl=session)
        table.check()
    table.advance_time(98)
    assert [table.last_applied_request(session) for session in (97, 98, 99)] == [None, 0, 0]


def test_closed_session_is_removed_and_rejects_requests() -> None:
    table = SessionTable()
    table.open(1)
    apply(table, 1, 1)
    assert table.close(1)
    assert apply(table, 1, 2) == apply(table, 1, 1) == EXPIRED
    assert not table.close(1)
    table.check()
    table.advance_time(DEFAULT_TTL_MS + 1)
    assert len(table) == 0


def table_with_replies(*sizes: int, rules: int = KEPT_REPLY_RULES) -> SessionTable:
    """Return a table with the default limits, in which sessions 1, 2, … each have one reply of the given size."""
    table = SessionTable()
    table.rules = rules
    table.advance_time(MINUTE_MS)
    answers = {size: bytes(size) for size in sizes}
    for session, size in enumerate(sizes, 1):
        table.open(session)
        table.cache_reply(RequestHeader(session, 1, 0), answers[size])
    return table


def sessions_without_reply(table: SessionTable) -> list[int]:
    table.check()
    answers = [table.reply_without_applying(RequestHeader(session, 1, 0)) for session in range(1, len(table) + 1)]
    return [session for session, answer in enumerate(answers, 1) if answer in (EXPIRED, DROPPED_REPLY)]


@pytest.mark.parametrize("size", [5_000_000, 50_000_000])
def test_twenty_clients_keep_large_replies_through_an_outage_of_any_length(size: int) -> None:
    table = table_with_replies(*[size] * 20)
    table.advance_time(table.time + 30 * MINUTE_MS)
    for _ in range(30):  # the group serves again, and the clients have this many seconds to resend
        table.advance_time(table.time + 1000)
    assert sessions_without_reply(table) == []


def test_silent_clients_lose_their_largest_replies_until_the_cache_fits() -> None:
    table = table_with_replies(10, 20 << 20, 40 << 20, 30 << 20, 35 << 20)
    for _ in range(60):
        table.advance_time(table.time + 1000)
    assert sessions_without_reply(table) == []
    table.advance_time(table.time + SWEEP_INTERVAL_MS)
    assert sessions_without_reply(table) == [3, 5]
    assert table.reply_without_applying(RequestHeader(3, 1, 0)) == DROPPED_REPLY
    assert apply(table, 3, 2) == ok(3, 2)


def test_older_rules_evict_replies_at_once_and_by_age() -> None:
    table = table_with_replies(10, 20 << 20, 40 << 20, 30 << 20, rules=KEPT_REPLY_RULES - 1)
    assert sessions_without_reply(table) == [1, 2, 3]
    assert table.reply_without_applying(RequestHeader(1, 1, 0)) == EXPIRED


def test_older_rules_keep_an_evicted_session_and_the_latest_reply() -> None:
    """Their sessions stay. Only a retry that comes very late finds no answer."""
    table = SessionTable(max_reply_bytes=10)
    for session in (1, 2, 3):
        table.open(session)
    for session in (1, 2, 1, 3):
        number = (table.last_applied_request(session) or 0) + 1
        table.cache_reply(RequestHeader(session, number, number - 1), b"four")
        table.check()
    assert [table.reply_without_applying(RequestHeader(*key, 0)) for key in ((1, 2), (2, 1), (3, 1))] == [
        b"four",
        EXPIRED,
        b"four",
    ]
    assert apply(table, 2, 2) == ok(2, 2)
    large = reply(Status.OK, bytes(100))
    table.cache_reply(RequestHeader(3, 2, 1), large)
    table.check()
    assert table.reply_without_applying(RequestHeader(3, 2, 0)) == large, "the last one is kept, however large"
    assert table.reply_without_applying(RequestHeader(2, 2, 0)) == EXPIRED


# --- random scenarios -------------------------------------------------------------------------------------------------


class SessionTableModel(RuleBasedStateMachine):
    """Requests of a few sessions arrive new, repeated, late and too early. Sessions are opened, ended and dropped."""

    def __init__(self) -> None:
        super().__init__()
        self.table = SessionTable(MAX_SESSIONS, MAX_REPLY_BYTES)
        self.applied: dict[int, list[int]] = {}  # what was applied in each session that was ever opened
        self.confirmed: dict[int, int] = {}
        self.alive: list[int] = []  # least recently used first
        self.kept: dict[int, list[int]] = {}  # numbers whose replies are kept, by session
        self.time = 0
        self.deadline: dict[int, int] = {}
        self.ttl: dict[int, int] = {}
        self.keeps_live_replies = False
        self.sweeps = [0]

    @initialize(rules=st.sampled_from((KEPT_REPLY_RULES, KEPT_REPLY_RULES - 1)))
    def the_first_client_opens_a_session(self, rules: int) -> None:
        self.table.rules = rules
        self.keeps_live_replies = rules == KEPT_REPLY_RULES
        self.a_client_opens_a_session()

    @rule()
    def the_group_is_upgraded(self) -> None:
        self.table.rules = KEPT_REPLY_RULES
        self.keeps_live_replies = True

    @rule(ttl=st.sampled_from((4, DEFAULT_TTL_MS)))
    def a_client_opens_a_session(self, ttl: int = DEFAULT_TTL_MS) -> None:
        session = len(self.applied) + 1
        self.table.open(session, ttl)
        self.ttl[session], self.deadline[session] = ttl, self.time + ttl
        self.applied[session], self.confirmed[session], self.kept[session] = [], 0, []
        self.alive = [*self.alive, session][-MAX_SESSIONS:]

    @rule(data=st.data(), number=st.integers(0, 6), confirms=st.integers(0, 6))
    def a_request_is_applied(self, data: st.DataObject, number: int, confirms: int) -> None:
        self._send(data.draw(st.sampled_from(sorted(self.applied))), number, confirms)

    @precondition(lambda self: self.alive)
    @rule(data=st.data(), count=st.integers(1, 4))
    def a_client_sends_requests_without_waiting(self, data: st.DataObject, count: int) -> None:
        session = data.draw(st.sampled_from(self.alive))
        for _ in range(count):
            self._send(session, len(self.applied[session]) + 1, confirms=0)

    def _send(self, session: int, number: int, confirms: int) -> None:
        applied = self.applied[session]
        confirms = min(confirms, len(applied), number)
        answer = apply(self.table, session, number, confirms)
        if session not in self.alive:
            assert answer == EXPIRED
        elif number == len(applied) + 1:
            assert answer == ok(session, number)
            applied.append(number)
            self.confirmed[session] = max(self.confirmed[session], confirms)
            self.alive.remove(session)
            self.alive.append(session)
            self.deadline[session] = self.time + self.ttl[session]
            self.kept[session] = [kept for kept in self.kept[session] if kept > confirms] + [number]
            if not self.keeps_live_replies:
                self._drop_oldest_replies()
        elif number > len(applied):
            assert answer == OUT_OF_ORDER
        elif number in self.kept[session]:
            assert answer == ok(session, number)
        else:
            is_awaited = self.keeps_live_replies and number > self.confirmed[session]
            assert answer == (DROPPED_REPLY if is_awaited else EXPIRED)

    def _is_over_limit(self) -> bool:
        return sum(len(ok(one, number)) for one in self.alive for number in self.kept[one]) > MAX_REPLY_BYTES

    def _drop_oldest_replies(self) -> None:
        for session in self.alive[:-1]:
            if self._is_over_limit():
                self.kept[session] = []

    def _drop_largest_silent_replies(self) -> None:
        last_used = {one: self.deadline[one] - self.ttl[one] for one in self.alive}
        silent = [one for one in self.alive if sum(sweep > last_used[one] for sweep in self.sweeps) > 3]
        replies = sorted((len(ok(one, number)), one, number) for one in silent for number in self.kept[one])
        while replies and self._is_over_limit():
            _, session, number = replies.pop()
            assert self.time - last_used[session] > MINUTE_MS
            self.kept[session].remove(number)

    @precondition(lambda self: self.alive)
    @rule(data=st.data())
    def a_client_ends_its_session(self, data: st.DataObject) -> None:
        session = data.draw(st.sampled_from(self.alive))
        assert self.table.close(session)
        self.alive.remove(session)

    @precondition(lambda self: self.alive)
    @rule(data=st.data())
    def a_client_asks_again_for_what_it_has_not_heard(self, data: st.DataObject) -> None:
        session = data.draw(st.sampled_from(self.alive))
        for number in self.kept[session]:
            assert apply(self.table, session, number) == ok(session, number), "a reply was lost to a retry"

    @rule(step=st.integers(-1, 4))
    def the_clock_of_the_log_goes_on(self, step: int) -> None:
        self.table.advance_time(self.time + step)
        self.time = max(self.time, self.time + step)
        self.alive = [session for session in self.alive if self.deadline[session] >= self.time]
        if self.time >= self.sweeps[-1] + SWEEP_INTERVAL_MS:
            self.sweeps.append(self.time)
            if self.keeps_live_replies:
                self._drop_largest_silent_replies()

    @rule(steps=st.lists(st.sampled_from((SWEEP_INTERVAL_MS // 2, SWEEP_INTERVAL_MS, 10 * MINUTE_MS)), min_size=2))
    def entries_are_logged_far_apart(self, steps: list[int]) -> None:
        for step in steps:
            self.the_clock_of_the_log_goes_on(step)

    @rule()
    def a_replica_starts_from_a_snapshot(self) -> None:
        other = SessionTable(MAX_SESSIONS, MAX_REPLY_BYTES)
        other.load(self.table.dump())
        assert other.digest() == self.table.digest()
        self.table = other
        self.sweeps = [0]

    @invariant()
    def each_number_was_applied_once_and_in_order(self) -> None:
        self.table.check()
        for session, applied in self.applied.items():
            expected = len(applied) if session in self.alive else None
            assert self.table.last_applied_request(session) == expected

    @invariant()
    def exactly_the_expected_replies_are_kept(self) -> None:
        for session in self.alive:
            answers = {number: apply(self.table, session, number) for number in self.applied[session]}
            assert [number for number, answer in answers.items() if answer == ok(session, number)] == self.kept[session]


def test_session_table_matches_its_model(seeds: Seeds) -> None:
    check_model(SessionTableModel, seeds(40, soak=400), steps=30)
