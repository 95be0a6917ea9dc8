"""Record which node owns a data directory, so that no node votes with an empty one or another node's.

A group is bootstrapped in two phases, because no single operation can reach every machine atomically. First every node
writes an unsealed identity, then every identity is sealed. A node participates only once it is sealed. If any node of a
group is sealed, all of them had an identity, so a node with an empty directory must have lost its disk.
"""

import os
import re
import secrets
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from rayraft.errors import BadConfiguration, WrongDirectory
from rayraft.raft.types import Configuration, NodeId
from rayraft.storage.event_log import EVENTS_FILE, read_events
from rayraft.storage.files import make_directory, write_file
from rayraft.storage.json_records import decode_record, encode_record
from rayraft.storage.space import disk_failed_error, translate_disk_errors
from rayraft.versions import between_versions

IDENTITY_FORMAT_VERSION = 1
IDENTITY_FILE = "identity"
_TIME_DIGITS, _RANDOM_BYTES = 8, 6  # a ``cluster_id`` is this many hex digits of time, then this many random bytes
# A group's fencing tokens start at a million times the time in its ID, so each second has room for a million tokens.
_ENTRIES_PER_SECOND = 10_000  # allows for 100 tokens per log entry, and is more entries than a group commits
_MIN_GAP_SECONDS = 2  # the time in an ID is rounded down
_CLOCK_TOLERANCE_SECONDS = 300
_WRONG_CLOCK_GAP_SECONDS = 3600
_MAX_ELAPSED_SECONDS = 365 * 86400  # a backup that is dated 1970 must not use up the times that an ID can hold
_IGNORABLE_FILE_NAMES = "applying|class|events|founding-class|last-process|lineage|lineage-recent|places|provenance"
_IGNORABLE_FILE_PATTERN = re.compile(rf"{_IGNORABLE_FILE_NAMES}|lease-\d+|(identity|{_IGNORABLE_FILE_NAMES})\..*tmp")
_IGNORABLE_DIRECTORIES = ("backup", "snapshots", "state")
_OTHER_NODE_FILES = ("before-recovery", "left-host", "log", "log.rebuilt", "log.replaced")


class FoundingClass(msgspec.Struct, frozen=True):
    """A fingerprint of the initial class, which the first log entries are applied to."""

    name: str
    commands: tuple[str, ...]
    queries: tuple[str, ...]
    code: str  # a hash that depends on the Python version; empty if unknown
    python: tuple[int, int]
    kept: bool = False  # whether the class itself is stored next to the log


@between_versions
class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The node that owns a data directory. It is stored as a human-readable line of JSON plus a checksum.

    ``disk_id`` is random. If two directories claim to be the same node, it identifies the one that the group knows.
    """

    group: str
    cluster_id: str
    node_id: NodeId
    disk_id: str
    voters: tuple[NodeId, ...]  # the initial voters; empty for a node that joined later
    witnesses: tuple[NodeId, ...] = ()
    sealed: bool = False
    removed: bool = False  # the node has left its group permanently
    awaiting: bool = False  # a backup must be restored here before the identity can be sealed
    # The initial class; None if sealed by an older rayraft or with upgraded state.
    founding: FoundingClass | None = None
    recovered_from: str = ""  # the ``cluster_id`` before the last recovery from a lost majority
    object_id: str = ""  # shared by the shards of one object; empty if unknown or not a shard
    seeded: bool | None = None  # whether the initial state came from a backup or an archive; None if unknown
    seed_key: str = ""  # with ``node_id``, it gives the node's hash seed (`rayraft.ray.process.hash_seed`)
    format: int = IDENTITY_FORMAT_VERSION

    @property
    def configuration(self) -> Configuration:
        """The group's initial configuration."""
        return Configuration(voters=self.voters, witnesses=self.witnesses)


def new_cluster_id(created_at: float | None = None) -> str:
    """Return a new ID, by default for a group that is being bootstrapped now. See also `successor_time`."""
    seconds = int(created_at or time.time())
    if not 0 <= seconds < 16**_TIME_DIGITS:
        raise BadConfiguration(
            f"a new group needs a time between 1970 and 2106, not the Unix time {seconds}: correct this machine's "
            "clock. For a restore or recovery, that time may also come from the clock of the earlier group"
        )
    return f"{seconds:0{_TIME_DIGITS}x}{secrets.token_hex(_RANDOM_BYTES)}"


def successor_time(now: float, start: int, *, entries: int = 0, elapsed: float = 0.0, others: int = 0) -> int:
    """Return the time for the ID of a group that replaces another, so that its fencing tokens are greater.

    The old group's tokens were at the time ``start``, after which it wrote ``entries`` known log entries and then ran
    for up to ``elapsed`` seconds. ``others`` is the newest time in the ID of any other predecessor.

    1. The result is later than ``start`` and ``others``, whatever ``now`` is.
    2. It leaves room for the tokens that were granted since, including those that are lost.
    3. With correct clocks it is about ``now``, which orders the groups that know nothing of each other.
    """
    reached = start + entries // _ENTRIES_PER_SECOND + min(max(elapsed, 0), _MAX_ELAPSED_SECONDS)
    earliest = max(reached, others) + _MIN_GAP_SECONDS
    if earliest > now + _CLOCK_TOLERANCE_SECONDS:  # a clock is or was wrong, so none tells how long the old group ran
        earliest += _WRONG_CLOCK_GAP_SECONDS
    return int(max(now, earliest))


def successor_cluster_id(cluster_ids: Iterable[str], entries: int) -> str:
    """Return a new ID for a group that continues from ``cluster_ids``, whose longest log has ``entries`` entries."""
    return new_cluster_id(successor_time(time.time(), max(map(cluster_creation_time, cluster_ids)), entries=entries))


def cluster_creation_time(cluster_id: str) -> int:
    """Return the Unix time at which an ID was created, or 0 for the older format, which has no timestamp."""
    return int(cluster_id[:_TIME_DIGITS], 16) if len(cluster_id) == _TIME_DIGITS + 2 * _RANDOM_BYTES else 0


def read_identity(directory: str | Path) -> Identity | None:
    """Return the identity of ``directory``, or None if the directory is missing or empty (see `leftovers`).

    Raises WrongDirectory if it holds other data but no identity, DamagedLog if the identity is damaged, and DiskFailed
    if it cannot be read.
    """
    path = Path(directory) / IDENTITY_FILE
    try:
        names = set(os.listdir(directory))
        content = path.read_bytes() if IDENTITY_FILE in names else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise disk_failed_error(directory, error, "reading it") from error
    if content is not None:
        consequence = "nothing in its directory can be trusted"
        return decode_record(content, Identity, path=path, version=IDENTITY_FORMAT_VERSION, consequence=consequence)
    if unexpected := sorted(name for name in names if not is_leftover(Path(directory, name))):
        shown = ", ".join(unexpected[:5])
        raise WrongDirectory(f"{directory} holds other data ({shown}) but no identity file: use an empty directory")
    return None


def create_identity(
    directory: str | Path,
    *,
    group: str,
    cluster_id: str,
    node_id: NodeId,
    voters: tuple[NodeId, ...],
    witnesses: tuple[NodeId, ...] = (),
    awaiting: bool = False,
    object_id: str = "",
    seed_key: str = "",
) -> Identity:
    """Durably write an unsealed identity to an empty or missing ``directory``, and return it.

    Raises WrongDirectory if the directory already has an identity or holds other data, and DiskFailed if it cannot be
    written.
    """
    if (existing := read_identity(directory)) is not None:
        raise WrongDirectory(
            f"{directory} already belongs to node {existing.node_id} of group {existing.group!r}: use an empty "
            "directory"
        )
    identity = Identity(
        group=group,
        cluster_id=cluster_id,
        node_id=node_id,
        disk_id=secrets.token_hex(16),
        voters=tuple(voters),
        witnesses=tuple(witnesses),
        awaiting=awaiting,
        seeded=awaiting if voters else None,
        object_id=object_id,
        seed_key=seed_key,
    )
    rewrite_identity(directory, identity)
    return identity


def seal(directory: str | Path, initial_class: FoundingClass | None = None) -> Identity:
    """Durably flag the identity in ``directory`` as sealed, which lets the node start, and return it. Idempotent.

    Once it is sealed, the log may contain commands for the initial class, ``initial_class``.

    Raises WrongDirectory if there is no identity, DamagedLog if it is damaged, and DiskFailed if it cannot be written.
    """
    identity = _require_identity(directory)
    if identity.awaiting:
        raise WrongDirectory(
            f"restoring a backup to {directory} was interrupted: empty the group's data directories and restore the "
            "backup again"
        )
    return identity if identity.sealed else _update_identity(directory, sealed=True, founding=initial_class)


def record_initial_class(directory: str | Path, initial_class: FoundingClass) -> Identity:
    """Record the class that the group was created with, if it becomes known after bootstrap. Raises DiskFailed."""
    return _update_identity(directory, founding=initial_class)


def record_backup_restored(directory: str | Path) -> Identity:
    """Durably record that a backup was restored into ``directory``, so that bootstrap can complete."""
    return _update_identity(directory, awaiting=False)


def record_node_removed(directory: str | Path) -> Identity:
    """Durably flag the node in ``directory`` as removed from its group, so that it does not start again."""
    identity = _require_identity(directory)
    return identity if identity.removed else _update_identity(directory, removed=True)


def _require_identity(directory: str | Path) -> Identity:
    identity = read_identity(directory)
    if identity is None:
        raise WrongDirectory(f"{directory} is not a node's data directory: it has no identity file")
    return identity


def _update_identity(directory: str | Path, **changes: Any) -> Identity:
    identity = msgspec.structs.replace(_require_identity(directory), **changes)
    rewrite_identity(directory, identity)
    return identity


def rewrite_identity(directory: str | Path, identity: Identity) -> None:
    """Durably store ``identity``, replacing any existing one. Raises DiskFailed."""
    path = Path(directory, IDENTITY_FILE)
    with translate_disk_errors(path, "writing it"):
        make_directory(path.parent)
        write_file(path, encode_record(identity))


def check_identity(
    identity: Identity, *, directory: str | Path, group: str, cluster_id: str | None, node_id: NodeId
) -> None:
    """Raise WrongDirectory unless ``identity``, read from ``directory``, belongs to the given node.

    A ``cluster_id`` of None matches any cluster.
    """
    expected = {"group": group, "node_id": node_id} | ({"cluster_id": cluster_id} if cluster_id is not None else {})
    mismatches = [
        f"{name} is {actual!r}, expected {value!r}"
        for name, value in expected.items()
        if (actual := getattr(identity, name)) != value
    ]
    if mismatches:
        raise WrongDirectory(
            f"{directory} belongs to another node: {'; '.join(mismatches)}. Give each node its own directory"
        )


def is_node_file(name: str) -> bool:
    """Return whether a node writes a file or directory with this name next to its identity."""
    return name in _IGNORABLE_DIRECTORIES or name in _OTHER_NODE_FILES or bool(_IGNORABLE_FILE_PATTERN.fullmatch(name))


def is_leftover(path: Path) -> bool:
    """Return whether ``path`` is left by a new file system, an interrupted bootstrap or a node that lost its data.

    A data directory with only such files counts as empty, because none holds votes, entries or state. A node whose
    directory is emptied keeps writing them until it notices.
    """
    if path.name == "lost+found":
        return True
    try:
        if path.is_dir():
            return path.name in _IGNORABLE_DIRECTORIES and not os.listdir(path)
        if path.name == EVENTS_FILE:  # a common name, and a node would append to a user's file
            return not path.stat().st_size or bool(read_events(path.parent))
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return _IGNORABLE_FILE_PATTERN.fullmatch(path.name) is not None
