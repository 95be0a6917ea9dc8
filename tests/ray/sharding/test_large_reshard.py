"""A `DiskKeyValue` is resharded from one shard to three and back under load, and its operator is killed each time."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft

pytestmark = pytest.mark.cluster
VALUE_BYTES, KEYS_PER_CALL = 4_000, 500
OPERATOR = """
import os, sys, ray, rayraft
from rayraft.machine.sharding.moves.commands import DECIDE_MOVE
from rayraft.sharding.operations import CommandTimer

address, shards, fatal_move = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
run = CommandTimer.run

def die_once_both_shards_have_the_rows(self, command):
    if command.method == DECIDE_MOVE and command.args[0] >= fatal_move:
        os.kill(os.getpid(), 9)
    return run(self, command)

CommandTimer.run = die_once_both_shards_have_the_rows
ray.init(address=address, log_to_driver=False)
rayraft.connect("large").cluster.reshard(shards)
"""


def value_of(key: str) -> bytes:
    return hashlib.shake_128(key.encode()).digest(VALUE_BYTES)


@pytest.mark.parametrize(
    "megabytes",
    [
        pytest.param(30, marks=pytest.mark.long),
        pytest.param(2_000, marks=[pytest.mark.slow, pytest.mark.timeout(3600)]),
    ],
)
def test_every_key_survives_interrupted_reshards_under_load(start_group: Callable[..., Any], megabytes: int) -> None:
    kv = start_group(rayraft.DiskKeyValue, "large", shards=1, nodes=1, timeout_s=600)
    # A tenth of the data has one hash tag, and so moves as one batch.
    keys = [f"{'{a}/' * (number % 10 == 0)}key-{number}" for number in range(megabytes * 10**6 // VALUE_BYTES)]
    batches = [keys[start : start + KEYS_PER_CALL] for start in range(0, len(keys), KEYS_PER_CALL)]
    for batch in batches:
        kv.put_many({key: value_of(key) for key in batch})
    done, written = threading.Event(), list[str]()

    def write() -> None:
        while not done.is_set():
            kv.put(key := f"live-{len(written)}", value_of(key))
            written.append(key)
            assert kv.increment("counter") == len(written)

    def reshard() -> None:
        try:
            for shards in (3, 1):
                kv.cluster.refresh()
                arguments = ray.get_runtime_context().gcs_address, shards, kv.cluster.table().last + megabytes // 8
                environment = {**os.environ, "PYTHONPATH": str(Path(rayraft.__file__).parents[1])}
                operator = subprocess.run([sys.executable, "-c", OPERATOR, *map(str, arguments)], env=environment)
                assert operator.returncode == -9
                kv.cluster.reshard(shards)
        finally:
            done.set()

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        reshard()
        writer.result()
    assert kv.count() == len(keys) + len(written) + 1
    for batch in [
        *batches,
        *(written[start : start + KEYS_PER_CALL] for start in range(0, len(written), KEYS_PER_CALL)),
    ]:
        assert kv.get_many(batch) == {key: value_of(key) for key in batch}
    kv.cluster.shutdown()
