"""Kill a durable actor at random commits, and lose replies: nothing acknowledged is lost, and nothing is doubled."""

import asyncio
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

import rayraft
from rayraft.durable_actors.methods import keeper_of

ROUNDS = 12
CALLS_PER_ROUND = 4


class Killed(Exception):
    """The process is dead, so its callers hear nothing."""


def make_ledger(**options):
    @rayraft.durable("debits", "credits", store="actors", **options)
    class Ledger:
        def __init__(self):
            self.debits = []
            self.credits = []
            self.lock = threading.Lock()

        def book(self, ticket):
            with self.lock:
                self.debits.append(ticket)
                self.credits.append(ticket)
            return ticket

        def refuse(self, ticket):
            raise KeyError(self.book(ticket))

        def stream(self, ticket):
            yield self.book(ticket)
            yield ticket

        def read(self, ticket):
            return [*self.debits]

        async def book_async(self, ticket):
            self.book(ticket)
            await asyncio.sleep(0)
            return ticket

        async def refuse_async(self, ticket):
            await asyncio.sleep(0)
            self.refuse(ticket)

        async def stream_async(self, ticket):
            for item in self.stream(ticket):
                await asyncio.sleep(0)
                yield item

        async def read_async(self, ticket):
            await asyncio.sleep(0)
            return self.read(ticket)

    return Ledger


class Audit:
    """Plays Ray: it restarts the actor, and sends each call again until a reply arrives."""

    def __init__(self, fake, seed, **options):
        self.fake = fake
        self.random = random.Random(seed)
        self.cls = make_ledger(**options)
        self.pending = {}  # methods by ticket
        self.heard = set()  # the tickets that some caller knows to be booked
        self.failed = []  # the methods whose retries were refused
        self.kills = 0
        self.start()

    def start(self):
        self.actor = self.fake.start(self.cls)
        self.is_dead = False
        store = keeper_of(self.actor)._saver._store
        commit = store.commit
        commits_left = self.random.randrange(6)
        arrives = self.random.random() < 0.5

        def commit_or_die(*arguments):
            nonlocal commits_left
            commits_left -= 1
            if commits_left >= 0 or (commits_left == -1 and arrives):
                commit(*arguments)
            if commits_left < 0:
                self.is_dead = True
                raise Killed

        store.commit = commit_or_die

    def hear(self, ticket, value):
        if not self.is_dead:
            assert value == ticket or isinstance(value, list)
            self.heard.update(value if isinstance(value, list) else [ticket])

    def end(self, ticket, error, is_reply_lost):
        if isinstance(error, KeyError):
            self.hear(ticket, error.args[0])
        if isinstance(error, rayraft.CommandFailed):
            self.failed.append(self.pending[ticket])
        if not self.is_dead and not is_reply_lost:
            del self.pending[ticket]

    def call(self, ticket, is_reply_lost):
        name = self.pending[ticket]
        try:
            with self.fake.task(ticket):
                result = getattr(self.actor, name)(ticket)
                for item in result if name == "stream" else [result]:
                    if not isinstance(item, Exception):
                        self.hear(ticket, item)
        except (Killed, KeyError, rayraft.CommandFailed) as error:
            self.end(ticket, error, is_reply_lost)
        else:
            self.end(ticket, None, is_reply_lost)

    async def call_async(self, ticket, is_reply_lost):
        method = getattr(self.actor, f"{self.pending[ticket]}_async")
        try:
            with self.fake.task(ticket):
                if self.pending[ticket] == "stream":
                    async for item in method(ticket):
                        if not isinstance(item, Exception):
                            self.hear(ticket, item)
                else:
                    self.hear(ticket, await method(ticket))
        except (Killed, KeyError, rayraft.CommandFailed) as error:
            self.end(ticket, error, is_reply_lost)
        else:
            self.end(ticket, None, is_reply_lost)

    def one_by_one(self, calls):
        for call in calls:
            self.call(*call)

    def in_threads(self, calls):
        with ThreadPoolExecutor(CALLS_PER_ROUND) as threads:
            for future in [threads.submit(self.call, *call) for call in calls]:
                future.result()

    def on_a_loop(self, calls):
        async def main():
            await asyncio.gather(*(self.call_async(*call) for call in calls))

        asyncio.run(main())

    def run_round(self, number, send):
        for index in range(CALLS_PER_ROUND):
            self.pending[f"{number}.{index}"] = self.random.choice(["book", "refuse", "stream", "read"])
        send(self, [(ticket, self.random.random() < 0.2) for ticket in self.pending])
        keeper_of(self.actor).check_invariants()

    def restart(self):
        self.kills += 1
        self.start()

    def check(self, promised):
        assert self.actor.debits == self.actor.credits, "a save has torn a booking"
        assert set(Counter(self.actor.debits).values()) <= {1}, "a call has run twice"
        assert promised <= {*self.actor.debits}, "a booking is lost"


SENDERS = [Audit.one_by_one, Audit.in_threads, Audit.on_a_loop]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("lock", [None, "lock"])
@pytest.mark.parametrize("send", SENDERS)
def test_what_a_caller_has_heard_survives(fake, send, lock, seed):
    audit = Audit(fake, seed, lock=lock)
    for number in range(ROUNDS):
        audit.run_round(number, send)
        if audit.is_dead:
            audit.restart()
        audit.check(audit.heard)
    assert audit.kills
    assert audit.heard
    if send is Audit.one_by_one:
        assert {*audit.failed} <= {"stream"}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("send", SENDERS)
def test_with_save_every_what_was_heard_before_a_save_survives(fake, send, seed):
    audit = Audit(fake, seed, save_every=3600)
    promised = set()
    for number in range(2 * ROUNDS):
        audit.run_round(number, send)
        if audit.random.random() < 0.7:
            keeper_of(audit.actor)._background.save_once()
            promised = promised if audit.is_dead else {*audit.heard}
        if audit.is_dead or audit.random.random() < 0.1:
            audit.restart()
            audit.heard = {*promised}
        audit.check(promised)
    audit.restart()
    audit.check(promised)
    assert promised
