"""Concurrent callers share log entries and ReadIndex rounds, and nobody waits for a caller that is not coming."""

from collections.abc import Callable, Iterable

import pytest

from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import SESSION_ID_BYTES, Consistency, Status, encode_queries, pack_calls
from rayraft.raft.reads import FOREVER
from rayraft.replica import Replica
from rayraft.replica.fragmenting import MAX_WHOLE_BYTES, Fragmenter
from rayraft.replica.group_commit import MAX_COLLECTED_CALLERS, MAX_HELD_BYTES, MAX_HOLD_SECONDS, is_quorum_near
from tests.replica.support import Caller, Group, ask, result_of, status_of

LONGEST_COLLECTION = 0.007  # for the callers of a `Load`
Send = Callable[[int], list[bytes]]


class Load:
    """Callers with one request in flight each, which arrive 0.1 ms apart."""

    def __init__(self, callers: int = 12, max_clock_drift: float | None = None) -> None:
        self.group = Group(max_clock_drift=max_clock_drift)
        self.leader: Replica = self.group.elect()
        self.callers = [Caller(self.group, self.leader) for _ in range(callers)]
        self.leader.set_group_commit(True)

    def put(self, caller: int, value: object = 1) -> list[bytes]:
        return self.callers[caller].submit(self.leader, "put", "key", value)

    def get(self, caller: int) -> list[bytes]:
        replies: list[bytes] = []
        name = self.callers[caller].session.to_bytes(SESSION_ID_BYTES, "little")
        self.leader.query(encode_queries(pack_calls([encode_call("get", ("key",), {})])), replies.append, name)
        return replies

    def arrive(self, send: Send, callers: Iterable[int]) -> list[list[bytes]]:
        replies = []
        for caller in callers:
            replies.append(send(caller))
            self.group.step(0.0001)
            self.leader.check()
        return replies

    def overlap(self, send: Send) -> None:
        """Make all callers known as concurrent."""
        for _ in range(2):
            replies = [send(caller) for caller in range(len(self.callers))]
            self.group.step(0.0001)
            assert all(replies)


@pytest.fixture
def load() -> Load:
    return Load()


@pytest.fixture(params=["put", "get"])
def send(load: Load, request: pytest.FixtureRequest) -> Send:
    return getattr(load, request.param)


def test_lone_caller_and_callers_that_take_turns_never_wait(load: Load, send: Send) -> None:
    for caller in [0, 0, 0, 1, 2, 1, 2, 1, 2]:
        assert all(load.arrive(send, [caller]))


def test_lone_caller_keeps_its_pipeline(load: Load) -> None:
    load.group.isolate_leader()
    last = load.leader.raft.log.last
    load.arrive(load.put, [0] * 5)
    assert load.leader.raft.log.last == last + 5


def test_batch_starts_when_the_last_caller_returns(load: Load, send: Send) -> None:
    load.overlap(send)
    syncs = load.leader.counters.syncs
    for _ in range(5):
        early = load.arrive(send, range(11))
        assert not any(early)
        assert {*map(status_of, [*early, *load.arrive(send, [11])])} == {Status.OK}
    assert load.leader.counters.syncs - syncs == (5 if send == load.put else 0)


@pytest.mark.parametrize("kind", ["put", "get"])
def test_full_batch_starts_while_other_callers_are_still_on_their_way(kind: str) -> None:
    load = Load(callers=32)
    send = getattr(load, kind)
    load.overlap(send)
    early = load.arrive(send, range(MAX_COLLECTED_CALLERS - 1))
    assert not any(early)
    assert all([*early, *load.arrive(send, [MAX_COLLECTED_CALLERS - 1])])


def test_callers_that_alternate_commands_and_reads_do_not_wait_for_each_other(load: Load) -> None:
    load.overlap(load.put)
    load.overlap(load.get)
    assert all([*load.arrive(load.put, range(6)), *load.arrive(load.get, range(6, 12))])


def test_few_callers_that_alternate_commands_and_reads_do_not_wait_for_each_other() -> None:
    load = Load(callers=6)
    load.overlap(load.put)
    load.overlap(load.get)
    assert not load.leader.writes.collector.has_crowd
    assert all([*load.arrive(load.put, range(3)), *load.arrive(load.get, range(3, 6))])


def test_crowd_shares_one_exchange_between_its_commands_and_reads(load: Load) -> None:
    load.overlap(load.put)
    for number in range(5):
        last = load.leader.raft.log.last
        order = [(caller + 5 * number) % 12 for caller in range(12)]
        early = [*load.arrive(load.get, order[:6]), *load.arrive(load.put, order[6:11])]
        assert not any(early)
        assert {*map(status_of, [*early, *load.arrive(load.put, order[11:])])} == {Status.OK}
        assert load.leader.raft.log.last == last + 1


def test_read_that_joins_commands_needs_a_quorum(load: Load) -> None:
    load.overlap(load.put)
    load.group.isolate_leader()
    replies = load.arrive(load.get, range(12))
    load.group.until(lambda: all(replies))
    assert {*map(status_of, replies)} == {Status.NOT_LEADER}


def test_reads_do_not_join_commands_on_a_slow_disk(load: Load) -> None:
    load.overlap(load.put)
    load.leader.writes.sync_policy.force_background()
    assert all(load.arrive(load.get, [0]))


def test_caller_that_left_is_awaited_only_once(load: Load, send: Send) -> None:
    load.overlap(send)
    replies = load.arrive(send, range(11))
    assert load.leader.next_deadline <= load.group.now + LONGEST_COLLECTION
    load.group.step(LONGEST_COLLECTION)
    assert all(replies)
    assert all(load.arrive(send, range(11)))


def test_callers_that_do_not_return_at_once_are_rarely_awaited(load: Load, send: Send) -> None:
    waits = 0
    for _ in range(100):
        load.overlap(send)
        waits += not all(load.arrive(send, [0]))
        load.group.step(LONGEST_COLLECTION)
    assert waits < 15


def test_callers_that_trickle_in_do_not_prolong_the_wait(load: Load, send: Send) -> None:
    load.overlap(send)
    [first] = load.arrive(send, [0])
    for caller in (1, 2):
        load.group.step(0.0008)
        load.arrive(send, [caller])
    assert first


def test_requests_wait_for_the_entry_in_flight_but_not_forever(load: Load) -> None:
    load.group.isolate_leader()
    last = load.leader.raft.log.last
    load.arrive(load.put, range(12))
    assert load.leader.raft.log.last == last + 1
    load.group.step(MAX_HOLD_SECONDS)
    assert load.leader.raft.log.last == last + 2


def test_large_request_is_not_held(load: Load) -> None:
    load.overlap(load.put)
    assert all(load.arrive(lambda caller: load.put(caller, bytes(MAX_HELD_BYTES)), [0]))


def test_requests_do_not_wait_for_a_request_that_is_being_fragmented(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Fragmenter, "is_ready", False)
    [large] = load.arrive(lambda caller: load.put(caller, bytes(MAX_WHOLE_BYTES)), [0])
    small = load.arrive(load.put, range(1, 12))
    load.group.step(LONGEST_COLLECTION)
    assert all(small)
    assert not large


def test_other_read_modes_are_not_held() -> None:
    load = Load(max_clock_drift=0.01)
    load.overlap(load.get)
    for reads in (Consistency.LEASE, Consistency.FOLLOWER):
        assert all(load.arrive(lambda _, reads=reads: ask(load.leader, "get", "key", reads=reads), [0]))  # type: ignore[misc]


def test_held_read_sees_a_write_that_was_acknowledged_meanwhile(load: Load) -> None:
    load.overlap(load.get)
    [held] = load.arrive(load.get, [0])
    assert all(load.arrive(lambda caller: load.put(caller, "new"), [1]))
    load.group.step(LONGEST_COLLECTION)
    assert result_of(held) == "new"


def test_deposed_leader_rejects_held_requests_once(load: Load, send: Send) -> None:
    load.overlap(send)
    replies = load.arrive(send, range(3))
    load.leader.raft.become_follower(load.leader.raft.term + 1, 0)
    load.group.step(0)
    assert {*map(status_of, replies)} == {Status.NOT_LEADER}
    assert load.leader.writes.collector.due_at == load.leader.reads.collector.due_at == FOREVER


def test_slow_network_keeps_its_pipeline(load: Load) -> None:
    raft = load.leader.raft
    near, far = raft.progress
    assert is_quorum_near(raft, {near: 0.0001, far: 0.005})
    assert not is_quorum_near(raft, {near: 0.005, far: 0.005})
    load.group.cut = {near}
    load.group.rest(1.5)
    assert not is_quorum_near(raft, {near: 0.0001, far: 0.005})

    load.leader.set_group_commit(False)
    load.group.isolate_leader()
    last = raft.log.last
    load.arrive(load.put, range(12))
    assert raft.log.last == last + 12
