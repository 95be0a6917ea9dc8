"""The measured floors leave nothing behind."""

import threading
from pathlib import Path

from rocksdict import Rdict

from rayraft.bench.load.baselines import DurableWriteActor, replicated_write_baseline
from rayraft.storage.log.rocks_open import options


def test_baseline_store_close_waits_for_writes_in_flight(tmp_path: Path) -> None:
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


def test_closing_the_replicated_write_baseline_releases_its_database_locks(ray_cluster: None, tmp_path: Path) -> None:
    with replicated_write_baseline(tmp_path, nodes=3, threads=2) as flow:
        flow.put(b"payload")
    for node in (1, 2, 3):  # each database lets itself be opened: its lock is free
        Rdict(str(tmp_path / f"pipe-{node}" / "rocksdb"), options(create=False)).close()
