"""Say in each data directory which node it belongs to, so that no node votes with another one's, or an empty one.

A group is founded in two steps, because no step can reach every machine at once. First every node writes an unsealed
identity, then every one is sealed. A node takes part only when it is sealed. Once one node of a group is sealed, all
had their identity; so a node whose directory is empty then has lost its disk.
"""

from __future__ import annotations

import os
import secrets
import time
import zlib
from pathlib import Path
from typing import Any

import msgspec

from rayraft.errors import DamagedLog, StorageError, WrongDirectory
from rayraft.raft.types import Configuration, NodeId
from rayraft.storage.files import make_directory, write_file
from rayraft.storage.leftovers import is_leftover
from rayraft.storage.space import disk_errors, disk_failed

FORMAT = 1
IDENTITY_FILE = "identity"
_TIME, _RANDOM = 8, 6  # a ``cluster_id`` has so many digits of the time, then so many random bytes


class FoundingClass(msgspec.Struct, frozen=True):
    """What is known of the class that the log begins with: enough to recognise it."""

    name: str
    commands: tuple[str, ...]
    queries: tuple[str, ...]
    code: str  # a hash, which depends on the version of Python; empty: not known
    python: tuple[int, int]
    kept: bool = False  # the class itself is stored beside the log


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """Which node a data directory belongs to. On disk it is a line of JSON, which people can read, and its checksum.

    ``disk_id`` is random: if two directories claim to be the same node, it shows which of them the group knows.
    """

    group: str
    cluster_id: str
    node_id: NodeId
    disk_id: str
    voters: tuple[NodeId, ...]  # those that the group was founded with; none for a node that joined later
    witnesses: tuple[NodeId, ...] = ()
    sealed: bool = False
    removed: bool = False  # the node has left its group for good
    awaiting: bool = False  # the state of a backup must be put here before the identity may be sealed
    founding: FoundingClass | None = None  # None: sealed by an older version of rayraft, or with an upgraded state
    recovered_from: str = ""  # the ``cluster_id`` before the last recovery of a lost majority
    format: int = FORMAT

    @property
    def configuration(self) -> Configuration:
        """The configuration the group was founded with."""
        return Configuration(voters=self.voters, witnesses=self.witnesses)


def new_cluster_id() -> str:
    """Return an id for a group that is founded, restored or recovered now."""
    return f"{int(time.time()):0{_TIME}x}{secrets.token_hex(_RANDOM)}"


def founded_at(cluster_id: str) -> int:
    """Return the time of day in seconds at which an id was made; 0 for one of the older form, which has no time."""
    return int(cluster_id[:_TIME], 16) if len(cluster_id) == _TIME + 2 * _RANDOM else 0


def read_identity(directory: str | Path) -> Identity | None:
    """Return the identity of ``directory``, or None when that is missing or empty (see `leftovers`).

    Raises WrongDirectory when it holds other data but no identity, DamagedLog when the identity is damaged, DiskFailed
    when it cannot be read.
    """
    path = Path(directory) / IDENTITY_FILE
    try:
        names = set(os.listdir(directory))
        content = path.read_bytes() if IDENTITY_FILE in names else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise disk_failed(directory, error, "reading it") from error
    if content is not None:
        return _decode(content, path)
    if strangers := sorted(name for name in names if not is_leftover(Path(directory, name))):
        shown = ", ".join(strangers[:5])
        raise WrongDirectory(
            f"{directory} holds other data ({shown}), but no identity of a node: use an empty directory"
        )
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
) -> Identity:
    """Give an empty or missing ``directory`` an unsealed identity, durably, and return it.

    Raises WrongDirectory when it has one already or holds other data, DiskFailed when it cannot be written.
    """
    if (found := read_identity(directory)) is not None:
        raise WrongDirectory(
            f"{directory} belongs to node {found.node_id} of group {found.group!r} already: use an empty directory"
        )
    identity = Identity(
        group=group,
        cluster_id=cluster_id,
        node_id=node_id,
        disk_id=secrets.token_hex(16),
        voters=tuple(voters),
        witnesses=tuple(witnesses),
        awaiting=awaiting,
    )
    rewrite_identity(directory, identity)
    return identity


def seal(directory: str | Path, founding: FoundingClass | None = None) -> Identity:
    """Seal the identity of ``directory``, durably, and return it. Sealing it again changes nothing.

    From now on the log may begin with a command of the class ``founding``.

    Raises WrongDirectory when there is no identity, DamagedLog when it is damaged, DiskFailed when it cannot be
    written.
    """
    identity = _existing(directory)
    if identity.awaiting:
        raise WrongDirectory(
            f"restoring a backup to {directory} was interrupted: empty the data directories of the group, and restore "
            "the backup again"
        )
    return identity if identity.sealed else _update(directory, sealed=True, founding=founding)


def note_founding(directory: str | Path, founding: FoundingClass) -> Identity:
    """Note which class the log of ``directory`` begins with, when that is found out later. Raises DiskFailed."""
    return _update(directory, founding=founding)


def note_planted(directory: str | Path) -> Identity:
    """Note that the state of a backup was put into ``directory``, durably, so that it may be sealed."""
    return _update(directory, awaiting=False)


def retire(directory: str | Path) -> Identity:
    """Mark the node of ``directory`` as removed from its group, durably, so that it does not start again."""
    identity = _existing(directory)
    return identity if identity.removed else _update(directory, removed=True)


def _existing(directory: str | Path) -> Identity:
    identity = read_identity(directory)
    if identity is None:
        raise WrongDirectory(f"{directory} is not the data directory of a node: it has no identity")
    return identity


def _update(directory: str | Path, **changes: Any) -> Identity:
    identity = msgspec.structs.replace(_existing(directory), **changes)
    rewrite_identity(directory, identity)
    return identity


def rewrite_identity(directory: str | Path, identity: Identity) -> None:
    """Store ``identity`` durably, whatever the directory had before. Raises DiskFailed."""
    path, line = Path(directory, IDENTITY_FILE), msgspec.json.encode(identity)
    with disk_errors(path, "writing it"):
        make_directory(path.parent)
        write_file(path, b"%s\n%08x\n" % (line, zlib.crc32(line)))


def check_identity(
    identity: Identity, *, directory: str | Path, group: str, cluster_id: str | None, node_id: NodeId
) -> None:
    """Raise WrongDirectory unless ``identity``, found in ``directory``, is that of this node.

    A ``cluster_id`` of None matches any.
    """
    expected = {"group": group, "node_id": node_id} | ({"cluster_id": cluster_id} if cluster_id is not None else {})
    wrong = [
        f"{name} is {found!r}, expected {wanted!r}"
        for name, wanted in expected.items()
        if (found := getattr(identity, name)) != wanted
    ]
    if wrong:
        raise WrongDirectory(
            f"{directory} belongs to another node: {'; '.join(wrong)}. Give each node its own directory"
        )


def _decode(content: bytes, path: Path) -> Identity:
    line, _, rest = content.partition(b"\n")
    if rest != b"%08x\n" % zlib.crc32(line):
        raise DamagedLog(
            f"{path} is damaged, so nothing in its directory can be trusted. Replace the node (replace_node)",
            directory=str(path.parent),
        )
    try:
        identity = msgspec.json.decode(line, type=Identity)
    except msgspec.DecodeError as error:
        raise StorageError(f"{path} cannot be read by this version of rayraft: {error}") from error
    if identity.format != FORMAT:
        raise StorageError(
            f"{path} has format {identity.format}, and this version of rayraft reads format {FORMAT}: use a newer one"
        )
    return identity
