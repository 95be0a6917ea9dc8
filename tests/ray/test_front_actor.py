"""`as_actor` behaves like a Ray actor, and applies each command once although Ray retries it."""

from __future__ import annotations

import dataclasses
import os
import signal

import pytest
import ray
from ray.util import ActorPool

import rayraft


def pid_of(actor):
    return ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))


def test_actor_forwards_calls_once_across_its_own_restart(start_shared, caplog):
    @dataclasses.dataclass
    class Receipt:
        position: int

    class Rejected(Exception):
        pass

    class Journal:
        def __init__(self):
            self.items = []

        @rayraft.command
        def append(self, item):
            self.items.append(item)
            return len(self.items)

        @rayraft.query
        def receipt(self, *, item):
            if item not in self.items:
                raise Rejected(item)
            return Receipt(self.items.index(item))

        @ray.method(num_returns=2)
        @rayraft.query
        def ends(self):
            return Receipt(0), len(self.items)

        @rayraft.query
        def peek(self):
            return self.items.pop()

        @rayraft.query
        def read(self):
            return self.items

    handle = start_shared(Journal, "front-serial", nodes=1)
    actor = rayraft.as_actor(handle, name="front-serial-actor")
    assert ray.get([actor.append.remote(ray.put(item)) for item in range(50)]) == [*range(1, 51)]
    assert ray.get(ray.get_actor("front-serial-actor").receipt.remote(item=3)) == Receipt(3)
    with pytest.raises(Rejected):
        ray.get(actor.receipt.remote(item=-1))

    pid, pending = pid_of(actor), [actor.append.remote(item) for item in range(50, 400)]
    ray.wait(pending, num_returns=20)
    os.kill(pid, signal.SIGKILL)
    assert sorted(ray.get(pending)) == [*range(51, 401)]
    assert sorted(handle.read()) == [*range(400)]
    pool = ActorPool([actor, rayraft.as_actor(handle)])
    assert sorted(pool.map(lambda each, item: each.append.remote(item), range(4))) == [401, 402, 403, 404]

    assert ray.get(actor.peek.remote()) in range(4)
    assert "the query peek of Journal changes the object" in caplog.text
    assert ray.get([*actor.ends.remote()]) == [Receipt(0), 404]

    for wrong in (Journal, handle.options(idempotency_key="key"), handle.options(chunked=True)):
        with pytest.raises(rayraft.BadConfiguration, match="as_actor"):
            rayraft.as_actor(wrong)


def test_waiting_calls_block_no_other_call_and_survive_a_restart_of_the_actor(start_shared):
    class Mailbox:
        def __init__(self):
            self.items = []

        @rayraft.command
        async def put(self, items):
            self.items += items

        @rayraft.command(when=lambda self: self.items)
        async def take(self):
            return self.items.pop()

        @rayraft.query(when=lambda self: self.items)
        def is_filled(self):
            return True

    actor = rayraft.as_actor(start_shared(Mailbox, "front-waiting", nodes=1))
    watchers, takes = [actor.is_filled.remote() for _ in range(1100)], [actor.take.remote() for _ in range(30)]
    ray.get(actor.put.remote([*range(10)]))
    ray.wait(takes, num_returns=10)
    os.kill(pid_of(actor), signal.SIGKILL)
    ray.get(actor.put.remote([*range(10, 31)]))
    assert len(set(ray.get(takes))) == 30
    assert all(ray.get(watchers))


def test_calls_wait_for_a_stopped_group_even_if_the_actor_has_never_reached_it(start_group):
    def start():
        return start_group(rayraft.KeyValue, "front-stopped", nodes=1, supervise=False)

    (handle := start()).cluster.shutdown()
    actor, impatient = rayraft.as_actor(handle), rayraft.as_actor(handle.options(timeout_s=0.5))
    counts = [actor.increment.remote("count") for _ in range(3)]
    with pytest.raises(rayraft.NoSuchGroup):
        ray.get(impatient.increment.remote("count"))
    start()
    assert ray.get(counts) == [1, 2, 3]
