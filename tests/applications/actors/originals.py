"""The eight actors as plain Ray actors.

Outside a group, rayraft's decorators do nothing and its clocks and UUIDs are the usual ones. So only the methods that
wait or run in the background differ from the ports.
"""

import asyncio
import threading
import time

import ray

from examples.deduplicator import Deduplicator
from examples.parameter_server import ParameterServer
from examples.rollout_queue import RolloutQueue
from tests.applications.actors.load_balancer import LoadBalancer
from tests.applications.actors.prefix_router import PrefixRouter
from tests.applications.actors.rate_limiter import RateLimiter
from tests.applications.actors.replay_buffer import ReplayBuffer
from tests.applications.actors.session_store import SessionStore


class QueueWithCondition(RolloutQueue):
    def __init__(self):
        super().__init__()
        self.changed = asyncio.Condition()

    async def put_sample(self, sample):
        async with self.changed:
            await self.changed.wait_for(lambda: len(self.samples) < self.capacity)
            await super().put_sample(sample)
            self.changed.notify_all()

    async def get_batch(self, size):
        async with self.changed:
            await self.changed.wait_for(lambda: len(self.samples) >= size)
            self.changed.notify_all()
            return await super().get_batch(size)


class LimiterWithSemaphore(RateLimiter):
    def __init__(self):
        super().__init__()
        self.semaphore = threading.Semaphore(self.limit)

    def acquire(self):
        self.semaphore.acquire()
        return super().acquire()

    def release(self):
        super().release()
        self.semaphore.release()


class RouterWithThread(PrefixRouter):
    def start_eviction(self, interval_s):
        def evict_forever():
            while True:
                self._evict()
                time.sleep(interval_s)

        threading.Thread(target=evict_forever, daemon=True).start()


class StoreWithTask(SessionStore):
    async def start_cleanup(self, interval_s):
        async def clean_forever():
            while True:
                await self._remove_expired()
                await asyncio.sleep(interval_s)

        self.cleanup = asyncio.create_task(clean_forever())


ORIGINALS = {
    Deduplicator: ray.remote(Deduplicator),
    LoadBalancer: ray.remote(LoadBalancer),
    ParameterServer: ray.remote(ParameterServer),
    PrefixRouter: ray.remote(RouterWithThread),
    RateLimiter: ray.remote(max_concurrency=4)(LimiterWithSemaphore),
    ReplayBuffer: ray.remote(ReplayBuffer),
    RolloutQueue: ray.remote(QueueWithCondition),
    SessionStore: ray.remote(StoreWithTask),
}
