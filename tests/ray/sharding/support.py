"""Helpers for tests of sharded objects: a class, the options of `start`, and backup sets."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.names import list_groups, shard_numbers_in
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.snapshots import FileSnapshotStore


class Bank:
    def __init__(self, gift: int = 0) -> None:
        self.gift = gift
        self.money: dict[str, int] = {}

    @rayraft.command(key="who")
    def deposit(self, who: str, amount: int) -> int:
        self.money[who] = self.money.get(who, self.gift) + amount
        return self.money[who]

    @rayraft.query(merge=sum)
    def total(self) -> int:
        return sum(self.money.values())


@pytest.fixture
def options(ray_cluster: None, tmp_path: Path) -> Iterator[dict[str, Any]]:
    yield {"name": "spread", "nodes": 1, "data_dir": tmp_path / "data", "supervise": False}
    if shard_numbers_in(list_groups(), "spread"):
        ShardedCluster("spread").shutdown()


def write(path: Path, group: str) -> Path:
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
    )
    with BackupWriter(path) as writer:
        writer.write_header(header)
        writer.write(data)
        writer.commit()
    return path
