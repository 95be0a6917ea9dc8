"""Record whether a node's directory may be a copy, which must not use the original's archive or run its workflows.

The evidence is in the previous holder's lease, which the next holder replaces. This record keeps it, so that a second
`start` on the same disks reaches the same verdict as the first. A directory that was never in doubt has no record.
"""

from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from rayraft.errors import DamagedLog
from rayraft.storage.files import write_file
from rayraft.storage.guards.directory_lease import LeaseState, read_lease
from rayraft.storage.guards.identity import IDENTITY_FILE
from rayraft.storage.json_records import decode_record, encode_record
from rayraft.storage.space import path_exists, translate_disk_errors
from rayraft.util.process_state import ProcessState

PROVENANCE_FORMAT_VERSION = 1
PROVENANCE_FILE = "provenance"


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    own_archives: tuple[str, ...] | None = None  # for a copy, the URLs that it may write to; None for an original
    source: str = ""  # the directory that it was copied from, if that was on this host
    may_have_twin: bool = False  # an earlier holder is not known to have stopped, so this may be a live disk's snapshot
    launch: str = ""  # the `NodeSpec.launch` that may upload although the log does not say so
    copy_id: str = ""  # see `NodeSpec.copy_id`
    format: int = PROVENANCE_FORMAT_VERSION


def read_provenance(directory: str | Path) -> Provenance:
    """Return the record. A damaged one counts as that of a copy. Raises DiskFailed."""
    path = Path(directory, PROVENANCE_FILE)
    try:
        with translate_disk_errors(path, "reading it"):
            if not path_exists(path):
                return Provenance()
            content = path.read_bytes()
        return decode_record(content, Provenance, path=path, version=PROVENANCE_FORMAT_VERSION, consequence="")
    except DamagedLog:
        return Provenance(own_archives=(), may_have_twin=True)


def record_previous_holder(directory: str | Path, process_state: Callable[[str], ProcessState]) -> None:
    """Keep what the lease shows. Call this before taking it."""
    with translate_disk_errors(Path(directory), "reading its lease"):
        lease = read_lease(Path(directory))
    if lease is None:
        return
    holder = process_state(lease.owner.process)
    if holder is ProcessState.RUNNING and not lease.was_file_copied and not lease.is_released:
        return  # its holder is using this very directory
    changes: dict[str, object] = {}
    if holder is not ProcessState.EXITED and not lease.is_released:
        changes["may_have_twin"] = True
    if is_new_copy(lease, holder):
        changes |= {"own_archives": (), "source": lease.directory if holder is ProcessState.EXITED else ""}
    _update(directory, **changes)


def is_new_copy(lease: LeaseState, holder: ProcessState) -> bool:
    """Return whether the directory was copied since ``holder`` used it."""
    if not lease.was_file_copied:
        return False
    # A move to another file system is a copy whose source is gone, which only the source's host can tell.
    is_source_known = holder is ProcessState.EXITED and lease.directory != ""
    return not (is_source_known and _is_gone(Path(lease.directory, IDENTITY_FILE)))


def record_copy(directory: str | Path, copy_id: str) -> None:
    """Record that the directory belongs to the copy with this ID, for every later `start`. Raises DiskFailed."""
    _update(directory, copy_id=copy_id)


def record_archive_granted(directory: str | Path, url: str, launch: str = "") -> None:
    """Record that `start` has let the group write to ``url``. Raises DiskFailed."""
    record = read_provenance(directory)
    own = record.own_archives
    own = own if own is None or url in own else (*own, url)
    _update(directory, own_archives=own, may_have_twin=False, launch=launch or record.launch)


def _is_gone(path: Path) -> bool:
    try:
        return not path_exists(path)
    except OSError:
        return False


def _update(directory: str | Path, **changes: object) -> None:
    path, old = Path(directory, PROVENANCE_FILE), read_provenance(directory)
    if (new := replace(old, **changes)) != old:
        with translate_disk_errors(path, "writing it"):
            write_file(path, encode_record(new))
