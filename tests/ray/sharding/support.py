"""Helpers for tests of sharded objects: the options of `start`, clients, and backup sets."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.client.config import ClientConfig
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, slot_for_key
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.discovery.names import list_groups, object_name_of
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.support import HANG_TIMEOUT

DATA = {f"key-{number:02}": number for number in range(40)}
MOVED = next(key for key in DATA if slot_for_key(key) >= HASH_SLOT_COUNT // 2)  # to the second of two shards


@pytest.fixture
def options(ray_cluster: None, tmp_path: Path) -> Iterator[dict[str, Any]]:
    yield {"name": "spread", "nodes": 1, "data_dir": tmp_path / "data", "supervise": False, "timeout": HANG_TIMEOUT}
    if "spread" in map(object_name_of, list_groups()):
        ShardedCluster("spread").shutdown()


def connect_alone(name: str) -> Any:
    """Return a handle that shares no client, so that it must notice a reshard by itself."""
    return rayraft.connect(name, config=ClientConfig(max_open_calls=999), timeout=HANG_TIMEOUT)


@contextmanager
def writing(kv: Any, expected: dict[str, int]) -> Iterator[None]:
    """Keep incrementing the keys in ``expected``. A write that is lost or repeated fails the next comparison."""
    stopped = threading.Event()

    def increment() -> None:
        while not stopped.wait(0.05):  # leaves the processors to the reshard
            results = [kv.compare_and_swap.remote(key, value, value + 1) for key, value in expected.items()]
            assert all(rayraft.get(results))
            expected.update({key: value + 1 for key, value in expected.items()})

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(increment)
        try:
            yield
        finally:
            stopped.set()
        writer.result()


def write(path: Path, group: str, backup_id: str = "") -> Path:
    store, meta = FileSnapshotStore(path.parent / "scratch"), SnapshotMeta(1, 1)
    store.save(meta, lambda stream: None)
    data = store.read(meta, 0, 1 << 20)
    header = BackupHeader(
        group=group,
        cluster_id="c0ffee",
        index=1,
        term=1,
        taken_at=0.0,
        machine_name="",
        machine=b"",
        rayraft="",
        snapshot_bytes=len(data),
        backup_id=backup_id,
    )
    with BackupWriter(path) as writer:
        writer.write_header(header)
        writer.write(data)
        writer.commit()
    return path
