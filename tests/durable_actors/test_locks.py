"""Semaphores come back with all their permits, and the actor's code may take its lock during a save or a load."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import rayraft
from tests.durable_actors.test_attributes import assign, make
from tests.support import HANG_TIMEOUT

SEMAPHORES = asyncio.Semaphore, asyncio.BoundedSemaphore, threading.Semaphore, threading.BoundedSemaphore


def take(semaphore):
    acquiring = semaphore.acquire()
    if asyncio.iscoroutine(acquiring):
        asyncio.run(acquiring)


@pytest.mark.parametrize("names", [(), ("jobs",)])
@pytest.mark.parametrize("kind", SEMAPHORES)
def test_a_semaphore_has_the_permits_that_the_constructor_gives_it(fake, kind, names):
    @rayraft.durable(*names, store="actors")
    class Crawler:
        def __init__(self, permits):
            self.jobs = []
            self.slots = kind(permits)

        def start(self):
            take(self.slots)
            self.jobs.append(self.slots._value)

    for permits in (2, 2, 5):
        crawler = fake.start(Crawler, permits, actor_id=f"with {permits}")
        fake.call(crawler.start)
    assert crawler.jobs == [1, 1, 4]


def test_semaphores_within_attributes_regain_their_permits_and_stay_shared(fake):
    def body(self):
        slots = asyncio.Semaphore(2)
        return {"slots": slots, "client": SimpleNamespace(shared=slots, own=asyncio.Semaphore(3))}

    cls = make(body=body)
    for _ in range(3):
        actor = fake.start(cls)
        assert actor.client.shared is actor.slots
        assert (actor.slots._value, actor.client.own._value) == (2, 3)
        fake.call(actor.run, lambda self: [take(self.slots), take(self.client.own)])


def test_a_call_may_create_only_a_semaphore_that_records_its_permits(fake):
    cls = make(body=lambda self: {"slots": asyncio.BoundedSemaphore(2)})
    take(larger := asyncio.BoundedSemaphore(5))
    fake.call(fake.start(cls).run, assign(slots=larger))
    for _ in range(2):
        actor = fake.start(cls)
        assert actor.slots._value == 5
    with pytest.raises(rayraft.BadCall, match=r"self\.hosts\['a'\] is a Semaphore.*Use asyncio\.BoundedSemaphore"):
        fake.call(actor.run, assign(hosts={"a": asyncio.Semaphore(2)}))


def test_a_call_may_not_replace_a_semaphore_that_is_not_saved(fake):
    actor = fake.start(make("jobs", body=lambda self: {"slots": asyncio.Semaphore(2)}))
    with pytest.raises(rayraft.BadCall, match=r"has changed self\.slots"):
        fake.call(actor.run, assign(slots=asyncio.Semaphore(5)))


def use(lock):
    """Take the lock as the actor's code does, and check that other threads stay out afterwards."""
    assert lock.acquire(timeout=HANG_TIMEOUT)
    if isinstance(lock, threading.Condition):
        lock.notify_all()
    lock.release()
    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(lock.acquire, False).result()


@pytest.mark.parametrize("make_lock", [threading.Lock, threading.RLock, lambda: threading.Condition(threading.Lock())])
@pytest.mark.parametrize("name", ["lock", "alias", "computed"])
def test_properties_may_take_the_lock(fake, make_lock, name):
    @rayraft.durable("items", store="actors", lock=name, transient=["helper"])
    class Inbox:
        def __init__(self):
            self.lock = self.alias = make_lock()
            self.helper = SimpleNamespace(lock=self.lock)
            self._items = []

        @property
        def computed(self):
            return self.lock

        @property
        def items(self):
            with self.lock:
                return [*self._items]

        @items.setter
        def items(self, items):
            use(self.lock)
            use(self.helper.lock)
            self._items = items

        def add(self, item):
            with self.lock:
                self._items.append(item)
                rayraft.save(self)
            return self._items

    fake.call(fake.start(Inbox).add, "a")
    assert fake.call(fake.start(Inbox).add, "b") == ["a", "b"]


class Index:
    def __init__(self, actor):
        self.actor = actor

    def __setstate__(self, state):
        use(state["actor"].lock)
        vars(self).update(state, is_loaded=True)


def test_unpickling_and_the_key_may_take_the_lock(fake):
    def body(self):
        return {"lock": threading.Lock(), "index": Index(self)}

    cls = make(body=body, lock="lock", key=lambda self: use(self.lock) or "inbox")
    fake.start(cls)
    assert fake.start(cls).index.is_loaded
