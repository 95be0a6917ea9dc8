"""The latency breakdown of one command, from the call until its caller has the result."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from rayraft.errors import BadConfiguration
from rayraft.machine.wire.spans import FollowerSteps, LeaderSteps

log = logging.getLogger("rayraft")
STEPS: Final = {
    "encoding": "the client encodes the arguments",
    "queue": "the client queues the command, because others are in flight or expected shortly",
    "link": "the request and reply are in transit, and the receiving processes wake up",
    "turn": "the leader receives the request and sends its entry to the followers",
    "write": "the leader writes the entry to its log",
    "sync": "the leader syncs its log to disk",
    "followers": "the leader waits until a majority has synced the entry",
    "apply": "the leader applies the command to its object",
    "answer": "the client decodes the reply and wakes the caller",
}
# The display name of each span, for all human-readable output. Attributes, metric names and JSON use the keys.
SPAN_LABELS: Final = {
    "encoding": "encode",
    "queue": "client queue",
    "link": "network",
    "turn": "event loop",
    "write": "log write",
    "sync": "fsync",
    "followers": "quorum wait",
    "apply": "apply",
    "answer": "decode",
}


@dataclass(frozen=True, slots=True)
class Trace:
    """The consecutive spans of one command, in seconds. Its string form shows their display names and milliseconds.

    ``follower`` holds the timings of the follower that completed the majority, which overlap ``write``, ``sync`` and
    ``followers``. It is None in a single-node group. When processes use Ray remote calls instead of links, the spans
    from ``turn`` to ``apply`` are included in ``link``.
    """

    method: str
    encoding: float
    queue: float
    link: float
    turn: float
    write: float
    sync: float
    followers: float
    apply: float
    answer: float
    follower: FollowerSteps | None = None
    attempts: int = 1  # times the request was sent; it is resent after a lost connection or a leader change

    @property
    def steps(self) -> dict[str, float]:
        """The duration of each span in seconds, by attribute name and in order."""
        return {name: getattr(self, name) for name in STEPS}

    @property
    def total(self) -> float:
        """The latency of the command in seconds: the sum of its spans."""
        return sum(self.steps.values())

    def __str__(self) -> str:
        sent = f", sent {self.attempts} times" if self.attempts > 1 else ""
        steps = ", ".join(f"{SPAN_LABELS[name]} {1000 * seconds:.2f}" for name, seconds in self.steps.items())
        return f"{self.method} {1000 * self.total:.2f} ms{sent}: {steps}"


type TraceCallback = Callable[[Trace], Any]


def trace_callback(trace: Any) -> TraceCallback | None:
    """Return the callback for a handle's ``trace`` option. Raise BadConfiguration if the option is invalid."""
    if trace is True:
        return print
    if trace is False:
        return None
    if not callable(trace):
        raise BadConfiguration(f"trace must be True, False or a function that takes a Trace, not {trace!r}")
    return trace  # type: ignore[no-any-return]


class CommandTrace:
    """Times one command while it is in flight.

    1. ``on_trace`` is called once: when the caller has the result or, if no caller is waiting, when the reply arrives.
       A command without a reply produces no trace.
    """

    __slots__ = (
        "_encoded_at",
        "_method",
        "_on_trace",
        "_replied_at",
        "_sent_at",
        "_started_at",
        "attempts",
        "caller_waits",
        "leader_spans",
    )

    def __init__(self, method: str, on_trace: TraceCallback, *, waits: bool) -> None:
        """``waits`` means that the caller waits for the reply and will call `end`."""
        self._method, self._on_trace, self.caller_waits = method, on_trace, waits
        self._started_at = self._encoded_at = self._sent_at = time.perf_counter()
        self._replied_at = 0.0
        self.leader_spans = LeaderSteps()
        self.attempts = 0

    def record_encoded(self) -> None:
        self._encoded_at = self._sent_at = time.perf_counter()

    def record_sent(self) -> None:
        if not self.attempts:
            self._sent_at = time.perf_counter()
        self.attempts += 1

    def record_reply(self) -> None:
        """Record that the reply has arrived in this process."""
        self._replied_at = time.perf_counter()

    def end_in_background(self) -> None:
        """Like `end`, but log the callback's error, because the same reply may end other traces."""
        try:
            self.end()
        except Exception:
            log.exception("the trace function of %s() failed", self._method)

    def end(self) -> None:
        if not self._replied_at:
            return
        now, leader = time.perf_counter(), self.leader_spans
        self._on_trace(
            Trace(
                self._method,
                encoding=self._encoded_at - self._started_at,
                queue=self._sent_at - self._encoded_at,
                link=self._replied_at - self._sent_at - leader.total,
                turn=leader.turn,
                write=leader.write,
                sync=leader.sync,
                followers=leader.followers,
                apply=leader.apply,
                answer=now - self._replied_at,
                follower=leader.follower,
                attempts=self.attempts,
            )
        )
