"""Snapshot transfers over a link with delay and limited bandwidth, in virtual time."""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from rayraft.raft.types import InstallSnapshot, InstallSnapshotResponse, SnapshotMeta
from rayraft.replica.snapshots import transfer_window
from rayraft.replica.snapshots.transfer import CHUNK_BYTES, RATE_LIMIT_BURST_SECONDS, SnapshotSender
from rayraft.replica.snapshots.transfer_window import MAX_CHUNK_SECONDS, MAX_WINDOW_CHUNKS, TransferWindow
from tests.planted import caught_by

MIB = 1 << 20
META = SnapshotMeta(7, 2)


@dataclass
class Transfer:
    """A transfer to a follower of an older release, which stores only the chunk that continues its data."""

    total: int
    round_trip: float
    bandwidth: float = 1e10
    rate_limit: int = 0
    loss: float = 0.0
    duplication: float = 0.0
    jitter: float = 0.0
    truncate_at: float = float("inf")  # when the follower loses half of its data
    seconds: float = 0.0
    sent_bytes: int = 0
    longest_queue: float = 0.0  # seconds that a heartbeat would have waited behind chunks

    def size(self, meta: SnapshotMeta) -> int:
        return self.total

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> range:
        return range(min(length, self.total - offset))  # only the length matters

    def run(self) -> Transfer:
        store: Any = self
        sender, rng, numbers = (
            SnapshotSender(store, bytes_per_second=self.rate_limit),
            random.Random(1),
            itertools.count(),
        )
        wire: list[tuple[float, int, InstallSnapshot | InstallSnapshotResponse]] = []
        now, link_free_at, held = 0.0, 0.0, 0

        def transmit(message: InstallSnapshot | InstallSnapshotResponse, at: float) -> None:
            for _ in range((rng.random() >= self.loss) + (rng.random() < self.duplication)):
                heapq.heappush(wire, (at + self.round_trip / 2 + rng.random() * self.jitter, next(numbers), message))

        assert sender.start(InstallSnapshot(2, 1, 2, META))
        while sender.transfers_by_follower:
            chunks, aborted = sender.tick(now)
            assert not aborted
            for chunk in chunks:
                link_free_at = max(link_free_at, now) + len(chunk.data) / self.bandwidth
                self.longest_queue = max(self.longest_queue, link_free_at - now)
                self.sent_bytes += len(chunk.data)
                transmit(chunk, link_free_at)
            assert len(wire) <= 8 * MAX_WINDOW_CHUNKS
            now = min(now + 0.02, sender.next_chunk_due_at, wire[0][0] if wire else now + 1)
            if now >= self.truncate_at:
                held, self.truncate_at = held // 2, float("inf")
            while wire and wire[0][0] <= now:
                message = heapq.heappop(wire)[2]
                if isinstance(message, InstallSnapshot):
                    held += len(message.data) * (message.offset == held)
                    transmit(InstallSnapshotResponse(2, 2, 1, META.index, held), now)
                else:
                    assert sender.on_response(message) is not False
        assert held == self.total
        self.seconds = now
        return self


def test_high_latency_link_carries_many_chunks_per_round_trip() -> None:
    transfer = Transfer(256 * MIB, 0.05).run()
    assert transfer.seconds / 0.05 < 512 / MAX_WINDOW_CHUNKS + 10
    assert transfer.sent_bytes == transfer.total


def test_high_latency_transfer_reaches_but_does_not_exceed_the_rate_limit() -> None:
    transfer = Transfer(256 * MIB, 0.05, rate_limit=64 * MIB).run()
    assert 4 - RATE_LIMIT_BURST_SECONDS <= transfer.seconds < 4.5


def test_heartbeats_do_not_queue_long_behind_snapshot_chunks() -> None:
    for bandwidth, round_trip in itertools.product((0.1, 1, 5, 20, 50), (0.001, 0.05, 0.2)):
        transfer = Transfer(int(20 * bandwidth * MIB), round_trip, bandwidth * MIB).run()
        assert transfer.longest_queue <= 2 * MAX_CHUNK_SECONDS
        assert transfer.sent_bytes == transfer.total


def test_low_latency_link_queues_only_one_snapshot_chunk() -> None:
    assert Transfer(64 * MIB, 0.0003, 100 * MIB).run().longest_queue < 1.5 * CHUNK_BYTES / (100 * MIB)


def test_snapshot_chunks_are_still_pipelined_when_the_round_trip_exceeds_the_timeout() -> None:
    assert Transfer(64 * MIB, 1.5).run().seconds / 1.5 < 25


def test_duplicated_messages_cause_few_extra_chunk_resends() -> None:
    transfer = Transfer(64 * MIB, 0.05, duplication=0.3).run()
    assert transfer.sent_bytes < 1.1 * transfer.total


@pytest.mark.parametrize("fault", [{"loss": 0.02}, {"jitter": 0.01}, {"truncate_at": 0.6}])
def test_snapshot_transfer_on_a_faulty_link_needs_at_most_about_one_round_trip_per_chunk(fault: dict[str, Any]) -> None:
    transfer = Transfer(128 * MIB, 0.05, **fault).run()
    assert transfer.seconds / (0.05 + transfer.jitter) < 1.2 * 256
    assert transfer.sent_bytes < 2.5 * transfer.total


def test_first_snapshot_chunk_is_sent_alone_regardless_of_the_window_size() -> None:
    window = TransferWindow(10)
    window.size = 8
    window.on_sent(10, 0.0)
    assert not window.is_open


def rewind_at_once(self: TransferWindow, offset: int, on_response: Any = TransferWindow.on_response) -> bool:
    if not (progress := bool(on_response(self, offset))):
        self.rewind()
    return progress


@pytest.mark.parametrize(
    ("owner", "name", "bug", "check"),
    [
        (transfer_window, "MAX_WINDOW_CHUNKS", 1, test_high_latency_link_carries_many_chunks_per_round_trip),
        (transfer_window, "MAX_CHUNK_SECONDS", 1e9, test_heartbeats_do_not_queue_long_behind_snapshot_chunks),
        (transfer_window, "MAX_QUEUE_SECONDS", 1e9, test_heartbeats_do_not_queue_long_behind_snapshot_chunks),
        (
            SnapshotSender,
            "_charge_rate_limit",
            lambda *_: None,
            test_high_latency_transfer_reaches_but_does_not_exceed_the_rate_limit,
        ),
        (TransferWindow, "on_response", rewind_at_once, test_duplicated_messages_cause_few_extra_chunk_resends),
        (TransferWindow, "is_open", True, test_first_snapshot_chunk_is_sent_alone_regardless_of_the_window_size),
    ],
)
def test_transfer_window_checks_catch_each_planted_bug(
    owner: object, name: str, bug: object, check: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, bug)
    caught_by(check)
