"""The replicated part of archiving: where a group archives its log, how far, and whether the group is fenced.

It is stored with the sessions and not with the object, so a backup never carries it into another group. So is the
record that a copy of the group's disks has paused its workflow runs.
"""

import zlib
from collections.abc import Sequence
from typing import Final

import msgspec

from rayraft.machine.wire.requests import ARCHIVE_SESSION, encode_request, request_commands
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import Entry, EntryKind

CONTROL_METHOD: Final = "__rayraft_archive__"  # lets tools that list an entry's calls display a control request
MAX_BRANCH_POINTS: Final = 100

# The index of a term's first entry or first command, and a checksum of that entry and all earlier branch points.
type BranchPoint = tuple[int, int]


class ArchiveSettings(msgspec.Struct, frozen=True):
    url: str
    retention: float  # seconds
    max_backlog_bytes: int
    interval: float  # seconds between uploads


class Attachment(msgspec.Struct, frozen=True):
    """A group's right to extend an archive. A recovered group has another ``cluster_id``, and so loses that right."""

    settings: ArchiveSettings
    cluster_id: str
    epoch: int
    fenced: str = ""  # why the group must reject all calls
    launch: str = ""  # the `NodeSpec.launch` of the nodes that may upload


class Attach(msgspec.Struct, frozen=True, tag=True):
    """Start archiving, change the settings, or with None stop. ``restored`` ends a restored log."""

    attachment: Attachment | None
    restored: bool = False


class RecordProgress(msgspec.Struct, frozen=True, tag=True):
    """Let the followers compact their logs up to ``index``."""

    url: str
    index: int
    log_bytes: int


class Fence(msgspec.Struct, frozen=True, tag=True):
    url: str
    reason: str


class RecordCopy(msgspec.Struct, frozen=True, tag=True):
    """Record that the copy with this `NodeSpec.copy_id` has paused the workflow runs that it inherited."""

    copy_id: str


Control = Attach | RecordProgress | Fence | RecordCopy
_control_decoder: msgspec.json.Decoder[Control] = msgspec.json.Decoder(Control)


def encode_control(control: Control, nonce: int) -> bytes:
    """Encode a request outside any session. ``nonce`` distinguishes it from others in flight. All are idempotent."""
    call = msgspec.msgpack.encode((CONTROL_METHOD, msgspec.json.encode(control).decode()))
    return encode_request(ARCHIVE_SESSION, nonce, 0, [call])


def decode_control(request: bytes) -> Control:
    _, text = msgspec.msgpack.decode(request_commands(request)[0], type=tuple[str, str])
    return _control_decoder.decode(text)


def branch_at(points: Sequence[BranchPoint], index: int) -> BranchPoint | None:
    """Identify the history up to ``index``, or return None if that is older than all ``points``.

    Two copies of a group's disks elect their own leaders, so their logs can only diverge at the start of a term.
    """
    return next((point for point in reversed(points) if point[0] <= index), None)


class ArchiveState(msgspec.Struct):
    """1. ``archived_index`` is never ahead of the archive. It may lag, because only some uploads are logged.
    2. Only attaching to another archive, detaching or a restore lifts a fence.
    """

    attachment: Attachment | None = None
    log_bytes: int = 0  # the size of the commands applied since attaching
    archived_index: int = 0
    archived_bytes: int = 0  # ``log_bytes`` at ``archived_index``, or less
    branch_points: tuple[BranchPoint, ...] = ()  # the most recent ones since attaching
    term: int = 0  # of the last entry
    command_term: int = 0  # of the last command
    # The index and the target of each repair that may not be archived. The log tracks only those after its snapshot.
    repairs: tuple[tuple[int, int], ...] = ()
    copy_id: str = ""  # of the last `RecordCopy`

    @property
    def fenced(self) -> str:
        return "" if self.attachment is None else self.attachment.fenced

    def record_raft_entry(self, entry: Entry) -> None:
        """Record an entry that is not a command."""
        self.record_branch_point(entry)
        if self.attachment is not None and entry.kind is EntryKind.REPAIR and entry.data:
            self.repairs = (*self.repairs, (entry.index, decode_repair(entry.data).index))

    def record_branch_point(self, entry: Entry) -> None:
        """Record ``entry`` if it is the first entry or the first command of its term."""
        is_command = entry.kind is EntryKind.COMMAND
        if self.attachment is None or entry.term == (self.command_term if is_command else self.term):
            return
        previous = self.branch_points[-1][1] if self.branch_points else 0
        checksum = zlib.crc32(entry.data, zlib.crc32(b"%d %d" % (entry.index, entry.term), previous))
        self.branch_points = (*self.branch_points, (entry.index, checksum))[-MAX_BRANCH_POINTS:]
        self.term = entry.term
        if is_command:
            self.command_term = entry.term

    def apply(self, control: Control) -> None:
        """Apply a logged request. One that concerns another archive than the attached one is ignored."""
        current = self.attachment
        url, launch = (None, "") if current is None else (current.settings.url, current.launch)
        if isinstance(control, RecordCopy):
            self.copy_id = control.copy_id
        elif isinstance(control, Attach):
            new = control.attachment
            if new is None or control.restored or new.settings.url != url:
                self._become(ArchiveState(attachment=new, copy_id=self.copy_id))
            else:
                self.attachment = msgspec.structs.replace(new, fenced=self.fenced, launch=new.launch or launch)
        elif current is None or control.url != url:
            return
        elif isinstance(control, Fence):
            self.attachment = msgspec.structs.replace(current, fenced=current.fenced or control.reason)
        elif control.index > self.archived_index:
            self.archived_index, self.archived_bytes = control.index, min(control.log_bytes, self.log_bytes)
            self.repairs = tuple(repair for repair in self.repairs if repair[0] > control.index)

    def dump(self) -> bytes:
        return b"" if self.attachment is None and not self.copy_id else msgspec.msgpack.encode(self)

    def load(self, data: bytes) -> None:
        """Replace this state with the result of `dump`."""
        self._become(msgspec.msgpack.decode(data, type=ArchiveState) if data else ArchiveState())

    def _become(self, other: ArchiveState) -> None:
        for name in self.__struct_fields__:
            setattr(self, name, getattr(other, name))
