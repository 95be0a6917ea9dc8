"""Send lookups among the commands that they follow (`rayraft.machine.streamed_queries`), and take them out again."""

from collections.abc import Callable
from itertools import count, groupby
from time import monotonic
from typing import Any

from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.requests.lane import ANY_METHOD
from rayraft.client.results import Packet, Reply, Result, unlogged
from rayraft.errors import RayraftError
from rayraft.machine.calls import Raised
from rayraft.machine.streamed_queries import STREAM_PROBE, from_streamed, is_streamed

PAUSE_SECONDS = 10.0  # without streaming, after the group has failed the probe or declined a query


class QueryStreaming:
    """Learns whether one client's group runs streamed queries.

    It needs no lock: a race can only repeat the probe, or stream one more query that the group declines.
    """

    def __init__(self) -> None:
        self._is_on = False
        self._probe: Result | None = None
        self._next_probe_at = 0.0

    def is_on(self, send: Callable[[bytes, float], Result], timeout_s: float) -> bool:
        """Return whether a query may be streamed now. If that is unknown, ``send`` a probe without waiting for it."""
        if self._is_on:
            return True
        probe = self._probe
        if probe is None and monotonic() >= self._next_probe_at:
            self._probe = unlogged(send(STREAM_PROBE, timeout_s))
        elif probe is not None and probe.done():
            self.pause()
            self._is_on = _has_succeeded(probe)
        return self._is_on

    def pause(self) -> None:
        self._is_on = False
        self._probe = None
        self._next_probe_at = monotonic() + PAUSE_SECONDS


def _has_succeeded(probe: Result) -> bool:
    try:
        return probe.result() is True
    except RayraftError:
        return False


def unmix(whole: Packet, answered: int = 0) -> list[tuple[Reads | None, Packet]]:
    """Split a packet into runs of commands and runs of ordinary queries, in order. It completes when they all do.

    The first ``answered`` calls, if any, stay together as the first run.
    """
    calls = whole.seal()
    runs: list[tuple[Reads | None, list[bytes]]] = [(None, calls[:answered])] if answered else []
    for are_queries, group in groupby(calls[answered:], is_streamed):
        run = [*group]
        runs.append((LINEARIZABLE, [*map(from_streamed, run)]) if are_queries else (None, run))
    parts = [(reads, _part_of(whole, run)) for reads, run in runs]
    ended = count(1)

    def on_end() -> None:
        if next(ended) == len(parts):
            whole.complete(Reply(decoded=[result for _, part in parts for result in _raw_results(part)]))

    for _, part in parts:
        part.on_complete = on_end
    return parts.copy()  # `on_end` needs the original


def _part_of(whole: Packet, calls: list[bytes]) -> Packet:
    part = Packet(whole.node_errors, deadline=whole.deadline, must_deliver=whole.must_deliver)
    for call in calls:
        part.add(call, whole.max_timeout)
    part.call_counts[ANY_METHOD] = len(calls)
    part.mark_retrieved()  # ``whole`` gets its errors
    return part


def _raw_results(part: Packet) -> list[Any]:
    if part.error is not None:
        return [Raised.of(part.error)] * len(part.calls)
    return part.results()
