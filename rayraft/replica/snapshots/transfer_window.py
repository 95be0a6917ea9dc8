"""Flow control for one snapshot transfer: the offset, size and timing of the next chunk."""

from collections import deque
from typing import NamedTuple

RESEND_AFTER_SECONDS = 1.0  # seconds without progress; longer if a round trip takes more than half of this
MAX_RESEND_AFTER_SECONDS = 4.0
MIN_PAUSE_SECONDS = 0.02  # the shortest wait for the chunks in flight after a response without progress
GROWTH_DELAY_CHUNKS = 16  # after a rewind to one chunk, for links that reorder nearly every pair
MAX_WINDOW_CHUNKS = 16  # well below the transport's limits, beyond which it would drop heartbeats too
MIN_CHUNK_BYTES = 8 << 10  # the size of the first chunk, which measures the round trip of the idle link
MAX_CHUNK_GROWTH = 4  # factor per round trip
MAX_CHUNK_SECONDS = 0.2  # how long one chunk may occupy a slow link
MAX_QUEUE_SECONDS = 0.05  # how much a window of several chunks may add to the round trip


class SentChunk(NamedTuple):
    end: int
    sent_at: float
    in_flight: int  # the number of chunks in flight when it was sent, including itself
    is_resent: bool  # if so, a response may belong to either copy


class TransferWindow:
    """A go-back-N sliding window. A follower stores chunks only in sequence, and responds with its byte count.

    Heartbeats share the link with the chunks, so the window is sized by delay rather than by loss.

    1. The window grows only while the chunks add less than one idle round trip, and less than `MAX_QUEUE_SECONDS`.
    2. On a slow link, one chunk is in flight, sized to take about `MAX_CHUNK_SECONDS`.
    3. A response without progress never triggers a chunk, so duplicates cannot multiply. It pauses the transfer until
       the chunks in flight are acknowledged or have had time to arrive.
    4. The chunk at offset 0 travels alone. A response of 0 after the last chunk thus means that the follower has
       discarded the snapshot, not that a chunk overtook the first.
    """

    def __init__(self, max_chunk_bytes: int) -> None:
        self._max_chunk_bytes = max_chunk_bytes
        self._min_chunk_bytes = self.chunk_bytes = min(MIN_CHUNK_BYTES, max_chunk_bytes)
        self.size = 1  # chunks
        self._growth_delay = 0  # chunks
        self.next_offset = 0
        self._acknowledged = 0
        self._last_reported = 0  # below `_acknowledged` if responses were reordered or the follower lost data
        self._highest_sent = 0
        self._in_flight: deque[SentChunk] = deque()
        self._arrived: list[SentChunk] = []  # acknowledged since the last `measure`
        self._is_paused = False
        self._started_at = self._waiting_since = 0.0
        self._idle_round_trip: float | None = None
        self._round_trip = 0.0  # the latest measurement

    @property
    def is_open(self) -> bool:
        """Whether another chunk may be sent."""
        return not self._is_paused and len(self._in_flight) < (self.size if self._acknowledged else 1)

    def on_sent(self, size: int, now: float) -> None:
        if not self._highest_sent:
            self._started_at = now
        if not self._in_flight:
            self._waiting_since = now
        is_resent = self.next_offset < self._highest_sent
        self.next_offset += size
        self._highest_sent = max(self._highest_sent, self.next_offset)
        self._in_flight.append(SentChunk(self.next_offset, now, len(self._in_flight) + 1, is_resent))

    def on_response(self, offset: int) -> bool:
        """Record that the follower has ``offset`` bytes. Return whether that is progress."""
        self._last_reported = offset
        if offset <= self._acknowledged:
            self._is_paused = bool(self._in_flight)
            return False
        self._acknowledged, self.next_offset = offset, max(self.next_offset, offset)
        while self._in_flight and self._in_flight[0].end <= offset:
            self._arrived.append(self._in_flight.popleft())
        if not self._in_flight:
            self._is_paused = False
        return True

    def measure(self, now: float) -> None:
        """Resize the window and the chunks from the responses since the last call."""
        if not self._arrived:
            return
        newest, count = self._arrived[-1], len(self._arrived)
        self._arrived.clear()
        self._waiting_since = now
        if not newest.is_resent:
            self._resize(now - newest.sent_at, newest.in_flight, count)
        elif self._idle_round_trip is None:  # an upper bound, in case every round trip exceeds the timeout
            self._idle_round_trip = self._round_trip = now - self._started_at

    def _resize(self, round_trip: float, in_flight: int, arrived: int) -> None:
        idle = round_trip if self._idle_round_trip is None else min(self._idle_round_trip, round_trip)
        self._idle_round_trip, self._round_trip = idle, round_trip
        allowed = idle + min(idle, MAX_QUEUE_SECONDS)
        if round_trip > allowed:
            self.size = max(1, min(self.size, int(in_flight * allowed / round_trip)))
        elif self._growth_delay > 0:
            self._growth_delay -= arrived
        elif self.chunk_bytes == self._max_chunk_bytes:
            # A window that the rate limit leaves unused is untested, so it does not grow.
            self.size = max(self.size, min(self.size + arrived, 2 * in_flight, MAX_WINDOW_CHUNKS))
        if in_flight == 1:
            self._scale_chunks(min(MAX_CHUNK_GROWTH, MAX_CHUNK_SECONDS / max(round_trip - idle, 1e-6)))

    def _scale_chunks(self, factor: float) -> None:
        self.chunk_bytes = max(self._min_chunk_bytes, min(self._max_chunk_bytes, int(self.chunk_bytes * factor)))

    def is_overdue(self, now: float) -> bool:
        """Return whether the chunks in flight count as lost."""
        timeout = max(MIN_PAUSE_SECONDS, min(2 * self._round_trip, MAX_RESEND_AFTER_SECONDS))
        if not self._is_paused or self._idle_round_trip is None:
            timeout = max(timeout, RESEND_AFTER_SECONDS)
        return bool(self._in_flight) and now - self._waiting_since >= timeout

    def rewind(self) -> None:
        """Resume at the offset that the follower last reported, with one chunk if it has stopped responding."""
        if self._is_paused and self.size // 2 <= 1:
            self._growth_delay = GROWTH_DELAY_CHUNKS
        self.size = max(1, self.size // 2) if self._is_paused else 1
        self.next_offset = self._acknowledged = self._last_reported
        self._in_flight.clear()
        self._is_paused = False
