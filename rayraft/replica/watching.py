"""The clients that watch the object: each holds a call open at the leader until there is news for it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain

import msgspec

from rayraft.machine.feed import MAX_NEWS, Feed, News, Numbered, Poll, around_state, decode_poll, encode
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import Status, reply
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.replica.admission import Answer
from rayraft.replica.clock import TurnClock
from rayraft.replica.due import DueCalls
from rayraft.replica.liveness import Liveness
from rayraft.replica.querying import Querying, Question

HOLD_SECONDS = 30.0  # after which a poll is answered without an event, so that its client knows that it is served


@dataclass(slots=True, eq=False)
class WaitingPoll:
    poll: Poll
    answer: Answer
    link: object  # the connection that the poll came over, if any
    until: float


class Watching:
    """The polls that wait for events of the feed.

    1. Each is answered once: with the next events that it asks for, or after a while without any.
    2. An answer has all events of the topic between the two positions, in order. If they are not kept any more, it has
       the present state instead.
       If another group has the key by now, the client is told that.
    3. An event costs the same, however many polls wait for other topics.
    """

    def __init__(
        self,
        raft: Raft,
        machine: ReplicatedMachine,
        clock: TurnClock,
        querying: Querying,
        due_calls: DueCalls,
        liveness: Liveness,
        home: str,
    ) -> None:
        """``home`` is the id of the group, which stands in every position."""
        self._raft, self._machine, self._services, self._clock = raft, machine, machine.services, clock
        self._querying, self._due_calls, self._liveness = querying, due_calls, liveness
        self._home = home
        self.waiting: dict[WaitingPoll, None] = {}  # in the order of arrival; as long as there is one, call `publish`
        self._published = 0  # the number of the last event that the polls were told of
        self._last_move = 0  # of keys, between groups
        self._shorter: dict[WaitingPoll, None] = {}  # those by which processes show themselves
        # The polls by the length of their prefix, then by the prefix. Exact topics are prefixes of the length None.
        self._by_prefix: dict[int | None, dict[str, dict[WaitingPoll, None]]] = {None: {}}
        self._newest = Newest()
        self.next_end = FOREVER  # when the next poll is to be answered even if there is no event

    @property
    def count(self) -> int:
        return len(self.waiting)

    def subscribe(self, request: bytes, answer: Answer, link: object) -> None:
        """Take in an encoded `Poll`. The answer may come before this returns."""
        try:
            poll = decode_poll(request)
        except msgspec.DecodeError as error:
            answer(reply(Status.FAILED, f"a malformed poll: {error}".encode()))
            return
        feed = self._services.feed
        if process := process_of(poll):
            self._due_calls.process_shows(process, asks=True)
        if not self._services.shard.has_topics_of(poll):
            answer(reply(Status.ELSEWHERE))
        elif poll.home != self._home or poll.after < feed.first - 1:
            self._anew(poll, answer)
        elif self._newest.has_news(feed, poll):
            answer(self._news(feed, poll, _wanted(poll, feed.since(poll.after))))
        else:
            hold = self._liveness.sign_every if process else HOLD_SECONDS
            self._add(WaitingPoll(poll, answer, link, self._clock.turn_start + hold))

    def _anew(self, poll: Poll, answer: Answer) -> None:
        """Answer with the present state, for one who cannot have the events."""
        if poll.state:
            self._querying.run(partial(self._question, poll), answer, pieces=poll.pieces)
        else:
            answer(self._encode_news(poll, self._services.feed.last, [], b""))

    def _question(self, poll: Poll) -> Question | bytes:
        """Return the query for the state, with the position that belongs to the state of this moment."""
        position, process = self._services.feed.last, process_of(poll)
        if not self._services.shard.has_topics_of(poll):
            return reply(Status.ELSEWHERE)
        if not (packet := self._machine.scan_packet(poll.topic, exact=poll.exact)):
            return self._encode_news(poll, position, [], b"")
        return Question(packet, around=around_state(self._home, position, self._trust(process) if process else None))

    def _encode_news(self, poll: Poll, position: int, events: list[Numbered], state: bytes | None = None) -> bytes:
        process = process_of(poll)
        trust = self._trust(process) if process else None
        old = self._services.feed.old if poll.old else {}
        gone = {number: old[number] for number, _, _ in events if number in old} if old else {}
        return reply(Status.OK, encode(News(self._home, position, events, state, trust, gone)))

    def _trust(self, process: str) -> float:
        """Return for how long a process that has asked for news may trust that it is not given up."""
        leading = self._raft.leading
        if leading is None or not leading.established:
            return 0.0
        return self._liveness.trust(process, self._clock.read() - leading.lease_start())

    def _news(self, feed: Feed, poll: Poll, events: Iterable[Numbered]) -> bytes:
        """Encode events, as many as fit into one answer. The next poll gets the others."""
        found: list[Numbered] = []
        size = 0
        for event in events:
            size += len(event[2] or feed.old.get(event[0], b"")) + len(event[1])
            if found and size > MAX_NEWS:
                return self._encode_news(poll, found[-1][0], found)
            found.append(event)
        return self._encode_news(poll, feed.last, found)

    def publish(self) -> None:
        """Answer the polls for which there are new events. Call this after entries were applied."""
        services = self._services
        if services.shard.last != self._last_move:
            self._last_move = services.shard.last
            for watcher in [*self.waiting]:
                if not services.shard.has_topics_of(watcher.poll):
                    self._remove(watcher)
                    watcher.answer(reply(Status.ELSEWHERE))
        if services.feed.last == self._published:
            return
        feed, published = services.feed, self._published
        self._published = feed.last
        if published < feed.first - 1:  # more has come at once than is kept
            for watcher in [*self.waiting]:
                self._remove(watcher)
                self._anew(watcher.poll, watcher.answer)
            return
        hits: dict[WaitingPoll, list[Numbered]] = {}
        for event in feed.since(published):
            for length, prefixes in self._by_prefix.items():
                for watcher in prefixes.get(event[1][:length], ()):
                    hits.setdefault(watcher, []).append(event)
        for watcher, events in hits.items():
            self._remove(watcher)
            watcher.answer(self._news(feed, watcher.poll, events))

    def expire_polls(self, now: float) -> None:
        """Answer the polls that have waited for long."""
        for waiting in (self._shorter, self.waiting):
            while waiting and (watcher := next(iter(waiting))).until <= now:
                self._remove(watcher)
                watcher.answer(self._encode_news(watcher.poll, self._published, []))

    def forget(self, link: object) -> None:
        """Drop the polls that came over a connection which has ended."""
        for watcher in [watcher for watcher in self.waiting if watcher.link is link]:
            self._remove(watcher)

    def refuse_all(self, data: bytes) -> None:
        for watcher in list(self.waiting):
            self._remove(watcher)
            watcher.answer(data)

    def _add(self, watcher: WaitingPoll) -> None:
        if not self.waiting:
            self._published, self._last_move = self._services.feed.last, self._services.shard.last
        self.waiting[watcher] = None
        if process_of(watcher.poll):
            self._shorter[watcher] = None
        self._by_prefix.setdefault(_length(watcher.poll), {}).setdefault(watcher.poll.topic, {})[watcher] = None
        self.next_end = min(self.next_end, watcher.until)

    def _remove(self, watcher: WaitingPoll) -> None:
        topic, length = watcher.poll.topic, _length(watcher.poll)
        prefixes = self._by_prefix[length]
        del self.waiting[watcher], prefixes[topic][watcher]
        self._shorter.pop(watcher, None)
        if not prefixes[topic]:
            del prefixes[topic]
        if not prefixes and length is not None:
            del self._by_prefix[length]
        if watcher.until <= self.next_end:
            first = [next(iter(waiting)).until for waiting in (self.waiting, self._shorter) if waiting]
            self.next_end = min(first, default=FOREVER)

    def check(self) -> None:
        groups = [watchers for prefixes in self._by_prefix.values() for watchers in prefixes.values()]
        assert sorted(map(id, chain(*groups))) == sorted(map(id, self.waiting)), "1: each waits in one place"
        assert all(groups), "3: no topic without a poll"
        assert all(prefixes or length is None for length, prefixes in self._by_prefix.items()), "3: nor a length"


def process_of(poll: Poll) -> str:
    """Return the process that asks for what is addressed to it; empty for any other poll."""
    return poll.topic[1:] if poll.topic.startswith("@") else ""


def _length(poll: Poll) -> int | None:
    return None if poll.exact else len(poll.topic)


def _wanted(poll: Poll, events: Iterable[Numbered]) -> Iterator[Numbered]:
    length = _length(poll)
    return (event for event in events if event[1][:length] == poll.topic)


class Newest:
    """Knows for each topic the number of its newest event.

    After a change of leader all clients come at once, most of them for topics of which nothing is new. So none of them
    may cost a look at all events.
    """

    __slots__ = ("_names", "_numbers", "_seen")

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._names: list[str] = []  # the topics in order; too short if topics have come since
        self._seen = 0

    def has_news(self, feed: Feed, poll: Poll) -> bool:
        """Return whether there is an event for ``poll``."""
        if poll.after >= feed.last:
            return False
        self._catch_up(feed)
        if poll.exact:
            return self._numbers.get(poll.topic, 0) > poll.after
        if len(self._names) != len(self._numbers):
            self._names = sorted(self._numbers)
        for place in range(bisect_left(self._names, poll.topic), len(self._names)):
            name = self._names[place]
            if not name.startswith(poll.topic):
                return False
            if self._numbers[name] > poll.after:
                return True
        return False

    def _catch_up(self, feed: Feed) -> None:
        if feed.last < self._seen:  # the state was replaced by an older one
            self._seen = 0
        for number, topic, _ in feed.since(self._seen):
            self._numbers[topic] = number
        self._seen = feed.last
        if len(self._numbers) > 2 * len(feed.events) + 1000:
            self._numbers = {name: number for name, number in self._numbers.items() if number >= feed.first}
            self._names = []
