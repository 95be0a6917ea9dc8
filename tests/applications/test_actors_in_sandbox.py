"""The ported actors on their own, without Ray: they wait, keep their timers, and replay to the same state."""

import inspect
from collections import Counter
from collections.abc import Iterator

import numpy as np
import pytest

from examples.deduplicator import Deduplicator
from examples.parameter_server import ParameterServer
from examples.rollout_queue import RolloutQueue
from rayraft.testing import Sandbox
from tests.applications.actors.hosts import Concurrent, Ordered
from tests.applications.actors.load_balancer import LoadBalancer
from tests.applications.actors.prefix_router import PrefixRouter
from tests.applications.actors.rate_limiter import RateLimiter
from tests.applications.actors.replay_buffer import ReplayBuffer
from tests.applications.actors.session_store import SessionStore


@pytest.fixture
def sandbox(caplog: pytest.LogCaptureFixture) -> Iterator[Sandbox]:
    """A correct port gets no warnings."""
    with Sandbox() as sandbox:
        yield sandbox
    assert not [*caplog.get_records("call"), *caplog.records]


@pytest.mark.parametrize("host", [Ordered, Concurrent])
def test_classes_that_share_a_group_have_distinct_names(host: type) -> None:
    methods = [name for cls in host.__bases__ for name, _ in inspect.getmembers(cls, inspect.isfunction)]
    attributes = [name for cls in host.__bases__ for name in vars(cls())]
    assert [name for name, count in Counter(methods + attributes).items() if count > 1] == ["__init__"]


def test_rollout_queue_holds_back_a_producer_across_a_restart(sandbox: Sandbox) -> None:
    queue = sandbox.start(RolloutQueue, args=(2,))
    queue.put_sample("a")
    queue.put_sample("b")
    third = queue.put_sample.remote("c")
    sandbox.restart()
    assert queue.queue_statistics() == {"produced": 2, "queued": 2}
    assert queue.get_batch(2) == ["a", "b"]
    third.result()
    assert queue.get_batch(1) == ["c"]


def test_rate_limiter_never_exceeds_its_limit(sandbox: Sandbox) -> None:
    limiter = sandbox.start(RateLimiter, args=(1,))
    limiter.acquire()
    sandbox.restart()
    waiting = limiter.acquire.remote()
    assert limiter.permits_in_use() == 1
    limiter.release()
    assert waiting.result() == 1


def test_load_balancer_keeps_the_order_of_its_cache(sandbox: Sandbox) -> None:
    balancer, plain = sandbox.start(LoadBalancer), LoadBalancer()
    for name in "ab":
        balancer.add_server(name, None)
        plain.add_server(name, None)
    for conversation in "12314156":
        assert balancer.acquire_server(conversation) == plain.acquire_server(conversation)
        sandbox.restart()
    assert [conversation for conversation, _ in balancer.loads()[1]] == list("4156")


def test_replay_buffer_continues_its_random_sequence(sandbox: Sandbox) -> None:
    buffer, plain = sandbox.start(ReplayBuffer, args=(3,)), ReplayBuffer(3)
    for step in range(5):
        assert buffer.add(np.full(2, step), priority=1) == plain.add(np.full(2, step), priority=1)
        sandbox.restart()
        assert buffer.sample(4).tolist() == plain.sample(4).tolist()
    assert buffer.size() == 3


def test_deduplicator_keeps_its_ids(sandbox: Sandbox) -> None:
    deduplicator = sandbox.start(Deduplicator)
    ids = [deduplicator.register(page)[0] for page in "abc"]
    sandbox.restart()
    assert [deduplicator.register(page) for page in "abc"] == [(each, False) for each in ids]
    assert len(set(ids)) == 3


def test_parameter_server_keeps_its_weights(sandbox: Sandbox) -> None:
    server = sandbox.start(ParameterServer, kwargs={"learning_rate": 0.5})
    server.apply_gradients(np.array([1.0, 2.0]), np.array([3.0, 6.0]))
    sandbox.restart()
    assert server.apply_gradients(np.array([2.0, 0.0])).tolist() == [-2.0, -2.0]


def test_prefix_router_keeps_evicting_after_a_restart(sandbox: Sandbox) -> None:
    router = sandbox.start(PrefixRouter, args=(3,))
    router.start_eviction(3600)
    router.insert("a b c", "first")
    router.insert("a d", "second")
    sandbox.restart()
    assert router.match("a b c") == (3, "first")
    sandbox.advance(hours=1)
    assert [router.match(prompt) for prompt in ("a b c", "a d", "e")] == [(2, "first"), (2, "second"), (0, None)]


def test_session_store_expires_only_idle_sessions(sandbox: Sandbox) -> None:
    store = sandbox.start(SessionStore)
    store.start_cleanup(3600)
    ann, _ = (store.create_session(user, ttl_s=9000) for user in ("ann", "bob"))
    sandbox.advance(hours=2)
    sandbox.restart()
    assert store.touch_session(ann.id).created_at == ann.created_at
    sandbox.advance(hours=2)
    assert store.list_users() == ["ann"]
    sandbox.advance(hours=2)
    assert store.list_users() == []
