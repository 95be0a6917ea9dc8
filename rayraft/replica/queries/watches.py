"""Watches: each client holds a long poll open at the leader until there are events for it."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain

import msgspec

from rayraft.machine.api.change_feed import (
    MAX_RESPONSE_BYTES,
    ChangeFeed,
    NumberedEvent,
    Poll,
    PollResponse,
    encode,
    response_envelope,
)
from rayraft.machine.calls import encode_call
from rayraft.machine.code.modules import DISK_KEYVALUE_MODULE, KEYVALUE_MODULE
from rayraft.machine.sharding.shard import encode_broadcast
from rayraft.machine.wire.requests import WRONG_SHARD_REPLY, Status, pack_calls, reply
from rayraft.machine.wire.spare_polls import decode_any_poll
from rayraft.raft.reads import FOREVER
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.client_liveness import Liveness
from rayraft.replica.due_timers import ScheduledCallProposer
from rayraft.replica.queries.query_runner import PreparedQuery, QueryRunner
from rayraft.replica.shared import Shared

# An idle poll then gets an empty response, which shows the client that it is still served.
LONG_POLL_TIMEOUT_SECONDS = 30.0


@dataclass(slots=True, eq=False)
class WaitingPoll:
    poll: Poll
    reply_callback: ReplyCallback
    link: object  # the connection that the poll arrived on, if any
    expires_at: float
    is_spare: bool = False


class WatchHandler:
    """The long polls that are waiting for feed events.

    1. Each poll gets one response, with its next events or, after a timeout, with none.
    2. A response has all of the topic's events between the two positions, in order. If they are no longer retained, it
       has the current state instead. If the key has moved to another shard, the response says so.
    3. The cost of an event does not depend on how many polls are waiting for other topics.
    4. A `SparePoll` is exempt from 2. It gets only new events that no other poll for its topic gets at that time.
    """

    def __init__(
        self, shared: Shared, querying: QueryRunner, due_timers: ScheduledCallProposer, liveness: Liveness
    ) -> None:
        self._raft = shared.raft
        self._instance = shared.machine.instance
        self._services = shared.machine.instance.services
        self._clock = shared.turn_clock
        self._query_runner = querying
        self._scheduled_call_proposer = due_timers
        self._liveness = liveness
        self._group_id = shared.cluster_id  # part of every feed position
        self.waiting_polls: dict[WaitingPoll, None] = {}  # in arrival order; call `publish` while not empty
        self._last_published_event = 0  # number of the last event published to the polls
        self._last_shard_move = 0  # the last key move between shards
        self._keepalive_polls: dict[WaitingPoll, None] = {}  # polls that double as keepalives and expire sooner
        # The polls by prefix length, then by prefix. Exact topics are stored under the length None.
        self._polls_by_prefix: dict[int | None, dict[str, dict[WaitingPoll, None]]] = {None: {}}
        self._topic_index = TopicIndex()
        self.next_expiry = FOREVER  # when the next poll times out
        self._renewed_processes: set[str] = set()  # served by `renew_lease_if_due` in this keepalive interval
        self._next_renewals_at = 0.0

    @property
    def poll_count(self) -> int:
        return len(self.waiting_polls)

    def subscribe(self, request: bytes, answer: ReplyCallback, link: object) -> None:
        """Accept an encoded `Poll`. The response may come before this returns."""
        try:
            poll = decode_any_poll(request)
        except msgspec.DecodeError as error:
            answer(reply(Status.FAILED, f"a malformed poll: {error}".encode()))
            return
        feed = self._services.feed
        if process := polling_process_name(poll):
            self._scheduled_call_proposer.record_keepalive(process, polling=True)
        if not self._services.shard.owns_polled_topics(poll):
            answer(WRONG_SHARD_REPLY)
        elif poll.spare and process:
            expires_at = self._clock.turn_start + self._liveness.keepalive_interval
            self._add_poll(WaitingPoll(poll, answer, link, expires_at, is_spare=True))
        elif poll.home != self._group_id or poll.after < feed.first_event_number - 1:
            self._reply_with_state(poll, answer)
        elif self._topic_index.has_events(feed, poll):
            answer(self._encode_events(feed, poll, _matching_events(poll, feed.events_after(poll.after))))
        else:
            hold = self._liveness.keepalive_interval if process else LONG_POLL_TIMEOUT_SECONDS
            self._add_poll(WaitingPoll(poll, answer, link, self._clock.turn_start + hold))

    def _reply_with_state(self, poll: Poll, answer: ReplyCallback, *, is_applying: bool = False) -> None:
        """Respond with the current state, for a client whose events are no longer available."""
        if poll.state:
            prepare = partial(self._prepare_state_query, poll)
            self._query_runner.run(prepare, answer, pieces=poll.pieces, is_applying=is_applying)
        else:
            answer(self._encode_response(poll, self._services.feed.last_event_number, [], b""))

    def _prepare_state_query(self, poll: Poll) -> PreparedQuery | bytes:
        """Return the query for the current state, together with the matching feed position."""
        position, process = self._services.feed.last_event_number, polling_process_name(poll)
        if not self._services.shard.owns_polled_topics(poll):
            return WRONG_SHARD_REPLY
        if not (packet := self._encode_scan_query(poll)):
            return self._encode_response(poll, position, [], b"")
        return PreparedQuery(
            packet,
            reply_prefix_and_suffix=response_envelope(
                self._group_id, position, self._lease_seconds(process) if process else None
            ),
        )

    def _encode_scan_query(self, poll: Poll) -> bytes:
        """Return a packet that calls the object's ``scan`` query, or empty bytes if it has none."""
        scan = self._instance.marks.get("scan")
        if scan is None or scan.is_command:
            return b""
        # An exact poll needs only the key that equals its topic. In a `KeyValue` that key comes first.
        if poll.exact and self._instance.cls.__module__ in (KEYVALUE_MODULE, DISK_KEYVALUE_MODULE):
            limit = 1
            call = encode_call("scan", (poll.topic, limit), {})
        else:
            call = encode_call("scan", (poll.topic,), {})
        # A scan has no key to route by, so it is wrapped like a call to all shards, as of the latest move of keys.
        return pack_calls([encode_broadcast(call, self._services.shard.last_move)])

    def _encode_response(
        self, poll: Poll, position: int, events: list[NumberedEvent], state: bytes | None = None
    ) -> bytes:
        process = polling_process_name(poll)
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
        if services.shard.last_move != self._last_shard_move:
            self._last_shard_move = services.shard.last_move
            for watcher in [*self.waiting_polls]:
                if not services.shard.owns_polled_topics(watcher.poll):
                    self._remove_poll(watcher)
                    watcher.reply_callback(WRONG_SHARD_REPLY)
        if services.feed.last_event_number == self._last_published_event:
            return
        feed, published = services.feed, self._last_published_event
        self._last_published_event = feed.last_event_number
        if published < feed.first_event_number - 1:  # more events arrived at once than the feed retains
            for watcher in [*self.waiting_polls]:
                self._remove_poll(watcher)
                self._reply_with_state(watcher.poll, watcher.reply_callback, is_applying=True)
            return
        hits: dict[WaitingPoll, list[NumberedEvent]] = {}
        for event in feed.events_after(published):
            for length, prefixes in self._polls_by_prefix.items():
                for watcher in prefixes.get(event[1][:length], ()):
                    hits.setdefault(watcher, []).append(event)
        served_topics = {watcher.poll.topic for watcher in hits if not watcher.is_spare}
        for watcher, events in hits.items():
            if watcher.is_spare:
                if watcher.poll.topic in served_topics:
                    continue
                served_topics.add(watcher.poll.topic)
            self._remove_poll(watcher)
            watcher.reply_callback(self._encode_events(feed, watcher.poll, events))

    def expire_polls(self, now: float) -> None:
        """Send an empty response to the polls that have timed out."""
        for waiting in (self._keepalive_polls, self.waiting_polls):
            while waiting and (watcher := next(iter(waiting))).expires_at <= now:
                self._remove_poll(watcher)
                watcher.reply_callback(self._encode_response(watcher.poll, self._last_published_event, []))

    def renew_lease_if_due(self, watcher: WaitingPoll) -> bool:
        """Respond to a poll that cannot wait, once per keepalive interval and process. Return whether it did.

        Only a response renews the process's lease, but the client polls again at once, so responses must be rare.
        """
        if self._clock.turn_start >= self._next_renewals_at:
            self._next_renewals_at = self._clock.turn_start + self._liveness.keepalive_interval
            self._renewed_processes.clear()
        process = polling_process_name(watcher.poll)
        if not process or process in self._renewed_processes:
            return False
        self._renewed_processes.add(process)
        watcher.reply_callback(self._encode_response(watcher.poll, self._services.feed.last_event_number, []))
        return True

    def drop_polls_for_link(self, link: object) -> list[WaitingPoll]:
        """Drop the polls that arrived over a connection, and return them."""
        dropped = [watcher for watcher in self.waiting_polls if watcher.link is link]
        for watcher in dropped:
            self._remove_poll(watcher)
        return dropped

    def reject_all(self, data: bytes) -> None:
        for watcher in list(self.waiting_polls):
            self._remove_poll(watcher)
            watcher.reply_callback(data)

    def _add_poll(self, watcher: WaitingPoll) -> None:
        if not self.waiting_polls:
            self._last_published_event = self._services.feed.last_event_number
            self._last_shard_move = self._services.shard.last_move
        self.waiting_polls[watcher] = None
        if polling_process_name(watcher.poll):
            self._keepalive_polls[watcher] = None
        self._polls_by_prefix.setdefault(_prefix_length(watcher.poll), {}).setdefault(watcher.poll.topic, {})[
            watcher
        ] = None
        self.next_expiry = min(self.next_expiry, watcher.expires_at)

    def _remove_poll(self, watcher: WaitingPoll) -> None:
        topic, length = watcher.poll.topic, _prefix_length(watcher.poll)
        prefixes = self._polls_by_prefix[length]
        del self.waiting_polls[watcher], prefixes[topic][watcher]
        self._keepalive_polls.pop(watcher, None)
        if not prefixes[topic]:
            del prefixes[topic]
        if not prefixes and length is not None:
            del self._polls_by_prefix[length]
        if watcher.expires_at <= self.next_expiry:
            first = [
                next(iter(waiting)).expires_at for waiting in (self.waiting_polls, self._keepalive_polls) if waiting
            ]
            self.next_expiry = min(first, default=FOREVER)

    def check(self) -> None:
        groups = [watchers for prefixes in self._polls_by_prefix.values() for watchers in prefixes.values()]
        assert sorted(map(id, chain(*groups))) == sorted(map(id, self.waiting_polls)), "1: each poll is indexed once"
        assert all(groups), "3: no topic without a poll"
        assert all(prefixes or length is None for length, prefixes in self._polls_by_prefix.items()), (
            "3: no prefix length without a poll"
        )


def polling_process_name(poll: Poll) -> str:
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

    __slots__ = ("_last_event_by_topic", "_last_indexed_event", "_sorted_topics")

    def __init__(self) -> None:
        self._last_event_by_topic: dict[str, int] = {}
        self._sorted_topics: list[str] = []  # the sorted topics; incomplete if topics were added since the last sort
        self._last_indexed_event = 0

    def has_events(self, feed: ChangeFeed, poll: Poll) -> bool:
        """Return whether there is an event for ``poll``."""
        if poll.after >= feed.last_event_number:
            return False
        self._index_new_events(feed)
        if poll.exact:
            return self._last_event_by_topic.get(poll.topic, 0) > poll.after
        if len(self._sorted_topics) != len(self._last_event_by_topic):
            self._sorted_topics = sorted(self._last_event_by_topic)
        for position in range(bisect_left(self._sorted_topics, poll.topic), len(self._sorted_topics)):
            name = self._sorted_topics[position]
            if not name.startswith(poll.topic):
                return False
            if self._last_event_by_topic[name] > poll.after:
                return True
        return False

    def _index_new_events(self, feed: ChangeFeed) -> None:
        if feed.last_event_number < self._last_indexed_event:  # the state was replaced by an older one
            self._last_indexed_event = 0
        for number, topic, _ in feed.events_after(self._last_indexed_event):
            self._last_event_by_topic[topic] = number
        self._last_indexed_event = feed.last_event_number
        if len(self._last_event_by_topic) > 2 * len(feed.events) + 1000:
            self._last_event_by_topic = {
                name: number for name, number in self._last_event_by_topic.items() if number >= feed.first_event_number
            }
            self._sorted_topics = []
