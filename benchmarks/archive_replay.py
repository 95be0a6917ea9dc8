"""Time one node's restore just before the next snapshot is due, and compare it with loading only the snapshot.

It needs no cluster. The store is in memory, with a latency but no limit on its bandwidth, which favors the snapshot.
"""

import argparse
import os
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

from msgspec import structs

from benchmarks.archive_model import SNAPSHOT_ENTRIES, SteadyLeader, SteadyLoad
from rayraft.archive.restoring import RestorePoint, closing_entry, restore_to_disk
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.bench.scratch import scratch_directory
from rayraft.bench.sections.archive.history import newest_point
from rayraft.machine.calls import encode_call
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import pack_calls
from rayraft.raft.types import Configuration, SnapshotMeta
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.snapshot.file_store import FileSnapshotStore

ROUNDS = 3
READ_BYTES = 1 << 20


class RestoreCost(NamedTuple):
    seconds: float
    cpu_seconds: float
    requests: int


def archive_until_next_snapshot(directory: Path, state_bytes: int, value_bytes: int, rate: float) -> SteadyLeader:
    machine = ReplicatedMachine(ObjectMachine(KeyValue))
    snapshots = FileSnapshotStore(directory)
    meta = SnapshotMeta(1, 1)
    machine.apply(SteadyLeader(SteadyLoad(0, rate), WriterTuning(), 1).entries(1, 1, 0)[0])
    for key in range(state_bytes // value_bytes):
        machine.commands.apply(pack_calls([encode_call("put", (str(key), os.urandom(value_bytes)), {})]))
    snapshots.save(meta, machine.save)
    load = SteadyLoad(snapshots.size(meta), rate)
    leader = SteadyLeader(load, WriterTuning(), SNAPSHOT_ENTRIES, snapshots.read)
    while leader.uploads < 2:
        leader.step()
    return leader


def time_restore(leader: SteadyLeader, point: RestorePoint) -> RestoreCost:
    """Download ``point`` to an empty disk, load its snapshot and apply its log."""
    with scratch_directory() as directory:
        machine, members = ReplicatedMachine(ObjectMachine(KeyValue)), Configuration((1,))
        log, snapshots = RocksLogStore(Path(directory, "log"), members), FileSnapshotStore(Path(directory, "snapshots"))
        began, cpu, requests = time.monotonic(), time.process_time(), leader.bucket.requests
        restore_to_disk(leader.chain, point, closing_entry(point, None), members, log, snapshots)
        machine.restore(snapshots.load(log.snapshot()))
        applied = point.base.index
        while applied < point.last_index:
            for entry in log.entries(applied + 1, point.last_index + 1, READ_BYTES):
                machine.apply(entry)
                applied = entry.index
        cost = RestoreCost(time.monotonic() - began, time.process_time() - cpu, leader.bucket.requests - requests)
        log.close()
    return cost


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gb", type=float, default=1.0, help="the size of the state")
    parser.add_argument("--value-bytes", type=int, default=1_000, help="the size of its values")
    parser.add_argument("--puts-per-second", type=float, default=1.0)
    parser.add_argument("--latency-ms", type=float, default=20.0, help="of each request to the store")
    options = parser.parse_args()
    with scratch_directory() as directory:
        size, rate = round(options.gb * 1e9), options.puts_per_second
        leader = archive_until_next_snapshot(directory, size, options.value_bytes, rate)
    point, leader.bucket.latency = newest_point(leader.chain), options.latency_ms / 1000
    bare = structs.replace(point, first_segment=0, last_index=point.base.index)
    print(f"{point.last_index - point.base.index:,} entries in {leader.seconds / 3600:.1f} hours after the snapshot")
    rounds = [[time_restore(leader, each) for each in (bare, point)] for _ in range(ROUNDS)]
    for name, costs in zip(("snapshot", "restore"), zip(*rounds, strict=True), strict=True):
        seconds, cpu, requests = map(median, zip(*costs, strict=True))
        print(f"{name}: {seconds:.1f} s, {cpu:.1f} s of CPU, {requests:,} requests")
    print("ratios:", ", ".join(f"{full.seconds / snapshot.seconds:.2f}" for snapshot, full in rounds))


if __name__ == "__main__":
    main()
