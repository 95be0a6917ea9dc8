"""Pieces follow the rate of the path, and not its delay."""

import pytest

from rayraft.util.piece_window import MAX_PIECE_BYTES, MAX_PIECES_IN_FLIGHT, MAX_QUEUE_SECONDS, PieceWindow


def last_latency(window: PieceWindow, bytes_per_second: float, delay: float, pieces: int = 200) -> float:
    """Send pieces over a path that has this rate and then this delay. Return how long the last one took."""
    now = idle_at = sent_at = 0.0
    arrivals: list[float] = []
    for number in range(pieces + MAX_PIECES_IN_FLIGHT):
        if number >= MAX_PIECES_IN_FLIGHT:
            oldest = window.in_flight[0]
            now, sent_at = arrivals[oldest.number], oldest.sent_at
            window.on_acknowledged(oldest.number, now)
        if number < pieces:
            idle_at = max(idle_at, now) + window.piece_bytes / bytes_per_second
            arrivals.append(idle_at + delay)
            window.on_sent(number, window.piece_bytes, now)
    return now - sent_at


@pytest.mark.parametrize("delay", [0.0001, 0.1, 1.5])
def test_fast_path_gets_the_largest_pieces_whatever_its_delay(delay: float) -> None:
    last_latency(window := PieceWindow(), 1e9, delay)
    assert window.piece_bytes == MAX_PIECE_BYTES


@pytest.mark.parametrize("rate", [2e5, 1e6, 1e7])
@pytest.mark.parametrize("was_fast", [False, True])
def test_slow_path_is_kept_busy_with_a_short_queue(rate: float, was_fast: bool) -> None:
    window = PieceWindow()
    if was_fast:
        last_latency(window, 1e9, 0.0)
    assert MAX_QUEUE_SECONDS / 2 < last_latency(window, rate, 0.001) < 3 * MAX_QUEUE_SECONDS
