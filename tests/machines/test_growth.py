"""The path of the scaling guide, there and back, under clients that connect only once."""

from __future__ import annotations

import time

import pytest

import rayraft
from rayraft.lab.chaos.admin import OBJECT_NAME, scale_to
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.machines import Machines, RayOptions
from rayraft.lab.chaos.station import ClientPlan
from tests.machines.support import STEADY, assert_nothing_lost

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

# One client on each of these machines connects directly, and one through the gateway.
CLIENTS = ClientPlan(clients=2, timeout_s=120, pause_s=0.05, machines=frozenset({2, 5}))
CLIENT_COUNT = 4
SIZES = (3, 1), (5, 1), (5, 3), (5, 1), (1, 1)  # nodes and shards


def reshard(shards: int) -> list[int]:
    """Return the number of keys in each shard afterwards."""
    with rayraft.connect(OBJECT_NAME) as store:
        store.cluster.reshard(shards, timeout_s=350)
    counts = []
    for number in range(shards):
        with rayraft.connect(f"{OBJECT_NAME}#{number}") as shard:
            counts.append(shard.count())
    return counts


def wait_for_every_client(group: Group) -> None:
    """Wait until each client has written often enough to have reached every shard."""
    since = time.monotonic()

    def have_written() -> bool:
        assert not group.books.errors
        writers = [client for at, client in group.books.acknowledged if at > since]
        return sum(writers.count(client) >= 30 for client in set(writers)) == CLIENT_COUNT

    group.wait_until(have_written, "a client has stopped writing")


def test_a_store_grows_from_one_node_to_three_shards_and_back_with_a_linearizable_history() -> None:
    with Machines(5, ray=RayOptions(environment=STEADY)) as machines:
        group = Group(machines, sorted(machines.machines), rayraft.Settings(election_timeout=2.0), by_label=True)
        group.nodes = 1
        with group.one_driver():
            group.start()
            group.start_gateway()
            group.start_stations(CLIENTS)
            wait_for_every_client(group)
            for nodes, shards in SIZES:
                if nodes != group.nodes:
                    group.order(scale_to, nodes)
                else:
                    assert all(group.order(reshard, shards))
                group.nodes, group.shards = nodes, shards
                group.wait_until_whole()
                wait_for_every_client(group)
                assert_nothing_lost(group)
        assert len({client for _, client in group.books.acknowledged}) == CLIENT_COUNT, "a client has reconnected"
