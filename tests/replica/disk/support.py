"""A group of replicas in one process, with real RocksDB databases and real snapshot files."""

import io
import itertools
import os
import random
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.errors import StorageError
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Consistency, pack_calls
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import Configuration, NodeId, SnapshotMeta
from rayraft.replica import Replica, ReplicaConfig
from rayraft.replica.disk_state import DiskState
from rayraft.replica.snapshots import compaction_policy
from rayraft.replica.snapshots.checkpointer import Checkpointer
from rayraft.storage.crash_marker import CrashMarker
from rayraft.storage.memory import MemoryLogStore
from rayraft.storage.snapshot.file_format import verify_snapshot
from rayraft.storage.snapshot.file_store import FileSnapshotStore, NoSnapshot
from rayraft.storage.snapshot.manifest import IMMUTABLE_SUFFIXES, SnapshotFile
from rayraft.storage.state.state_db import StateDatabase
from tests.replica.support import NODES, STEP, Caller, Group, ask, result_of, start_replica

WAIT_TIMEOUT = 60.0  # seconds of real time, for threads and forked children


def value_of(number: int) -> bytes:
    """Return incompressible bytes. Odd numbers go to blob files, and even ones to tables."""
    return random.Random(number).randbytes(1500 if number % 2 else 300)


class Shelf:
    """Each command changes both the disk and the memory, so a state that mixes two entries has wrong counts."""

    def __init__(self) -> None:
        self.items: rayraft.DiskDict[int, tuple[int, bytes]] = rayraft.DiskDict()
        self.writes = 0

    @rayraft.command
    def write(self, keys: list[int]) -> int:
        for key in keys:
            count = self.items.get(key, (0, b""))[0] + 1
            self.items[key] = count, value_of(key + 2 * count)
        self.writes += len(keys)
        return self.writes

    @rayraft.command
    def careless_read(self) -> int:
        try:
            return len(list(self.items.values()))
        except BaseException:
            return -1

    @rayraft.command
    def drop(self) -> None:
        self.items, self.writes = rayraft.DiskDict(), 0

    @rayraft.query
    def counts(self) -> tuple[int, dict[int, int]]:
        return self.writes, {key: n for key, (n, data) in self.items.items() if data == value_of(key + 2 * n)}


class DiskGroup(Group):
    """A node that raises a StorageError stops, as its process would. ``counts`` models the acknowledged state."""

    def __init__(self, directory: Path, voters: tuple[NodeId, ...] = NODES, **settings: Any) -> None:
        self.root, self._lives = directory, itertools.count()
        self.directories = {node: directory / str(node) for node in voters}
        self.stores: dict[NodeId, FileSnapshotStore] = {}
        self.databases: dict[NodeId, StateDatabase] = {}
        self.failures: dict[NodeId, Exception] = {}
        self.counts: dict[int, int] = {}
        self.before_close: Callable[[], None] = lambda: None
        super().__init__(Shelf, chunk_bytes=16 << 10, voters=voters, snapshot_trailing=2, **settings)
        self.caller = Caller(self, self.elect())

    def start(self, node: NodeId, **more: Any) -> None:
        directory, machine = self.directories[node], ObjectMachine(self.machine)
        store = self.stores[node] = FileSnapshotStore(directory / "snapshots")
        database = self.databases[node] = StateDatabase(directory / "state")
        self.failures.pop(node, None)
        try:
            self.replicas[node] = start_replica(
                ReplicaConfig(RaftConfig(node, **self.raft_fields), **self.settings),
                self.logs[node],
                store,
                ReplicatedMachine(machine),
                self,
                lambda: self.now,
                snapshotter=Checkpointer(store, database),
                deaths=CrashMarker.open_file(directory / "applying"),
                disk=DiskState(machine.rows, database, store),
            )
        except (StorageError, NoSnapshot) as error:
            database.close()
            self.failures[node] = error
        else:
            self.replicas[node].snapshots.sender._chunk_bytes = self.chunk_bytes

    def kill(self, node: NodeId) -> None:
        """Stop a node. Its next process finds the files as they are now, whatever its threads still do."""
        image = self.copy_disk(node)
        self.stop(node)
        self.directories[node] = image

    def copy_disk(self, node: NodeId) -> Path:
        while True:
            image = self.root / f"{node}.{next(self._lives)}"
            try:
                return Path(shutil.copytree(self.directories[node], image, ignore=shutil.ignore_patterns("tmp*")))
            except shutil.Error, FileNotFoundError:  # a thread has renamed or removed a file
                shutil.rmtree(image, ignore_errors=True)

    def stop(self, node: NodeId) -> None:
        replica = self.replicas.pop(node)
        self.logs[node].crash()
        self.before_close()
        replica.snapshots.compaction.close()
        replica.apply_pause.wait()
        replica.shared.crash_marker.close()
        self.databases[node].close()

    def close(self) -> None:
        for node in list(self.replicas):
            self.stop(node)

    def replace_disk(self, node: NodeId) -> None:
        """Give a stopped node an empty disk, under a new leader's term so that its old progress is forgotten."""
        self.logs[node] = MemoryLogStore(Configuration(voters=tuple(self.logs)))
        self.directories[node] = self.root / f"{node}.{next(self._lives)}"
        self.kill(leader := self.elect().raft.id)
        self.start(leader)
        self.elect()
        self.start(node)

    def guarded(self, node: NodeId, action: Callable[[Replica], object]) -> None:
        try:
            if node in self.replicas:
                action(self.replicas[node])
        except StorageError as error:
            self.stop(node)
            self.failures[node] = error

    def settle(self) -> None:
        while self.wire:
            message = self.wire.pop(0)
            if not ({message.src, message.dst} & self.cut or self.lose(message)):
                self.guarded(message.dst, lambda replica, message=message: replica.receive(message))  # type: ignore[misc]
                self.guarded(message.dst, lambda replica: replica.turn(self.now))

    def step(self, seconds: float = STEP) -> None:
        self.now += seconds
        for node in list(self.replicas):
            self.guarded(node, lambda replica: replica.turn(self.now))
        self.settle()

    def until(self, condition: Callable[[], Any], seconds: float = 60.0) -> None:
        """Like `Group.until`, but the simulated clock nearly stops while a node waits for a thread."""
        deadline, real_deadline = self.now + seconds, time.monotonic() + WAIT_TIMEOUT
        while not condition():
            assert self.now < deadline, "the condition never held"
            assert time.monotonic() < real_deadline, "a thread never finished"
            busy = any(
                r.snapshots.compaction.is_saving_snapshot or r.apply_pause.readers for r in self.replicas.values()
            )
            threading.Event().wait(0.002 * busy)
            self.step(STEP / 10 if busy else STEP)

    def write(self, keys: Any) -> None:
        """Run a command on the leader, and check its result against the model."""
        keys = list(keys)
        for key in keys:
            self.counts[key] = self.counts.get(key, 0) + 1
        assert self.caller.run(self.elect(), "write", keys) == sum(self.counts.values())

    def snapshot(self, *nodes: NodeId) -> SnapshotMeta:
        """Take a snapshot of everything that is acknowledged, by default on all running nodes."""
        replicas = [self[node] for node in nodes or self.replicas]
        index = self.elect().raft.log.applied
        self.until(
            lambda: all(r.raft.log.applied >= index and not r.snapshots.compaction.is_saving_snapshot for r in replicas)
        )
        for replica in replicas:
            replica.snapshots.compaction.request_snapshot()
        self.until(lambda: all(replica.recorded_snapshot.index >= index for replica in replicas))
        return replicas[0].recorded_snapshot

    def catch_up(self) -> None:
        leader = self.elect()
        self.until(lambda: all(r.raft.log.applied == leader.raft.log.last for r in self.replicas.values()))

    def assert_matches_model(self) -> None:
        """Read every row of every running node."""
        self.catch_up()
        for node, replica in self.replicas.items():
            answers = ask(replica, "counts", reads=Consistency.FOLLOWER)
            self.until(lambda answers=answers: answers)  # type: ignore[misc]
            assert result_of(answers) == (sum(self.counts.values()), self.counts), f"node {node}"
        self.catch_up()
        assert self.all_equal()

    def files(self, node: NodeId) -> tuple[Path, list[SnapshotFile]]:
        """Return the directory and the immutable files of a node's recorded snapshot."""
        directory, files = self.stores[node].files(self.logs[node].snapshot())
        assert directory is not None
        return directory, [file for file in files if file.name.endswith(IMMUTABLE_SUFFIXES)]

    def follower(self) -> NodeId:
        return min(self.replicas.keys() - {self.elect().raft.id})


def flip_byte(path: Path) -> None:
    """Damage a file in place, and so all its hard links."""
    with open(path, "r+b") as file:
        offset = path.stat().st_size // 3
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 0xFF]), offset)


def counts_in(stream: bytes, meta: SnapshotMeta, directory: Path) -> tuple[int, dict[int, int]]:
    """Restore a snapshot's stream to an empty directory, and return what `Shelf.counts` returns."""
    verify_snapshot(io.BytesIO(stream), meta, "under test")
    for offset in range(0, len(stream), 50_000):  # each chunk in a new store, as when a backup is restored
        chunk = stream[offset : offset + 50_000]
        assert FileSnapshotStore(directory / "snapshots").receive(meta, offset, chunk) == offset + len(chunk)
    store = FileSnapshotStore(directory / "snapshots")
    store.finish(meta)
    machine, database = ObjectMachine(Shelf), StateDatabase(directory / "state")
    try:
        DiskState(machine.rows, database, store).load(meta)
        ReplicatedMachine(machine).restore(store.load(meta))
        [result] = decode_results(machine.query(pack_calls([encode_call("counts", (), {})])))
        counts: tuple[int, dict[int, int]] = unwrap_result(result)
        return counts
    finally:
        database.close()


NewGroup = Callable[..., DiskGroup]


def fill(group: DiskGroup, keys: int = 600) -> None:
    for first in range(0, keys, 100):
        group.write(range(first, first + 100))


def with_an_empty_follower(new_group: NewGroup) -> tuple[DiskGroup, int, int]:
    """Return the group, the follower and the size of the snapshot, which takes about a second to send."""
    group = new_group(snapshot_bytes_per_second=600_000)
    group.stop(node := group.follower())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compaction_policy, "first_index_for_followers", lambda *_: UNBOUNDED_INDEX)
        fill(group)
        meta = group.snapshot()
    group.start(node)
    return group, node, group.stores[group.elect().raft.id].size(meta)
