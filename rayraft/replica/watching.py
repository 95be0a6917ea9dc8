"""Watches: each client holds a long poll open at the leader until there are events for it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain

import msgspec

from rayraft.machine.feed import (
    MAX_RESPONSE_BYTES,
    ChangeFeed,
    NumberedEvent,
    Poll,
    PollResponse,
    decode_poll,
    encode,
    response_envelope,
)
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import Status, reply
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.clock import TurnClock
from rayraft.replica.due import DueTimers
from rayraft.replica.liveness import Liveness
from rayraft.replica.querying import PreparedQuery, QueryRunner

HOLD_SECONDS = 30.0  # an idle poll then gets an empty response, which shows the client that it is still served


@dataclass(slots=True, eq=False)
class WaitingPoll:
    poll: Poll
    answer: ReplyCallback
    link: object  # the connection that the poll arrived on, if any
    until: float


class WatchHandler:
    """The long polls that are waiting for feed events.

    1. Each poll gets one response, with its next events or, after a timeout, with none.
    2. A response has all of the topic's events between the two positions, in order. If they are no longer retained, it
       has the current state instead. If the key has moved to another shard, the response says so.
    3. The cost of an event does not depend on how many polls are waiting for other topics.
    """

    def __init__(
        self,
        raft: Raft,
        machine: ReplicatedMachine,
        clock: TurnClock,
        querying: QueryRunner,
        due_timers: DueTimers,
        liveness: Liveness,
        home: str,
    ) -> None:
        """``home`` is the group's ID, which is part of every feed position."""
        self._raft, self._machine, self._services, self._clock = raft, machine, machine.services, clock
        self._querying, self._due_timers, self._liveness = querying, due_timers, liveness
        self._group_id = home
        self.waiting: dict[WaitingPoll, None] = {}  # in arrival order; call `publish` while not empty
        self._published = 0  # number of the last event published to the polls
        self._last_move = 0  # the last key move between shards
        self._keepalive_polls: dict[WaitingPoll, None] = {}  # polls that double as keepalives and expire sooner
        # The polls by prefix length, then by prefix. Exact topics are stored under the length None.
        self._by_prefix: dict[int | None, dict[str, dict[WaitingPoll, None]]] = {None: {}}
        self._topic_index = TopicIndex()
        self.next_expiry = FOREVER  # when the next poll times out

    @property
    def count(self) -> int:
        return len(self.waiting)

    def subscribe(self, request: bytes, answer: ReplyCallback, link: object) -> None:
        """Accept an encoded `Poll`. The response may come before this returns."""
        try:
            poll = decode_poll(request)
        except msgspec.DecodeError as error:
            answer(reply(Status.FAILED, f"a malformed poll: {error}".encode()))
            return
        feed = self._services.feed
        if process := process_of(poll):
            self._due_timers.record_keepalive(process, polling=True)
        if not self._services.shard.owns_polled_topics(poll):
            answer(reply(Status.WRONG_SHARD))
        elif poll.home != self._group_id or poll.after < feed.first_event_number - 1:
            self._reply_with_state(poll, answer)
        elif self._topic_index.has_events(feed, poll):
            answer(self._encode_events(feed, poll, _matching_events(poll, feed.events_after(poll.after))))
        else:
            hold = self._liveness.keepalive_interval if process else HOLD_SECONDS
            self._add(WaitingPoll(poll, answer, link, self._clock.turn_start + hold))

    def _reply_with_state(self, poll: Poll, answer: ReplyCallback) -> None:
        """Respond with the current state, for a client whose events are no longer available."""
        if poll.state:
            self._querying.run(partial(self._prepare_state_query, poll), answer, pieces=poll.pieces)
        else:
            answer(self._encode_response(poll, self._services.feed.last_event_number, [], b""))

    def _prepare_state_query(self, poll: Poll) -> PreparedQuery | bytes:
        """Return the query for the current state, together with the matching feed position."""
        position, process = self._services.feed.last_event_number, process_of(poll)
        if not self._services.shard.owns_polled_topics(poll):
            return reply(Status.WRONG_SHARD)
        if not (packet := self._machine.encode_scan_query(poll.topic, exact=poll.exact)):
            return self._encode_response(poll, position, [], b"")
        return PreparedQuery(
            packet,
            envelope=response_envelope(self._group_id, position, self._lease_seconds(process) if process else None),
        )

    def _encode_response(
        self, poll: Poll, position: int, events: list[NumberedEvent], state: bytes | None = None
    ) -> bytes:
        process = process_of(poll)
        trust = self._lease_seconds(process) if process else None
        old = self._services.feed.deleted_values if poll.old else {}
        gone = {number: old[number] for number, _, _ in events if number in old} if old else {}
        return reply(Status.OK, encode(PollResponse(self._group_id, position, events, state, trust, gone)))

    def _lease_seconds(self, process: str) -> float:
        """Return for how many seconds a polling client can be sure that it will not be declared dead."""
        leading = self._raft.leading
        if leading is None or not leading.noop_committed:
            return 0.0
        return self._liveness.lease_seconds(process, self._clock.read() - leading.lease_start())

    def _encode_events(self, feed: ChangeFeed, poll: Poll, events: Iterable[NumberedEvent]) -> bytes:
        """Encode as many events as fit in one response. The next poll gets the rest."""
        batch: list[NumberedEvent] = []
        size = 0
        for event in events:
            size += len(event[2] or feed.deleted_values.get(event[0], b"")) + len(event[1])
            if batch and size > MAX_RESPONSE_BYTES:
                return self._encode_response(poll, batch[-1][0], batch)
            batch.append(event)
        return self._encode_response(poll, feed.last_event_number, batch)

    def publish(self) -> None:
        """Respond to the polls that have new events. Call this after applying entries."""
        services = self._services
        if services.shard.last_move != self._last_move:
            self._last_move = services.shard.last_move
            for watcher in [*self.waiting]:
                if not services.shard.owns_polled_topics(watcher.poll):
                    self._remove(watcher)
                    watcher.answer(reply(Status.WRONG_SHARD))
        if services.feed.last_event_number == self._published:
            return
        feed, published = services.feed, self._published
        self._published = feed.last_event_number
        if published < feed.first_event_number - 1:  # more events arrived at once than the feed retains
            for watcher in [*self.waiting]:
                self._remove(watcher)
                self._reply_with_state(watcher.poll, watcher.answer)
            return
        hits: dict[WaitingPoll, list[NumberedEvent]] = {}
        for event in feed.events_after(published):
            for length, prefixes in self._by_prefix.items():
                for watcher in prefixes.get(event[1][:length], ()):
                    hits.setdefault(watcher, []).append(event)
        for watcher, events in hits.items():
            self._remove(watcher)
            watcher.answer(self._encode_events(feed, watcher.poll, events))

    def expire_polls(self, now: float) -> None:
        """Send an empty response to the polls that have timed out."""
        for waiting in (self._keepalive_polls, self.waiting):
            while waiting and (watcher := next(iter(waiting))).until <= now:
                self._remove(watcher)
                watcher.answer(self._encode_response(watcher.poll, self._published, []))

    def forget(self, link: object) -> None:
        """Drop the polls that arrived over a connection that has closed."""
        for watcher in [watcher for watcher in self.waiting if watcher.link is link]:
            self._remove(watcher)

    def reject_all(self, data: bytes) -> None:
        for watcher in list(self.waiting):
            self._remove(watcher)
            watcher.answer(data)

    def _add(self, watcher: WaitingPoll) -> None:
        if not self.waiting:
            self._published, self._last_move = self._services.feed.last_event_number, self._services.shard.last_move
        self.waiting[watcher] = None
        if process_of(watcher.poll):
            self._keepalive_polls[watcher] = None
        self._by_prefix.setdefault(_prefix_length(watcher.poll), {}).setdefault(watcher.poll.topic, {})[watcher] = None
        self.next_expiry = min(self.next_expiry, watcher.until)

    def _remove(self, watcher: WaitingPoll) -> None:
        topic, length = watcher.poll.topic, _prefix_length(watcher.poll)
        prefixes = self._by_prefix[length]
        del self.waiting[watcher], prefixes[topic][watcher]
        self._keepalive_polls.pop(watcher, None)
        if not prefixes[topic]:
            del prefixes[topic]
        if not prefixes and length is not None:
            del self._by_prefix[length]
        if watcher.until <= self.next_expiry:
            first = [next(iter(waiting)).until for waiting in (self.waiting, self._keepalive_polls) if waiting]
            self.next_expiry = min(first, default=FOREVER)

    def check(self) -> None:
        groups = [watchers for prefixes in self._by_prefix.values() for watchers in prefixes.values()]
        assert sorted(map(id, chain(*groups))) == sorted(map(id, self.waiting)), "1: each poll is indexed once"
        assert all(groups), "3: no topic without a poll"
        assert all(prefixes or length is None for length, prefixes in self._by_prefix.items()), (
            "3: no prefix length without a poll"
        )


def process_of(poll: Poll) -> str:
    """Return the name of the client process if it is polling for its own events, or "" for any other poll."""
    return poll.topic[1:] if poll.topic.startswith("@") else ""


def _prefix_length(poll: Poll) -> int | None:
    return None if poll.exact else len(poll.topic)


def _matching_events(poll: Poll, events: Iterable[NumberedEvent]) -> Iterator[NumberedEvent]:
    length = _prefix_length(poll)
    return (event for event in events if event[1][:length] == poll.topic)


class TopicIndex:
    """An index of the newest event number for each topic.

    After a leader change, all clients reconnect at once, mostly for topics with no new events. The index avoids
    scanning all events for each of them.
    """

    __slots__ = ("_names", "_numbers", "_seen")

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._names: list[str] = []  # the sorted topics; incomplete if topics were added since the last sort
        self._seen = 0

    def has_events(self, feed: ChangeFeed, poll: Poll) -> bool:
        """Return whether there is an event for ``poll``."""
        if poll.after >= feed.last_event_number:
            return False
        self._catch_up(feed)
        if poll.exact:
            return self._numbers.get(poll.topic, 0) > poll.after
        if len(self._names) != len(self._numbers):
            self._names = sorted(self._numbers)
        for position in range(bisect_left(self._names, poll.topic), len(self._names)):
            name = self._names[position]
            if not name.startswith(poll.topic):
                return False
            if self._numbers[name] > poll.after:
                return True
        return False

    def _catch_up(self, feed: ChangeFeed) -> None:
        if feed.last_event_number < self._seen:  # the state was replaced by an older one
            self._seen = 0
        for number, topic, _ in feed.events_after(self._seen):
            self._numbers[topic] = number
        self._seen = feed.last_event_number
        if len(self._numbers) > 2 * len(feed.events) + 1000:
            self._numbers = {
                name: number for name, number in self._numbers.items() if number >= feed.first_event_number
            }
            self._names = []
