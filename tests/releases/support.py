"""Open a stored group of an older release with today's code, as a node does, but without Ray."""

import importlib
import json
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.machine.calls import decode_results, unwrap_result
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Status
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import Configuration, EntryKind, NodeId, SnapshotMeta
from rayraft.ray.startup.initial_class import founding_machine, make_initial_machine
from rayraft.replica import Replica
from rayraft.replica.faults.call_by_call import CallByCallMachine
from rayraft.storage.backup import open_backup, verify_backup
from rayraft.storage.guards.identity import Identity, create_identity, read_identity, seal
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.seeding import finish_seeding, seed_chunk
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.releases.calls import HERE, PROGRAMS, outcome_of, shown
from tests.replica.support import Group, ask, result_of
from tests.tarballs import extract

Founding = tuple[type, tuple[Any, ...], dict[str, Any]]


@dataclass(frozen=True)
class Sample:
    """A stored group or backup, and what the release that wrote it found in it."""

    path: Path
    found: Mapping[str, Any]

    @property
    def is_backup(self) -> bool:
        return self.path.suffix == ".backup"

    def __str__(self) -> str:
        return f"{self.path.parent.name}/{self.path.name.partition('.')[0]}"

    def unpack(self, place: Path) -> Path:
        """Put the directories under ``place``, as when a user moves them, and return the group's ``data_dir``.

        Links to directories elsewhere name their old place, so they are made anew.
        """
        extract(self.path.read_bytes(), place, "fully_trusted")
        for link in (path for path in (place / "data").iterdir() if path.is_symlink()):
            target = link.readlink().relative_to(self.found["stored_at"])
            link.unlink()
            link.symlink_to(place / target)
        return place / "data"


def mark_as_original(place: Path) -> None:
    """Make the unpacked directories under ``place`` count as the ones that their nodes ran on, and not as a copy."""
    for lease in place.rglob("lease-*"):
        lease.write_bytes(re.sub(rb'"inode":\d+', b'"inode":%d' % lease.stat().st_ino, lease.read_bytes()))


def samples(*, backups: bool = False) -> list[Any]:
    """Return the samples of all releases, as parameters of a test."""
    found = []
    for path in sorted(HERE.glob("*/*.backup" if backups else "*/*.tar.xz")):
        beside = path.with_name(path.name.partition(".")[0] + ".json")
        sample = Sample(path, json.loads(beside.read_text()))
        found.append(pytest.param(sample, id=str(sample)))
    return found


def settings_for(found: Mapping[str, Any]) -> rayraft.Settings | None:
    """Return settings that replay a sample whose log names older versions of Python and NumPy than the installed."""
    return rayraft.Settings(replay_check="outcomes") if found.get("logs_packages") else None


def users_code(sample: Sample, patch: pytest.MonkeyPatch) -> Founding:
    """Return the class that a user of the stored group has today, and its constructor's arguments."""
    name = sample.found["class"]
    if name in ("KeyValue", "Coordinator"):
        return getattr(rayraft, name), (), {}
    if name == "Diary":
        script = (PROGRAMS / "script" / "diary.py").read_text().partition("\nif __name__")[0]
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(compile(script, "diary.py", "exec"), scope)
        return scope["Diary"], (scope["Page"]("first", scope["Mood"].GOOD),), {}
    folder, module = {
        "Ledger": ("ledger", "ledger"),
        "Shop": ("shop-2", "shop"),
        "Pictures": ("pictures", "pictures"),
        "Offers": ("offers", "offers"),
        "Board": ("board", "board"),
        "Weights": ("weights", "weights"),
        "Desk": ("desk", "desk"),
    }[name]
    patch.syspath_prepend(str(PROGRAMS / folder))
    patch.delitem(sys.modules, module, raising=False)
    code = importlib.import_module(module)
    patch.setitem(sys.modules, module, sys.modules.pop(module))  # so that it is removed after the test
    if name == "Shop":
        return code.Shop, ("ann",), {}
    if name in ("Pictures", "Offers", "Board", "Weights", "Desk"):
        return getattr(code, name), (), {}
    if sample.found["group"] == "ledger":
        return code.Ledger, ("First",), {"open_to": (code.Rank.PLAIN, code.Rank.GOLD)}
    return code.Ledger, ("Second",), {}


@dataclass(frozen=True)
class Disk:
    """The directory of one node."""

    path: Path
    identity: Identity

    @classmethod
    def all_of(cls, data_dir: Path) -> dict[NodeId, Disk]:
        found = {}
        for path in sorted(data_dir.glob("node-*")):
            identity = read_identity(path)
            assert identity is not None, f"{path} says that it is blank"
            found[identity.node_id] = cls(path, identity)
        return found

    def machine(self, founding: Founding) -> ReplicatedMachine:
        """Return the machine with which the log begins: with the class kept beside it, or else the user's."""
        return ReplicatedMachine(make_initial_machine(founding_machine(str(self.path)) or cloudpickle.dumps(founding)))

    def log(self) -> RocksLogStore:
        return RocksLogStore(
            self.path / "log", self.identity.configuration, owner=self.identity.disk_id, create=False, fsync=False
        )

    def snapshots(self) -> FileSnapshotStore:
        return FileSnapshotStore(self.path / "snapshots")


class StoredGroup(Group):
    """All nodes of a stored group in this process, each on its own disk."""

    def __init__(self, data_dir: Path, founding: Founding, **settings: Any) -> None:
        super().__init__(founding[0], voters=(), digest_entries=10, **settings)
        self.founding = founding
        self.disks = {node: disk for node, disk in Disk.all_of(data_dir).items() if not disk.identity.removed}
        self.time_of_day = dict.fromkeys(self.disks, 0.0)  # so that the old sessions do not expire
        for node in self.disks:
            self.start(node)

    def start(self, node: NodeId, **more: Any) -> None:
        disk = self.disks[node]
        self.logs[node], self.snapshots[node] = disk.log(), disk.snapshots()  # type: ignore[assignment]
        super().start(node, **more)

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        return self.disks[node].machine(self.founding)

    def close(self) -> None:
        for log in self.logs.values():
            log.close()  # type: ignore[attr-defined]

    def catch_up(self) -> Replica:
        """Let every node apply the whole log, and return the leader."""
        leader = self.elect()
        self.until(lambda: {each.raft.log.applied for each in self.replicas.values()} == {leader.raft.log.last_index()})
        return leader

    def save_all(self) -> None:
        """Have every node take a snapshot and cut its log there."""
        goal = self.catch_up().raft.log.applied
        for replica in self.replicas.values():
            replica.snapshots.compaction.request_snapshot()
        storing = self.logs.keys() - set(self.elect().raft.configuration.witnesses)
        self.until(lambda: all(self.logs[node].snapshot().index >= goal for node in storing))

    def answers(self, queries: list[tuple[str, list[Any], str]]) -> list[str]:
        """Return the leader's answers to these queries."""
        leader = self.elect()
        found = []
        for method, args, _ in queries:
            answer = ask(leader, method, *args)
            self.until(lambda answer=answer: answer)
            found.append(shown(result_of(answer)))
        return found


def replayed(disk: Disk, founding: Founding) -> list[str]:
    """Apply the commands in a node's log again, and return what each returns or raises."""
    log, machine = disk.log(), disk.machine(founding)
    try:
        snapshot = log.snapshot()
        if snapshot.index:
            machine.restore(disk.snapshots().load(snapshot))
        entries = log.entries(snapshot.index + 1, log.last_index() + 1, 1 << 30)
    finally:
        log.close()
    repairs = [decode_repair(entry.data) for entry in entries if entry.kind is EntryKind.REPAIR]
    found = []
    for entry in (each for each in entries if each.kind is EntryKind.COMMAND):
        skipped = [repair.skipped for repair in repairs if repair.index == entry.index and repair.skipped is not None]
        target = None
        if skipped:
            target = CallByCallMachine(machine.machine, machine.fragments.whole_entry(entry), skipped, lambda *_: None)
        replies = machine.apply(entry, target)
        for (session, _), answer in replies:
            assert answer[0] == Status.OK
            results = decode_results(answer[1:]) if session and answer[1:] else []  # or it begins or ends a session
            found += [outcome_of(lambda result=result: unwrap_result(result)) for result in results]
    return found


def plant(backup: Path, data_dir: Path) -> Founding:
    """Give a new group of one node the state of a backup, as `rayraft.restore` does. Return the class in the backup."""
    header = verify_backup(backup)
    directory = data_dir / "node-1"
    meta = SnapshotMeta(header.index, header.term, Configuration(voters=(1,)))
    identity = create_identity(directory, group="restored", cluster_id="c", node_id=1, voters=(1,), awaiting=True)
    with open_backup(backup) as (_, file):
        seed_chunk(directory, meta, 0, file.read())
    finish_seeding(directory, identity, meta, None)
    seal(directory)
    founding: Founding = guarded_loads(header.machine)
    return founding
