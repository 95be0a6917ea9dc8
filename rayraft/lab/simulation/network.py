"""Simulated time, and a network that drops, duplicates, delays and reorders messages and can be partitioned."""

import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from heapq import heappop, heappush
from math import exp
from typing import Any

import msgspec

from rayraft.lab.simulation.plan import Plan
from rayraft.raft.types import NodeId

type ScheduledCallback = Callable[[], None]
type Link = tuple[NodeId, NodeId]
MAX_MESSAGE_DELAY_SECONDS = 8.0
MESSAGE_DELAY_SAMPLE_COUNT = 512  # the number of delays drawn per run; each message picks one
MAX_QUEUE_SECONDS = 2.0  # a link with limited bandwidth drops a message that would wait longer
# A simulated message arrives whole, whereas a real link counts arriving bytes as heartbeats. So the largest entry, an
# upgrade of the `Coordinator` with 70 KB, must cross a healed link well within an election timeout.
HEALED_BYTES_PER_SECOND = 1_000_000


class Scheduler:
    """Runs events in time order, breaking ties by insertion order.

    Idle time is free, because the clock jumps to the next event.
    """

    __slots__ = ("_queue", "events", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        self._queue: list[tuple[float, int, ScheduledCallback]] = []

    def at(self, time: float, action: ScheduledCallback) -> None:
        self.events += 1
        heappush(self._queue, (time, self.events, action))

    def after(self, delay: float, action: ScheduledCallback) -> None:
        self.events += 1
        heappush(self._queue, (self.now + delay, self.events, action))

    def run_until(self, time: float) -> None:
        """Run all events up to ``time``."""
        queue = self._queue
        while queue and queue[0][0] <= time:
            moment, _, action = heappop(queue)
            if moment > self.now:
                self.now = moment
            action()
        self.now = max(self.now, time)


class Clock:
    """A node's clock, which is monotonic but runs at its own rate."""

    __slots__ = ("_base_reading", "_base_time", "min_rate", "rate")

    def __init__(self, offset: float, rate: float) -> None:
        self._base_time, self._base_reading, self.rate = 0.0, offset, rate
        self.min_rate = rate  # the lowest rate so far

    def read(self, time: float) -> float:
        """Return the clock's reading at the simulated ``time``."""
        return self._base_reading + (time - self._base_time) * self.rate

    def simulated_time_at_reading(self, reading: float) -> float:
        """Convert a ``reading`` of this node's clock to global simulated time, rounding up slightly."""
        return self._base_time + (reading - self._base_reading) / self.rate + 1e-6

    def set_rate(self, time: float, rate: float) -> None:
        self._base_time, self._base_reading, self.rate = time, self.read(time), rate
        self.min_rate = min(self.min_rate, rate)


class Network:
    """Delivers messages between addresses. Clients have negative addresses."""

    def __init__(self, scheduler: Scheduler, rng: random.Random, plan: Plan) -> None:
        self.loss_probability = plan.message_loss_probability
        self.duplicate_probability = plan.message_duplicate_probability
        self._max_duplicate_delay = plan.max_duplicate_delay
        self.lost_message_count = 0
        self.duplicated_message_count = 0
        self._delays = draw_delays(rng, plan.median_message_delay, plan.message_delay_sigma)
        self._median_delay = plan.median_message_delay
        self._scheduler = scheduler
        self._rng = rng
        self._blocked_links: Counter[Link] = Counter()  # the number of partitions that block each link
        self._delayed_until: dict[Link, float] = {}
        self._bytes_per_second = plan.link_bytes_per_second
        self._busy_until: dict[Link, float] = {}  # when each link has transmitted its queue
        self.on_queued: Callable[[], None] = lambda: None  # called when a message waits for an earlier one

    def send(self, link: Link, at: float, deliver: Callable[[Any], None], item: Any) -> None:
        """Send ``item`` at time ``at``. ``deliver(item)`` is called after a random delay, unless the message is lost.

        A duplicated message is delivered twice.
        """
        rng = self._rng
        if link in self._blocked_links or (self.loss_probability and rng.random() < self.loss_probability):
            self.lost_message_count += 1
            return
        if self._bytes_per_second:
            if self._busy_until.get(link, at) - at > MAX_QUEUE_SECONDS:
                self.lost_message_count += 1
                return
            at = self._transmit(link, at, item)
        clogged = self._delayed_until.get(link)
        earliest = at if clogged is None or clogged < at else clogged
        action = partial(deliver, item)
        self._scheduler.at(earliest + self._delays[int(rng.random() * MESSAGE_DELAY_SAMPLE_COUNT)], action)
        if self.duplicate_probability and rng.random() < self.duplicate_probability:
            self.duplicated_message_count += 1
            late = (
                rng.uniform(0.0, self._max_duplicate_delay) if self._max_duplicate_delay and rng.random() < 0.5 else 0.0
            )
            self._scheduler.at(earliest + late + self._delays[int(rng.random() * MESSAGE_DELAY_SAMPLE_COUNT)], action)

    def _transmit(self, link: Link, at: float, item: Any) -> float:
        """Queue ``item`` on ``link``, and return when its last byte has left."""
        if (start := max(at, self._busy_until.get(link, at))) > at:
            self.on_queued()
        size = len(msgspec.msgpack.encode(item, enc_hook=lambda callback: None))
        self._busy_until[link] = start + size / self._bytes_per_second
        return self._busy_until[link]

    def cut(self, links: Iterable[Link]) -> ScheduledCallback:
        """Block ``links``, and return a function that restores them."""
        cut = Counter(links)
        self._blocked_links += cut

        def mend() -> None:
            self._blocked_links -= cut

        return mend

    def delay_link(self, link: Link, until: float) -> None:
        """Delay the messages on ``link`` until the time ``until``."""
        self._delayed_until[link] = until

    def heal(self) -> None:
        """Deliver every message from now on, promptly and exactly once. A limit on the bandwidth is only raised."""
        self._delayed_until.clear()
        self._busy_until.clear()
        self._bytes_per_second = self._bytes_per_second and max(self._bytes_per_second, HEALED_BYTES_PER_SECOND)
        self._blocked_links.clear()
        self.loss_probability = self.duplicate_probability = self._max_duplicate_delay = 0.0
        self._delays = draw_delays(self._rng, min(self._median_delay, 0.01), 0.2)


def draw_delays(rng: random.Random, median: float, spread: float) -> list[float]:
    """Draw log-normal message delays. A wide ``spread`` reorders many messages."""
    return [
        min(MAX_MESSAGE_DELAY_SECONDS, median * exp(rng.gauss(0.0, spread))) for _ in range(MESSAGE_DELAY_SAMPLE_COUNT)
    ]


def links_between(left: Sequence[NodeId], right: Sequence[NodeId]) -> set[Link]:
    """Return the links between two sets of nodes, in both directions."""
    return one_way_links(left, right) | one_way_links(right, left)


def one_way_links(sources: Sequence[NodeId], targets: Sequence[NodeId]) -> set[Link]:
    """Return the links from ``sources`` to ``targets``, in that direction only."""
    return {(source, target) for source in sources for target in targets}


def bridge_partition_links(nodes: Sequence[NodeId]) -> set[Link]:
    """Return the links to cut so that the nodes form two halves, and only the first node reaches both."""
    rest = nodes[1:]
    middle = len(rest) // 2
    return links_between(rest[:middle], rest[middle:])


def ring_partition_links(nodes: Sequence[NodeId]) -> set[Link]:
    """Return the links to cut so that each node reaches only its neighbors on a ring, which form a bare majority."""
    count, reach = len(nodes), len(nodes) // 4 or 1
    return {
        (nodes[i], nodes[j])
        for i in range(count)
        for j in range(count)
        if i != j and min((i - j) % count, (j - i) % count) > reach
    }
