"""What the machines of a Ray cluster have stored of a group. A short task on each one looks at its own disks."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import time
import zlib
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import ray
from msgspec.structs import astuple
from ray.exceptions import RayError

from rayraft.errors import NoQuorum, StorageError
from rayraft.raft.types import NodeId
from rayraft.ray.context import is_ray_client
from rayraft.ray.draining import leaving
from rayraft.ray.founding import FOUNDING_FILE
from rayraft.ray.ground import DirectoryUser, Ground, directory_user, ground_of
from rayraft.ray.names import SHARD_DIRECTORY
from rayraft.ray.placement import MACHINE_FIELD, Machine, Place, machines_of
from rayraft.storage.files import make_directory, sync_directory, write_file
from rayraft.storage.identity import IDENTITY_FILE, Identity, read_identity, retire
from rayraft.versions import pickled_as

LIVENESS_SECONDS = 1.0  # between two checks which machines are up
ASK_AGAIN_SECONDS = 10.0  # a worker that starts on a busy machine takes up to five
_NODE = re.compile(r"node-[1-9][0-9]*")
_SHARD = re.compile(rf"{SHARD_DIRECTORY}(\d+)")
MAX_ASKED = 4  # workers of one machine at once
PLACES_FILE = "places"  # beside the identity: the machine of each node, as far as this node knows


@pickled_as("rayraft.ray.survey", "Found")
class NodeDirectory(msgspec.Struct, frozen=True):
    """One directory of a node, as found on a machine."""

    node: NodeId  # the number in its identity, or else in the directory's name
    directory: str
    identity: Identity | None
    unclear: bool  # there is something, but no readable identity
    places: dict[NodeId, Place]
    keeps_class: bool = False  # the group was upgraded, and the founding class is stored there (`founding`)
    file: int = 0  # inode of the identity file: the same for all machines that share a file system
    holder: DirectoryUser | None = None  # the Ray cluster that is using it, as far as the machine knows
    also: tuple[str, ...] = ()  # other names of the same directory, under the same ``data_dir``
    # Only links with other numbers in their names lead there. On a file system that machines share, such links were
    # made for disks of other machines at the same path.
    strange: bool = False

    @property
    def number(self) -> int:
        """The number in the directory's name."""
        return int(Path(self.directory).name[5:])


class Answer(msgspec.Struct, frozen=True):
    """What one machine has stored of a group."""

    directories: list[NodeDirectory]
    ground: Ground
    aside: dict[NodeId, str] = {}  # directories with a node's identity but another kind of name: perhaps copies
    shards: int = 0  # how many groups have directories there, if the object is spread over several
    in_whole: bool = False  # ``data_dir`` is that of such a group, beside the nodes of an object that is one group


class DiskKind(enum.IntEnum):
    """What a directory is. Where several have one node's number, only those of the highest kind count."""

    EMPTY = 0
    COPY = 1  # made before its node was removed; or a link that was made for the disk of another machine
    UNFINISHED = 2  # its node never became a member, because its joining was interrupted
    REMOVED = 3  # its node has left the group
    UNREADABLE = 4  # there is something, but no readable identity: the node itself will say what is wrong
    FOUNDING = 5  # of a founder, which may be founding its group still
    MEMBER = 6

    @classmethod
    def of(cls, found: NodeDirectory, removed: Container[str]) -> DiskKind:
        """``removed`` are the ids of the disks that are marked so, on any machine."""
        identity = found.identity
        if identity is None:
            return cls.UNREADABLE if found.unclear else cls.EMPTY
        if found.strange:
            return cls.COPY
        if identity.removed:
            return cls.REMOVED
        if identity.disk_id in removed:
            return cls.COPY
        if identity.sealed:
            return cls.MEMBER
        return cls.FOUNDING if identity.voters else cls.UNFINISHED


class Disk(NodeDirectory, frozen=True, kw_only=True):
    """A directory, with the machine that has found it, and what it is."""

    place: Place
    kind: DiskKind


class Survey:
    """The directories of a group on all machines that answered. It decides once what each is: see `DiskKind`."""

    def __init__(self, answers: Mapping[Place, Answer], machines: Iterable[Machine] = ()) -> None:
        self.answers = answers
        self.machines = [machine for machine in machines if machine.place in answers]
        self.shards = max((answer.shards for answer in answers.values()), default=0)
        self.in_whole = any(answer.in_whole for answer in answers.values())
        self.aside = {node: directory for answer in answers.values() for node, directory in answer.aside.items()}
        there = [(place, found) for place, answer in answers.items() for found in answer.directories]
        own = [found.identity for _, found in there if found.identity is not None and not found.strange]
        removed = {identity.disk_id for identity in own if identity.removed}
        self.disks = [Disk(*astuple(found), place=place, kind=DiskKind.of(found, removed)) for place, found in there]
        highest = {disk.node: disk.kind for disk in sorted(self.disks, key=lambda disk: disk.kind)}
        self.best = [disk for disk in self.disks if disk.kind is highest[disk.node] > DiskKind.COPY]  # those that count

    def all_of(self, *kinds: DiskKind) -> list[Disk]:
        return [disk for disk in self.disks if disk.kind in kinds]

    def best_of(self, *kinds: DiskKind) -> list[Disk]:
        return [disk for disk in self.best if disk.kind in kinds]

    def used(self) -> set[NodeId]:
        """Return all ids that were ever used: those of disks and those in the names of directories.

        That includes nodes that never became members.
        """
        return {node for disk in self.disks if disk.kind is not DiskKind.EMPTY for node in (disk.node, disk.number)}

    def recorded(self) -> dict[NodeId, Place]:
        """Return where each node lives, as the disks record it. A node never moves to another machine."""
        current = [disk for disk in self.disks if disk.kind not in (DiskKind.COPY, DiskKind.REMOVED)]
        return {node: place for disk in current for node, place in disk.places.items()}


def alive_machines(label: str) -> list[Machine]:
    """Return the machines of the Ray cluster that are up, named by their ``label`` or else by their address."""
    return machines_of(ray.nodes(), label, leaving())


def directory_of(data_dir: str, place: Place, node: NodeId) -> str:
    """Return where a node that lives at ``place`` keeps its data."""
    return str(Path(data_dir.replace(MACHINE_FIELD, place.value)) / f"node-{node}")


def survey(data_dir: str, machines: Sequence[Machine], timeout_s: float, *, strict: bool = True) -> Survey:
    """Ask every machine what it has under ``data_dir``. Those that turn out to be away, or are drained, are left out.

    Ray takes up to a minute to notice that a machine is gone. Raises NoQuorum if a machine that is up does not answer;
    unless ``strict``, it is left out, too.
    """
    begun = time.monotonic()
    here = None if is_ray_client() else ray.get_runtime_context().get_node_id()
    answers: dict[Place, Answer] = {}
    asked: list[tuple[Machine, str, Any]] = []
    for machine in machines:
        path = data_dir.replace(MACHINE_FIELD, machine.name)
        if here in machine.ray_nodes:
            with contextlib.suppress(PermissionError):  # it can be read by the user that Ray runs as
                answers[machine.place] = examine(path, insist=True)
                continue
        if machine.leaves is None:  # else Ray starts no task there
            asked.append((machine, path, _task(examine, machine.place).remote(path)))
    for machine, path, task in asked:
        try:
            if answer := _answer_of(machine, path, task, begun, timeout_s):
                answers[machine.place] = answer
        except NoQuorum:
            if strict:
                raise
    return Survey(answers, machines)


def _answer_of(machine: Machine, path: str, task: Any, begun: float, timeout_s: float) -> Answer | None:
    """Return the answer of a machine that was asked when the survey had ``begun``; None if it is away.

    A worker may hang when it starts or later, so another one is asked after a while. Raises NoQuorum.
    """
    tasks, workers, again, trouble = [task], 1, begun + ASK_AGAIN_SECONDS, "none has answered"
    try:
        while True:
            soon = max(0.0, min(LIVENESS_SECONDS, begun + timeout_s - time.monotonic()))
            done, tasks = ray.wait(tasks, num_returns=1, timeout=soon)
            try:
                if done:
                    found: Answer = ray.get(done[0])
                    return found
            except RayError as error:
                trouble = " ".join(str(error).split())
                time.sleep(LIVENESS_SECONDS)
            if not any(node["Alive"] and node["NodeID"] in machine.ray_nodes for node in ray.nodes()):
                return None
            now = time.monotonic()
            if now > begun + timeout_s:
                raise NoQuorum(
                    f"machine {machine.name} is up, but did not report within {timeout_s:.0f} s what is in {path}, "
                    f"though {workers} of Ray's workers there were asked: {trouble}. Check whether it is overloaded, "
                    "and try again"
                )
            if not tasks or (now > again and len(tasks) < MAX_ASKED):
                tasks.append(_task(examine, machine.place).remote(path))
                workers, again = workers + 1, now + ASK_AGAIN_SECONDS
    finally:
        for each in tasks:
            ray.cancel(each, force=True)


def mark_removed(place: Place, directory: str, node: NodeId, cluster_id: str, timeout_s: float) -> None:
    """Mark the disk of a removed node whose process cannot do it. The disk of another node is not changed."""
    ray.get(_task(_retire, place).remote(directory, node, cluster_id), timeout=timeout_s)


def _task(function: object, place: Place) -> ray.remote_function.RemoteFunction:
    return ray.remote(num_cpus=0, max_retries=0)(function).options(**place.options())


# --- on the machine itself --------------------------------------------------------------------------------------------


def examine(data_dir: str, *, insist: bool = False) -> Answer:
    """Return what `survey` asks of a machine.

    Raises PermissionError if ``insist``: what cannot be read is not missing.
    """
    directories = read_directories(data_dir, insist=insist)
    used = [found.directory for found in directories if found.identity is not None]
    shards = [int(match[1]) + 1 for name in _names_in(data_dir) if (match := _SHARD.fullmatch(name))]
    beside = _names_in(Path(data_dir).parent) if _SHARD.fullmatch(Path(data_dir).name) else []
    in_whole = any(map(_NODE.fullmatch, beside))
    return Answer(directories, ground_of(data_dir, used), _aside(data_dir), max(shards, default=0), in_whole)


def _names_in(directory: str | Path, *, insist: bool = False) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError as error:
        if insist and isinstance(error, PermissionError):
            raise
        return []


def read_directories(data_dir: str, *, insist: bool = False) -> list[NodeDirectory]:
    """Return the directories of nodes under ``data_dir`` on this machine, by the identities in them.

    If the directory ``node-3`` has the disk of node 4, it belongs to node 4: a new disk may have been mounted in the
    place of an old one. Directories with other names are ignored: people name copies so, and a copy may lack what its
    node has promised since.
    """
    numbers = sorted(int(name[5:]) for name in _names_in(data_dir, insist=insist) if _NODE.fullmatch(name))
    return _each_once([_read_directory(Path(data_dir) / f"node-{number}", number, insist) for number in numbers])


def _aside(data_dir: str) -> dict[NodeId, str]:
    found = {}
    for path in (Path(data_dir) / name for name in sorted(_names_in(data_dir)) if not _NODE.fullmatch(name)):
        with contextlib.suppress(StorageError, OSError):
            if (path / IDENTITY_FILE).exists() and (item := read_identity(path)):
                found[item.node_id] = str(path)
    return found


def _read_directory(path: Path, number: int, insist: bool) -> NodeDirectory:
    identity, unclear, file = None, False, 0
    try:
        identity = read_identity(path)
        file = (path / IDENTITY_FILE).stat().st_ino if identity is not None else 0
    except (StorageError, OSError) as error:
        if insist and isinstance(error.__cause__ or error, PermissionError):
            raise PermissionError(str(error)) from error
        unclear = True
    node = number if identity is None else identity.node_id
    took_part = identity is not None and identity.sealed and not identity.removed
    return NodeDirectory(
        node=node,
        directory=str(path),
        identity=identity,
        unclear=unclear,
        places=read_places(path),
        keeps_class=(path / FOUNDING_FILE).exists(),
        file=file,
        holder=directory_user(path) if took_part else None,
        strange=node != number and path.is_symlink(),
    )


def _each_once(found: Sequence[NodeDirectory]) -> list[NodeDirectory]:
    """List each disk once, where links lead to it by several names: by the one with its node's number, if any."""
    same: dict[str, list[NodeDirectory]] = {}
    for item in found:
        same.setdefault(os.path.realpath(item.directory), []).append(item)
    best = []
    for items in same.values():
        first, *others = sorted(items, key=lambda item: (item.number != item.node, item.strange))
        best.append(msgspec.structs.replace(first, also=tuple(other.directory for other in others)))
    return best


def create_symlink(data_dir: str, place: Place, node: NodeId, directory: str) -> None:
    """Link to a disk that lies elsewhere from under ``data_dir``: only there do a cold start and `recover` look."""
    link = Path(directory_of(data_dir, place, node))
    with contextlib.suppress(OSError):  # it exists, or the disk itself is there; or an operator has to create it
        make_directory(link.parent)
        link.symlink_to(directory)
        sync_directory(link.parent)


def _retire(directory: str, node: NodeId, cluster_id: str) -> None:
    identity = read_identity(directory)
    if identity is not None and (identity.node_id, identity.cluster_id) == (node, cluster_id):
        retire(directory)


def read_places(directory: str | Path) -> dict[NodeId, Place]:
    """Return what `write_places` stored, or nothing if that is missing or damaged: it only helps to find disks."""
    try:
        line, _, rest = (Path(directory) / PLACES_FILE).read_bytes().partition(b"\n")
        if rest != b"%08x\n" % zlib.crc32(line):
            return {}
        return msgspec.json.decode(line, type=dict[NodeId, Place])
    except (OSError, msgspec.DecodeError):
        return {}


def write_places(directory: str | Path, places: Mapping[NodeId, Place]) -> None:
    """Store where each node of the group lives. Raises OSError."""
    line = msgspec.json.encode(dict(places))
    write_file(Path(directory) / PLACES_FILE, b"%s\n%08x\n" % (line, zlib.crc32(line)))
