"""A snapshot is sent in chunks over a network that loses, repeats, delays and reorders them."""

import random
from functools import partial
from typing import BinaryIO
from unittest.mock import ANY

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rayraft.raft.types import AnyMessage, AppendEntries, InstallSnapshot, InstallSnapshotResponse, SnapshotMeta
from rayraft.replica.snapshots.transfer import (
    MAX_CHECKSUM_FAILURES,
    MAX_RESENDS,
    RATE_LIMIT_BURST_SECONDS,
    SnapshotReceiver,
    SnapshotSender,
    receive_chunk,
)
from rayraft.replica.snapshots.transfer_window import RESEND_AFTER_SECONDS
from rayraft.storage.memory import MemorySnapshotStore
from tests.planted import caught_by
from tests.replica.support import Caller, Group

META = SnapshotMeta(7, 2)
CHUNK = 10


def store_with(content: bytes, meta: SnapshotMeta = META) -> MemorySnapshotStore:
    def write(stream: BinaryIO) -> None:
        stream.write(content)

    store = MemorySnapshotStore()
    store.save(meta, write)
    return store


def order(meta: SnapshotMeta = META, *, term: int = 2, src: int = 1) -> InstallSnapshot:
    return InstallSnapshot(term, src, 2, meta)


def response(chunk: InstallSnapshot, held: int) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(chunk.term, chunk.dst, chunk.src, chunk.snapshot.index, held)


class Journey:
    """A sender, a receiver, and the network between them."""

    def __init__(self, content: bytes = bytes(range(95))) -> None:
        self.content = content
        self.source = store_with(content)
        self.target = MemorySnapshotStore()
        self.sender = SnapshotSender(self.source, CHUNK)
        self.receiver = SnapshotReceiver(self.target).receive
        self.now = 0.0
        self.restarts = 0
        self.arrived: SnapshotMeta | None = None
        self.wire: list[InstallSnapshot | InstallSnapshotResponse] = []

    def begin(self) -> None:
        assert self.sender.start(order())
        self.send()

    def send(self) -> None:
        chunks, given_up = self.sender.tick(self.now)
        assert given_up == []
        self.wire += chunks

    def deliver(self, message: InstallSnapshot | InstallSnapshotResponse) -> None:
        if isinstance(message, InstallSnapshot):
            held, whole = self.receiver(message)
            self.restarts += not held
            self.arrived = self.arrived or whole
            self.wire.append(response(message, held))
        else:
            self.sender.on_response(message)
            self.send()

    def wait(self) -> None:
        """Wait long enough for the sender to try again."""
        self.now += RESEND_AFTER_SECONDS
        self.send()

    def reset_resends(self) -> None:
        """Do not let the sender give up, which other tests are about."""
        for outgoing in self.sender.transfers_by_follower.values():
            outgoing.resends = 0

    def finish(self) -> None:
        """Finish the transfer on a network that works again."""
        for _ in range(1000):
            if self.wire:
                self.deliver(self.wire.pop(0))
            elif self.sender.transfers_by_follower:
                self.wait()
        assert self.arrived == META
        assert self.target.load(META).read() == self.content


def test_snapshot_is_reassembled_from_its_chunks_without_resends() -> None:
    journey = Journey()
    journey.begin()
    journey.finish()
    assert journey.now == 0.0, "nothing had to be sent again"


def test_duplicate_or_late_chunks_do_not_restart_the_transfer() -> None:
    journey = Journey()
    journey.begin()
    for _ in range(6):
        earlier = list(journey.wire)
        journey.deliver(journey.wire.pop(0))
        journey.wire += earlier
    journey.finish()
    assert not journey.restarts


@settings(max_examples=80, deadline=None)
@given(st.integers(0), st.lists(st.sampled_from(["deliver", "lose", "double", "shuffle", "wait"]), max_size=40))
def test_snapshot_arrives_intact_despite_loss_duplication_and_reordering(seed: int, events: list[str]) -> None:
    rng = random.Random(seed)
    journey = Journey()
    journey.begin()
    for event in events:
        wire = journey.wire
        if event == "wait" and journey.sender.transfers_by_follower:
            journey.reset_resends()
            journey.wait()
        elif event == "shuffle":
            rng.shuffle(wire)
        elif wire and event == "lose":
            wire.pop(rng.randrange(len(wire)))
        elif wire and event == "double":
            wire.append(rng.choice(wire))
        elif wire:
            journey.deliver(wire.pop(0))
        assert len(journey.wire) <= 60, "doubled messages must not multiply"
    journey.reset_resends()
    journey.finish()


def test_transfer_to_an_unresponsive_follower_is_aborted() -> None:
    journey = Journey()
    journey.begin()
    for _ in range(MAX_RESENDS):
        journey.wait()
    again, given_up = journey.sender.tick(journey.now + RESEND_AFTER_SECONDS)
    assert (again, given_up) == ([], [2])
    assert not journey.sender.transfers_by_follower


def test_transfer_is_aborted_if_its_snapshot_is_deleted() -> None:
    journey = Journey()
    journey.begin()
    journey.source.discard_except(SnapshotMeta(9, 2))
    journey.deliver(journey.wire.pop())
    answer = journey.wire.pop()
    assert isinstance(answer, InstallSnapshotResponse)
    journey.sender.on_response(answer)
    assert journey.sender.tick(0.0) == ([], [2])
    assert not journey.sender.start(order())


@pytest.mark.parametrize("size", [3, CHUNK, 95])
def test_corrupt_snapshot_is_rejected_and_resent_a_bounded_number_of_times(size: int) -> None:
    journey = Journey(bytes(size))
    name = (META.index, META.term)
    data = journey.source._saved[name]
    journey.source._saved[name] = data[:-1] + b"\x01"
    assert journey.sender.start(order())
    answers: list[bool | None] = []
    for _ in range(100):
        for chunk in journey.sender.tick(0.0)[0]:
            held, whole = journey.receiver(chunk)
            assert whole is None
            answers.append(journey.sender.on_response(response(chunk, held)))
    assert answers[-1] is False
    assert not any(answers), "it never arrives"
    assert not journey.sender.transfers_by_follower
    assert len(answers) == len(range(0, len(data), CHUNK)) * MAX_CHECKSUM_FAILURES, "it goes again once"


def test_responses_for_another_snapshot_or_follower_are_ignored() -> None:
    journey = Journey()
    journey.begin()
    for stranger in (InstallSnapshotResponse(2, 3, 1, META.index, 50), InstallSnapshotResponse(2, 2, 1, 6, 50)):
        assert not journey.sender.on_response(stranger)
        assert journey.sender.tick(0.0) == ([], [])
    journey.finish()


def test_chunks_of_two_leaders_that_saved_the_same_index_are_not_mixed() -> None:
    """Equal states may be pickled into different bytes of different length."""
    for other in (bytes(95), bytes(40), bytes(200)):
        target = MemorySnapshotStore()
        receiver = partial(receive_chunk, target)
        first = SnapshotSender(store_with(bytes(range(95))), CHUNK)
        second = SnapshotSender(store_with(other), CHUNK)
        assert first.start(order())
        for _ in range(3):
            for chunk in first.tick(0.0)[0]:
                first.on_response(response(chunk, receiver(chunk)[0]))
        assert second.start(order(term=3, src=3))
        whole = None
        for _ in range(100):
            for chunk in second.tick(0.0)[0]:
                held, whole = receiver(chunk)
                second.on_response(response(chunk, held))
        assert whole == META
        assert target.load(META).read() == other


def chunks_of(content: bytes, term: int = 2) -> list[InstallSnapshot]:
    store = store_with(content)
    total = store.size(META)
    return [InstallSnapshot(term, 1, 2, META, at, total, store.read(META, at, CHUNK)) for at in range(0, total, CHUNK)]


def test_reordered_chunks_need_no_resend() -> None:
    receiver, (first, *rest) = SnapshotReceiver(MemorySnapshotStore()), chunks_of(bytes(range(50)))
    assert [receiver.receive(chunk) for chunk in (first, *reversed(rest))][-1] == (first.total, META)


def test_buffered_out_of_order_chunks_are_dropped_on_a_leader_change() -> None:
    receiver, old, new = SnapshotReceiver(MemorySnapshotStore()), chunks_of(bytes(50)), chunks_of(bytes(50), term=3)
    for chunk in (old[0], old[2]):
        receiver.receive(chunk)
    assert receiver.receive(new[1]) == (2 * CHUNK, None)


def test_planted_reuse_of_an_old_leaders_buffered_chunks_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotReceiver, "_source", property(lambda _: ANY, lambda *_: None), raising=False)
    caught_by(test_buffered_out_of_order_chunks_are_dropped_on_a_leader_change)


def test_duplicate_chunk_after_completion_reports_the_snapshot_complete() -> None:
    journey = Journey()
    journey.begin()
    first = journey.wire[0]
    journey.finish()
    assert isinstance(first, InstallSnapshot)
    assert journey.receiver(first) == (first.total, META)


# --- at a pace --------------------------------------------------------------------------------------------------------


def check_transfers_keep_to_the_pace_and_take_turns() -> None:
    """Three followers that answer at once share 100 bytes per second."""
    content, rate, now = bytes(range(200)), 100, 50.0
    sender = SnapshotSender(store_with(content), CHUNK, rate)
    total = store_with(content).size(META)
    targets = {node: partial(receive_chunk, MemorySnapshotStore()) for node in (2, 3, 4)}
    held = dict.fromkeys(targets, 0)
    for node in targets:
        assert sender.start(InstallSnapshot(2, 1, node, META))
    turns = 0
    while sender.transfers_by_follower:
        chunks, given_up = sender.tick(now)
        assert given_up == []
        for chunk in chunks:
            held[chunk.dst], _ = targets[chunk.dst](chunk)
            sender.on_response(response(chunk, held[chunk.dst]))
        assert max(held.values()) - min(held.values()) <= CHUNK, "one is served before another"
        assert sum(held.values()) <= rate * (now - 50.0 + RATE_LIMIT_BURST_SECONDS) + CHUNK, "too fast"
        assert not sender.transfers_by_follower or sender.next_chunk_due_at > now, "a turn is missed"
        turns += 1
        now = max(now + 0.004, min(sender.next_chunk_due_at, now + 1.0))
    assert set(held.values()) == {total}
    assert now - 50.0 <= 3 * total / rate + 1, "too slow"
    assert turns > 3 * total / CHUNK / 2


def test_concurrent_transfers_share_the_rate_limit_fairly() -> None:
    check_transfers_keep_to_the_pace_and_take_turns()


def test_rate_limited_follower_is_not_timed_out_as_unresponsive() -> None:
    sender = SnapshotSender(store_with(bytes(95)), CHUNK, bytes_per_second=1)
    for node in (2, 3):
        assert sender.start(InstallSnapshot(2, 1, node, META))
    ([first], _) = sender.tick(0.0)
    sender.on_response(response(first, CHUNK))
    left = []
    for second in range(1, 60):
        chunks, given_up = sender.tick(float(second))
        left += [(chunk.dst, chunk.offset) for chunk in chunks]
        assert given_up == []
        for chunk in chunks:
            sender.on_response(response(chunk, chunk.offset + len(chunk.data)))
    assert left[:4] == [(3, 0), (2, CHUNK), (3, CHUNK), (2, 2 * CHUNK)]


def test_all_followers_get_a_chunk_at_once_without_a_rate_limit() -> None:
    sender = SnapshotSender(store_with(bytes(95)), CHUNK)
    for node in (2, 3, 4):
        assert sender.start(InstallSnapshot(2, 1, node, META))
    chunks, _ = sender.tick(0.0)
    assert [chunk.dst for chunk in chunks] == [2, 3, 4]


# --- in a group -------------------------------------------------------------------------------------------------------


def group_with_a_node_far_behind(**settings: int) -> tuple[Group, Caller, int]:
    group = Group(snapshot_entries=10, snapshot_trailing=0, chunk_bytes=50, **settings)
    leader = group.elect()
    caller = Caller(group, leader)
    behind = group.followers()[-1].raft.id
    group.cut = {behind}
    for n in range(25):
        caller.run(leader, "put", f"key-{n}", "v" * 20)
    return group, caller, behind


def stop_in_the_middle(group: Group, behind: int) -> None:
    """Deliver the first chunks and no more."""
    passed = 0

    def lose(message: object) -> bool:
        nonlocal passed
        passed += isinstance(message, InstallSnapshot)
        return isinstance(message, InstallSnapshot) and passed > 3

    group.lose = lose
    group.cut = set()
    group.until(lambda: passed > 3)
    assert group[behind].status().counters.snapshots_installed == 0


def test_snapshot_transfer_completes_after_a_leader_change() -> None:
    group, caller, behind = group_with_a_node_far_behind()
    stop_in_the_middle(group, behind)
    old = group.elect()
    group.cut = {old.raft.id}
    group.lose = lambda message: False
    new = group.elect()
    assert new.raft.id != behind
    caller.run(new, "put", "late", 1)
    group.cut = set()
    group.until(group.all_equal, seconds=60)
    assert group[behind].status().counters.snapshots_installed >= 1


def test_follower_catches_up_if_the_leader_snapshots_during_a_transfer() -> None:
    group, caller, behind = group_with_a_node_far_behind()
    stop_in_the_middle(group, behind)
    leader = group.elect()
    before = leader.status().snapshot
    for n in range(15):
        caller.run(leader, "put", f"more-{n}", "v" * 20)
    assert leader.status().snapshot > before
    group.lose = lambda message: False
    group.until(group.all_equal, seconds=60)


def check_a_newer_snapshot_does_not_end_a_transfer() -> None:
    """The snapshot that is being sent is kept until it has arrived, or a slow follower would never get a whole one."""
    group, caller, behind = group_with_a_node_far_behind()
    stop_in_the_middle(group, behind)
    leader = group.elect()
    store, old = group.snapshots[leader.raft.id], leader._store.snapshot()
    while leader.status().snapshot == old.index:
        caller.run(leader, "put", "more", "v" * 20)
    assert store.size(old) > 0
    offsets: list[int] = []

    def watch(message: AnyMessage) -> bool:
        if isinstance(message, InstallSnapshot) and message.data and message.snapshot == old:
            offsets.append(message.offset)
        return False

    group.lose = watch
    group.until(lambda: group[behind].status().counters.snapshots_installed, seconds=60)
    assert offsets, "the old one was not sent to its end"
    assert 0 not in offsets, "it began anew"
    group.until(group.all_equal, seconds=60)
    newer = leader.status().snapshot
    while leader.status().snapshot == newer:
        caller.run(leader, "put", "more", "v" * 20)
    with pytest.raises(KeyError):
        store.size(old)


def test_newer_snapshot_does_not_abort_a_running_transfer() -> None:
    check_a_newer_snapshot_does_not_end_a_transfer()


def test_leader_keeps_an_old_snapshot_only_while_it_is_being_sent() -> None:
    group, caller, behind = group_with_a_node_far_behind()
    stop_in_the_middle(group, behind)
    leader = group.elect()
    store, recorded = group.snapshots[leader.raft.id], [leader.recorded_snapshot]
    while len(recorded) < 4:
        caller.run(leader, "put", "more", "v" * 20)
        if leader.recorded_snapshot != recorded[-1]:
            recorded.append(leader.recorded_snapshot)
    sent, *unused, newest = recorded
    assert min(store.size(sent), store.size(newest)) > 0
    for snapshot in unused:
        with pytest.raises(KeyError):
            store.size(snapshot)
    group.lose = lambda _: False
    group.until(group.all_equal, seconds=60)
    assert leader.recorded_snapshot == newest
    with pytest.raises(KeyError):
        store.size(sent)


def test_snapshot_transfer_in_a_group_respects_the_rate_limit() -> None:
    group, _, behind = group_with_a_node_far_behind(snapshot_bytes_per_second=200)
    leader = group.elect()
    size, begin = group.snapshots[leader.raft.id].size(leader._store.snapshot()), group.now
    group.cut = set()
    group.until(group.all_equal, seconds=60)
    assert group[behind].status().counters.snapshots_installed == 1
    assert group.now - begin >= (size - 50) / 200 - RATE_LIMIT_BURST_SECONDS


def test_snapshot_transfer_completes_after_a_follower_crash() -> None:
    group, _, behind = group_with_a_node_far_behind()
    stop_in_the_middle(group, behind)
    group.kill(behind)
    group.lose = lambda message: False
    for _ in range(20):
        group.step()
    group.start(behind)
    group.until(group.all_equal, seconds=60)


def check_a_transfer_goes_on_where_a_follower_that_started_anew_has_got_to() -> None:
    group, _, behind = group_with_a_node_far_behind()
    stop_in_the_middle(group, behind)
    meta = group.elect()._store.snapshot()
    held = group.snapshots[behind].receive(meta, -1, b"")
    assert held >= CHUNK
    del group.replicas[behind]  # its process ends, its disk stays
    group.start(behind)
    answers: list[int] = []

    def watch(message: AnyMessage) -> bool:
        if isinstance(message, InstallSnapshotResponse) and message.index == meta.index:
            answers.append(message.offset)
        return False

    group.lose = watch
    group.until(group.all_equal, seconds=60)
    assert min(answers) >= held
    assert group[behind].status().counters.snapshots_installed >= 1


def test_snapshot_transfer_resumes_at_its_offset_after_a_follower_restart() -> None:
    check_a_transfer_goes_on_where_a_follower_that_started_anew_has_got_to()


@pytest.mark.parametrize("seed", range(5))
def test_lagging_follower_catches_up_by_snapshot_on_a_lossy_network(seed: int) -> None:
    rng = random.Random(seed)
    group, _, _ = group_with_a_node_far_behind()
    group.lose = lambda message: not isinstance(message, AppendEntries) and rng.random() < 0.3
    group.cut = set()
    group.until(group.all_equal, seconds=200)
