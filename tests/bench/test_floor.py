"""The measured floors leave nothing behind."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from rocksdict import Rdict

from rayraft.lab.bench.load.baselines import DurableWriteActor, replicated_write_baseline
from rayraft.storage.rocks_open import options


def test_a_store_closes_after_the_writes_under_way(tmp_path: Path) -> None:
    for turn in range(20):
        directory = tmp_path / str(turn)
        store = DurableWriteActor(str(directory), threads=2)
        writer = threading.Thread(target=store.store, args=(bytes(1_000_000),))
        writer.start()
        while store._free_call_slots._value == 2 and writer.is_alive():
            pass  # until the write has begun
        store.close()
        Rdict(str(directory / "rocksdb"), options(create=False)).close()
        writer.join()


@pytest.mark.cluster
def test_nobody_writes_to_the_directory_of_a_pipe_that_was_closed(ray_cluster: None, tmp_path: Path) -> None:
    with replicated_write_baseline(tmp_path, nodes=3, threads=2) as flow:
        flow.put(b"payload")
    for node in (1, 2, 3):  # each database lets itself be opened: its lock is free
        Rdict(str(tmp_path / f"pipe-{node}" / "rocksdb"), options(create=False)).close()
