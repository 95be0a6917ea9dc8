"""Waiting calls outlast a failover, a class upgrade and reshards."""

import os
import signal

import pytest

import rayraft
from tests.support import HANG_TIMEOUT


def topics_class(minimum):
    @rayraft.by_key("items")
    class Topics:
        def __init__(self):
            self.items = {}

        @rayraft.command(key="topic")
        def put(self, topic, *items):
            self.items.setdefault(topic, []).extend(items)

        @rayraft.command(key="topic", when=lambda self, topic: len(self.items.get(topic, ())) >= minimum)
        def take(self, topic):
            return self.items[topic].pop(0)

        @rayraft.query(key="topic", when=lambda self, topic: topic in self.items)
        def exists(self, topic):
            return True

    return Topics


def test_waiting_calls_survive_a_failover_and_use_an_upgraded_guard(start_shared):
    topics = start_shared(topics_class(100), "waiting-failover").options(timeout=120)
    other = rayraft.connect("waiting-failover")
    closed, takes = other.take.remote("news"), [topics.take.remote("news") for _ in range(20)]
    other.put("news", *range(20))
    other.close()
    with pytest.raises(rayraft.ClientClosed):
        closed.result()
    os.kill(topics.cluster.status()[topics.cluster.leader()].pid, signal.SIGKILL)
    assert topics.exists("news")
    topics.cluster.wait_until_equal(HANG_TIMEOUT)  # an upgrade needs the killed node back
    topics.cluster.upgrade(topics_class(1))
    assert rayraft.get(takes) == [*range(20)]


def test_waiting_calls_follow_their_keys(start_shared):
    topics, names = start_shared(topics_class(1), "waiting-shards", nodes=1).options(timeout=120), "abcdefgh"
    early, late = ([topics.take.remote(name) for name in names] for _ in range(2))
    found = [topics.exists.remote(topic=name) for name in names]
    topics.cluster.reshard(2)
    sharded = rayraft.connect("waiting-shards", timeout=120)
    rayraft.get([sharded.put.remote(name, name) for name in names])
    assert rayraft.get(early) == [*names]
    assert all(rayraft.get(found))
    others = [sharded.take.remote(name * 2) for name in names]
    sharded.cluster.reshard(1)
    rayraft.get([sharded.put.remote(name * times, name) for name in names for times in (1, 2)])
    assert rayraft.get(late) == rayraft.get(others) == [*names]
