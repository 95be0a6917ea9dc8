"""The callers of the eight actors. They cannot tell a port from its original.

Each is a generator that makes one round of calls and yields the answers. It keeps IDs, references and unanswered calls
from one round to the next.
"""

import asyncio
import itertools

import numpy as np
import pytest
import ray
from ray.util import ActorPool

import rayraft
from examples.parameter_server import compute_gradient
from tests.support import HANG_TIMEOUT, until

INTERVAL_S = 0.2  # of the background loops


def get(references):
    return rayraft.get(references, timeout=HANG_TIMEOUT)


def is_pending(reference):
    if isinstance(reference, rayraft.Result):
        return not reference.done()
    return not ray.wait([reference], timeout=0)[0]


@ray.remote(num_cpus=0)
class Server:
    def generate(self, prompt):
        return prompt.upper()


@ray.remote(num_cpus=0)
def play(buffer, seed):
    return get(buffer.add.remote(np.arange(3.0) + seed, priority=1 + seed % 4))


def rollout_queue(queue):
    async def produce(prompts):
        for prompt in prompts:
            await queue.put_sample.remote({"prompt": prompt})

    prompts = itertools.count()
    waiting_consumer = queue.get_batch.remote(3)
    while True:
        assert is_pending(waiting_consumer)
        asyncio.run(produce(itertools.islice(prompts, 3)))
        batches = [get(waiting_consumer)]

        asyncio.run(produce(itertools.islice(prompts, 8)))
        waiting_producer = queue.put_sample.remote({"prompt": next(prompts)})
        when_full = get(queue.queue_statistics.remote())
        assert is_pending(waiting_producer)
        batches += [get(queue.get_batch.remote(size)) for size in (4, 5)]
        get(waiting_producer)

        waiting_consumer = queue.get_batch.remote(3)
        yield batches, when_full, get(queue.queue_statistics.remote())


def load_balancer(balancer):
    server = Server.remote()
    for name in "abc":
        balancer.add_server.remote(name, server)
    for number in itertools.count():
        replies = []
        for turn in range(7):
            name, chosen = get(balancer.acquire_server.remote(f"chat {(number + turn * turn) % 9}"))
            replies.append((name, get(chosen.generate.remote(f"turn {turn}"))))
            if turn % 3:
                balancer.release_server.remote(name)  # nobody waits for it, and later calls see it
        with pytest.raises(ValueError, match="d has no request in flight"):
            get(balancer.release_server.remote("d"))
        yield replies, get(balancer.loads.remote())


def rate_limiter(limiter):
    with pytest.raises(ValueError, match="released too many times"):
        get(limiter.release.remote())
    counts = [get(limiter.acquire.remote()) for _ in range(2)]
    while True:
        waiting = limiter.acquire.remote()
        yield [*counts, get(limiter.permits_in_use.remote())]
        assert is_pending(waiting)
        get(limiter.release.remote())
        counts = [get(waiting)]


def replay_buffer(buffer):
    for first in itertools.count(step=5):
        slots = [get(play.remote(buffer, seed)) for seed in range(first, first + 5)]
        batches = get([buffer.sample.remote(4) for _ in range(2)])
        yield slots, [batch.tolist() for batch in batches], get(buffer.size.remote())


def deduplicator(actor):
    """IDs are random, so each is replaced by its number in order of appearance."""
    pool, numbers = ActorPool([actor]), {}
    for end in itertools.count(6, step=3):
        pages = [f"page {number % (end - 1)}" for number in range(end)]
        replies = pool.map(lambda actor, page: actor.register.remote(page), pages)
        numbered = [(numbers.setdefault(document, len(numbers)), is_new) for document, is_new in replies]
        yield numbered, get(actor.count_documents.remote())


def parameter_server(server):
    weights = server.get_weights.remote()
    for first in itertools.count(step=6):
        for seed in range(first, first + 6, 2):
            gradients = [compute_gradient.remote(weights, seed + worker) for worker in range(2)]
            weights = server.apply_gradients.remote(*gradients)
        assert ray.wait([weights], timeout=HANG_TIMEOUT) == ([weights], [])
        yield get(weights).tolist(), get(server.count_updates.remote())


def prefix_router(router):
    """Whenever evictions happen, the eight most recently used nodes remain."""
    router.start_eviction.remote(INTERVAL_S)
    prompts = []
    for number in itertools.count():
        before = get([router.match.remote(prompt) for prompt in prompts])
        for turn in range(5):
            prompts.append(f"you are {turn % 2} asked {number} about {turn}")
            router.insert.remote(prompts[-1], f"server {turn % 3}")
        until(lambda: get(router.count_nodes.remote()) == 8, "the eviction")
        yield before, get([router.match.remote(prompt) for prompt in prompts])


def session_store(store):
    """IDs and times differ between stores, so they are compared with the ones that this store returned first."""
    get(store.start_cleanup.remote(INTERVAL_S))
    created = []
    for number in itertools.count():
        created.append(get(store.create_session.remote(f"user {number}", ttl_s=86400)))
        guest = get(store.create_session.remote("guest", ttl_s=0))
        until(lambda: "guest" not in get(store.list_users.remote()), "the cleanup")
        with pytest.raises(KeyError):
            get(store.get_session.remote(guest.id))
        touched = get([store.touch_session.remote(session.id) for session in created])
        assert [(each.id, each.created_at) for each in touched] == [(each.id, each.created_at) for each in created]
        yield [(session.user, session.requests) for session in touched], get(store.list_users.remote())
