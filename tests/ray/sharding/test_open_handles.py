"""Handles that were opened before a reshard, in the cluster and through a gateway."""

from __future__ import annotations

import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft import BadCall, KeyValue
from rayraft.client.config import ClientConfig
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import TokenSet
from rayraft.machine.routes import HASH_SLOT_COUNT, slot_for_key
from rayraft.ray.gateway import RayDirectory
from rayraft.ray.names import list_groups
from tests.ray.sharding.support import options
from tests.sharding.support import side_by_side
from tests.support import until

__all__ = ["options"]
pytestmark = [pytest.mark.cluster, pytest.mark.long]
TOKEN = "t" * 32
KEYS = [f"key-{number:02}" for number in range(20)]
MOVED = next(key for key in KEYS if slot_for_key(key) >= HASH_SLOT_COUNT // 2)
OUTSIDE_OWNER = """
import sys, rayraft
from rayraft.client import identity
identity._machine_id = lambda: "f" * identity._MACHINE_ID_DIGITS  # so that no node can check this process
rayraft.connect(sys.argv[1]).put(sys.argv[2], 1, owned=True)
print("ready", flush=True)
sys.stdin.read()
"""
FORKING_CLIENT = """
import os, sys, rayraft
count = rayraft.connect(sys.argv[1]).count
print(count(), flush=True)
input()
for _ in range(2):  # before and after the parent learns of the shards
    if not os.fork():
        print(count(), flush=True)
        os._exit(0)
    os.wait()
    print(count(), flush=True)
"""


@pytest.fixture
def url(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("RAYRAFT_TOKEN", TOKEN)
    monkeypatch.setenv("RAY_ADDRESS", ray.get_runtime_context().gcs_address)
    gateway = Gateway(GatewayConfig("127.0.0.1", 0, TokenSet([TOKEN]), None, allows_plain=True), RayDirectory())
    yield f"rayraft://127.0.0.1:{gateway.port}/{options['name']}"
    gateway.close()


def connect(name: str) -> Any:
    """Return a handle that shares no client, so that it must notice the reshard by itself."""
    return rayraft.connect(name, config=ClientConfig(max_open_calls=999))


def wait_for_value(watch: Any, value: Any) -> None:
    while watch.next(60).value != value:
        pass


@rayraft.transaction
def add_one(kv: Any, key: str) -> Any:
    return kv.increment(key)


@pytest.mark.parametrize("through_gateway", [False, True])
def test_open_handles_follow_the_keys(options: dict[str, Any], url: str, through_gateway: bool) -> None:
    owner: Any = rayraft.start(KeyValue, **options | {"nodes": 1})
    owner.put_many(dict.fromkeys(KEYS, 0))
    name = url if through_gateway else owner.name
    kv, idle = rayraft.connect(name), [connect(name) for _ in range(6)]
    pickled, cluster = pickle.dumps(kv.options(chunked=True)), kv.cluster
    items = rayraft.iterate(idle.pop(), page_size=3)
    assert next(items) == (KEYS[0], 0)
    is_over, rounds = threading.Event(), 0

    def write() -> None:
        nonlocal rounds
        while not is_over.is_set():
            results, rounds = [kv.increment.remote(key) for key in KEYS], rounds + 1
            assert rayraft.get(results) == [rounds] * len(KEYS)
            assert kv.count() == len(KEYS)

    def reshard() -> None:
        try:
            owner.cluster.reshard(2)
        finally:
            is_over.set()

    command = [sys.executable, "-c", FORKING_CLIENT, url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as forking:
        assert forking.stdout is not None
        assert forking.stdout.readline() == "20\n"
        side_by_side(write, reshard)
        assert forking.communicate("\n", timeout=120)[0].split() == ["20"] * 4

    assert [key for key, _ in items] == KEYS[1:]
    assert idle.pop().options(max_staleness_s=60).count() == len(KEYS)
    watch = rayraft.watch(idle.pop(), key=MOVED)  # the first use of the feed
    wait_for_value(watch, rounds)
    kv.put(MOVED, -2)
    wait_for_value(watch, -2)
    assert add_one(idle.pop(), MOVED) == -1
    with pytest.raises(BadCall, match="has 2 shards"):
        rayraft.watch(idle.pop()).next(60)
    pickle.loads(pickled).put_many(dict.fromkeys(KEYS, 7))
    assert set(cluster.status()) == {0, 1}
    assert 0 < rayraft.connect(f"{owner.name}#0").count() < len(KEYS)

    reader, sleeper, pickled = connect(name), connect(name), pickle.dumps(connect(name))
    assert reader.get(MOVED) == sleeper.get(MOVED) == 7
    subprocess.run([sys.executable, "-m", "rayraft.cli", "reshard", owner.name, "1"], check=True)
    if f"{owner.name}#1" in list_groups():
        rayraft.connect(f"{owner.name}#1").cluster.shutdown()
    assert reader.get(MOVED) == pickle.loads(pickled).get(MOVED) == 7
    assert idle.pop().count() == kv.count() == len(KEYS)
    kv.put(MOVED, 8)
    wait_for_value(watch, 8)

    owner.cluster.reshard(2)
    assert [each.increment(MOVED) for each in (sleeper, reader, kv)] == [9, 10, 11]
    wait_for_value(watch, 11)
    watch.close()
    for each in (kv, reader, sleeper, owner):
        each.close()


def test_moved_key_lasts_as_long_as_its_idle_owner(
    options: dict[str, Any], url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    default = rayraft.Settings.replica_config
    monkeypatch.setattr(rayraft.Settings, "replica_config", lambda *args: replace(default(*args), silence=15.0))
    kv: Any = rayraft.start(KeyValue, **options)
    command = [sys.executable, "-c", OUTSIDE_OWNER, url, MOVED]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout is not None
        assert owner.stdout.readline() == "ready\n"
        kv.cluster.reshard(2)
        assert kv.options(read="lease").get(MOVED) == 1
        orphan = f"{{{MOVED}}}/orphan"  # its expiry shows that the new shard's timeout has passed
        kv.put(orphan, 1, owned="gone/1/ffffffff1")
        until(lambda: kv.get(orphan) is None)
        assert kv.get(MOVED) == 1
    until(lambda: kv.get(MOVED) is None)


def test_idle_handles_follow_with_lease_reads_and_archive_durability(options: dict[str, Any], tmp_path: Path) -> None:
    owner: Any = rayraft.start(KeyValue, **options, archive=(tmp_path / "archive").as_uri())
    leased, durable = connect(owner.name).options(read="lease"), connect(owner.name).options(durability="archive")
    assert durable.increment(MOVED) == leased.get(MOVED) == 1
    owner.cluster.reshard(2)
    assert durable.increment(MOVED) == leased.get(MOVED) == 2
    assert durable.count() == leased.count() == 1
